"""The baseline of a build: the least that a Python program does to get records into SQLite.

    python -m bench.plain_loop LOG_DIR DATABASE [COLUMNS_OF_AN_INDEX ...]

It unpacks each record with ``struct``, and inserts one row for it. It checks nothing, computes no
digest, and imports nothing of Cursus, so that no change to Cursus can move the baseline.
"""

import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from struct import Struct
from typing import Final

import apsw

_SCHEMA: Final = """
pragma journal_mode = off;
pragma synchronous = off;
pragma cache_size = -16384;
create table records (
    file, position, length, record_offset, second, producer, sequence, epoch, payload_bytes,
    version, key, transactional_id, primary key (file, position)
) without rowid;
"""
# Each ends with the length of the field that follows (docs/spec/segments.md).
_UP_TO_TOPIC: Final = Struct(">I4xH")
_UP_TO_PRODUCER: Final = Struct(">4xQH")
_UP_TO_PAYLOAD: Final = Struct(">QQI")
_UP_TO_METADATA: Final = Struct(">4xQH")
_LENGTH: Final = Struct(">H")
_SECOND_OF_SLOT: Final = Struct(">4xI4x")


def read_rows(file: int, log: Path) -> Iterator[tuple[int | str, ...]]:
    """Yield a row for each record of a segment, with its time from the checksum file."""
    data, position = log.read_bytes(), 0
    for (second,) in _SECOND_OF_SLOT.iter_unpack(log.with_suffix(".crc").read_bytes()):
        length, topic_bytes = _UP_TO_TOPIC.unpack_from(data, position)
        at = position + 10 + topic_bytes
        offset, producer_bytes = _UP_TO_PRODUCER.unpack_from(data, at)
        at += 14 + producer_bytes
        producer = data[at - producer_bytes : at].decode()
        sequence, epoch, payload_bytes = _UP_TO_PAYLOAD.unpack_from(data, at)
        at += 20 + payload_bytes
        at += 2 + _LENGTH.unpack_from(data, at)[0]  # the type of an event
        version, metadata_bytes = _UP_TO_METADATA.unpack_from(data, at)
        at += 14 + metadata_bytes
        key_end = at + 2 + _LENGTH.unpack_from(data, at)[0]
        id_end = key_end + 2 + _LENGTH.unpack_from(data, key_end)[0]
        key, transactional_id = data[at + 2 : key_end].decode(), data[key_end + 2 : id_end].decode()
        yield (
            file, position, length, offset, second, producer, sequence, epoch, payload_bytes,
            version, key, transactional_id,
        )  # fmt: skip
        position += 4 + length


def load_records(log_dir: Path, database: str, indexes: Sequence[str]) -> None:
    """Insert the records of all topics, and then create the indexes."""
    connection = apsw.Connection(database)
    connection.execute(_SCHEMA).fetchall()
    with connection:
        insert = f"insert into records values ({', '.join('?' * 12)})"
        for file, log in enumerate(sorted(log_dir.glob("[!_]*/*.log"))):
            connection.executemany(insert, read_rows(file, log))
        for number, columns in enumerate(indexes):
            connection.execute(f"create index index_{number} on records ({columns})")
    connection.close()


if __name__ == "__main__":
    load_records(Path(sys.argv[1]), sys.argv[2], sys.argv[3:])
