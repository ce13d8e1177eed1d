"""Write the log directories of an old store, as a broker leaves them after a clean stop.

    python -m bench.aged_data transactions 100000 LOG_DIR

A broker needs many minutes for 100,000 transactions, because each one waits for several fsyncs.
This module writes the same files directly.
"""

import argparse
import hashlib
import os
import random
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Final

from bench.index_data import INDEX_INTERVAL
from cursus import layout
from cursus.formats import timestamps
from cursus.formats.fnv1a import fnv1a64
from cursus.formats.metadata import aggregate_files, checkpoints
from cursus.formats.metadata import journal as tj
from cursus.formats.metadata import manifest as topic_manifest
from cursus.formats.record import FrameEncoder, Record
from cursus.formats.segment import control_record, offset_index, record_checksums

TOPIC: Final = "orders"
PARTITIONS: Final = 4
IDS: Final = 50
RECORDS_OF_TRANSACTION: Final = 3
EVENTS_OF_AGGREGATE: Final = 20
#: Each partition gets so many records in a second, from this Unix time on.
_RECORDS_OF_SECOND: Final = 250
_FIRST_SECOND: Final = 1_790_000_000
_PRODUCER: Final = b"949db08873ce4463"
_TEXT: Final = random.Random(1).randbytes(2048).hex().encode()


class _Partition:
    """The only segment of a partition, and what the broker derives from its records."""

    def __init__(self, folder: Path, number: int, files: ExitStack) -> None:
        self.folder, self.number = folder, number
        self.end = self._size = self._indexed = 0
        self._log = files.enter_context((folder / layout.segment_log(number, 0)).open("wb"))
        checksums = folder / layout.segment_checksums(number, 0)
        self._checksums = files.enter_context(checksums.open("wb"))
        self._crc = 0
        self._frames_of_second: list[bytes] = []
        self._encoder = FrameEncoder(folder.name.encode(), number)
        self._entries: list[tuple[int, int]] = []
        self._last: dict[bytes, Record] = {}

    def append(self, records: Sequence[Record]) -> None:
        for record, frame in zip(records, self._encoder.frames(records, self.end), strict=True):
            if self._size - self._indexed >= INDEX_INTERVAL:
                self._entries.append((self.end, self._size))
                self._indexed = self._size
            self._log.write(frame)
            self._last[record.producer_id] = record
            self._size += len(frame)
            self.end += 1
            self._frames_of_second.append(frame)
            if len(self._frames_of_second) == _RECORDS_OF_SECOND:
                self.write_checksums()

    def write_checksums(self) -> None:
        frames, self._frames_of_second = self._frames_of_second, []
        first = self.end - len(frames)
        second = _FIRST_SECOND + first // _RECORDS_OF_SECOND
        slots, self._crc = record_checksums.encode(frames, first, self._crc, second)
        self._checksums.write(slots)

    def write_checkpoints(self) -> None:
        producers = {
            name.decode(): checkpoints.ProducerEntry(last.epoch, last.sequence)
            for name, last in self._last.items()
        }
        for name, data in {
            layout.segment_index(self.number, 0): offset_index.encode(self._entries),
            f"partition_{self.number}.hwm": checkpoints.encode_hwm(self.end),
            f"partition_{self.number}.producers": checkpoints.encode_producers(producers),
        }.items():
            (self.folder / name).write_bytes(data)


@contextmanager
def _topic(
    log_dir: Path, topic: str, *, events: bool = False, count: int = PARTITIONS
) -> Iterator[list[_Partition]]:
    """Add a topic with ``count`` partitions. Topics must be added in the order of their names."""
    (log_dir / topic).mkdir(parents=True)
    manifest = log_dir / layout.MANIFEST
    others = topic_manifest.decode(manifest.read_bytes()).definitions if manifest.exists() else ()
    declared = topic_manifest.TopicDefinition(topic, 1, 1, count, 3, event_sourcing=events)
    manifest.write_bytes(topic_manifest.encode([*others, declared]))
    with ExitStack() as files:
        partitions = [_Partition(log_dir / topic, number, files) for number in range(count)]
        yield partitions
        for partition in partitions:
            partition.write_checksums()
            partition.write_checkpoints()


def _value(number: int, size: int) -> bytes:
    """Text of about ``size`` bytes."""
    at = number * 7919 % 2039
    return _TEXT[at : at + size - 8 + at % 16]


def _records(log_dir: Path, count: int, topic: str = TOPIC, width: int = PARTITIONS) -> None:
    """Keyed records of about 200 bytes from one producer."""
    with _topic(log_dir, topic, count=width) as partitions:
        keys = [b"key-%06d" % number for number in range(min(count, 50_000))]
        homes = [partitions[fnv1a64(key) % width] for key in keys]
        for number in range(count):
            key, home = keys[number % len(keys)], homes[number % len(keys)]
            value = _value(number, 84)
            home.append([Record(b"", 0, 0, _PRODUCER, home.end + 1, payload=value, key=key)])


def _events(log_dir: Path, count: int) -> None:
    """Events of about 200 bytes, in aggregates of twenty."""
    keys = [b"account-%d" % number for number in range(count // EVENTS_OF_AGGREGATE)]
    write_events(log_dir, keys, EVENTS_OF_AGGREGATE)


def make_uuids(count: int) -> list[uuid.UUID]:
    """Return the same random UUIDs in each run."""
    chance = random.Random(count)
    return [uuid.UUID(int=chance.getrandbits(128), version=4) for _ in range(count)]


def _streams(log_dir: Path, count: int) -> None:
    """Events in aggregates of four, whose keys are UUIDs."""
    write_events(log_dir, [str(key).encode() for key in make_uuids(count // 4)], 4)


def write_events(log_dir: Path, keys: Sequence[bytes], versions: int, topic: str = TOPIC) -> None:
    """Write the first event of every key, then the second, and so on, so all are interleaved."""
    with _topic(log_dir, topic, events=True) as partitions, ExitStack() as files:
        hashes = [fnv1a64(key) for key in keys]
        indexes, names = [], []
        for number in range(PARTITIONS):
            stem = log_dir / topic / f"partition_{number}" / f"partition_{number}_stream"
            stem.parent.mkdir()
            indexes.append(files.enter_context(open(f"{stem}.idx", "wb")))
            names.append(files.enter_context(open(f"{stem}_keys.dat", "wb")))
        for version in range(1, versions + 1):
            for key, hashed in zip(keys, hashes, strict=True):
                home = partitions[hashed % PARTITIONS]
                if version == 1:
                    names[home.number].write(aggregate_files.encode_key(key))
                entry = aggregate_files.INDEX_ENTRY.pack(hashed, version, home.end, 0)
                indexes[home.number].write(entry)
                event = Record(
                    producer_id=_PRODUCER,
                    sequence=home.end + 1,
                    payload=_value(home.end, 78),
                    event_type=b"Paid",
                    schema_version=1,
                    aggregate_version=version,
                    key=key,
                )
                home.append([event])


def _transactions(log_dir: Path, count: int, ids: int = IDS) -> None:
    """Committed transactions of three records with one key. The journal has the last of each ID."""
    names = [f"writer-{number}" for number in range(ids)]
    producers = [f"txn-{hashlib.sha256(name.encode()).hexdigest()[:16]}" for name in names]
    last: dict[str, tuple[int, list[Record]]] = {}
    with _topic(log_dir, TOPIC) as partitions:
        for number in range(count):
            epoch, owner = divmod(number, ids)
            key, name = b"key-%d" % (number * 7919 % 50_021), names[owner]
            records = [
                Record(
                    producer_id=producers[owner].encode(),
                    sequence=sequence,
                    epoch=epoch,
                    payload=_value(number + sequence, 26),
                    key=key,
                    transactional_id=name.encode(),
                    transaction_state=b"open",
                )
                for sequence in range(1, RECORDS_OF_TRANSACTION + 1)
            ]
            home = partitions[fnv1a64(key) % PARTITIONS]
            home.append([*records, control_record.commit_marker(name, epoch, TOPIC, home.number)])
            last[name] = home.number, records
    frames = (tj.encode_frame(_committed(*each)) for each in last.values())
    (log_dir / layout.JOURNAL).write_bytes(b"".join(frames))


def _committed(partition: int, records: list[Record]) -> tj.Transaction:
    now, first = timestamps.from_unix_ns(time.time_ns()), records[0]
    messages = [
        tj.Message(
            producer_id=record.producer_id.decode(),
            sequence=record.sequence,
            payload=record.payload.decode(),
            key=record.key.decode(),
            epoch=record.epoch,
            transactional_id=record.transactional_id.decode(),
            transaction_state="open",
        )
        for record in records
    ]
    return tj.Transaction(
        id=first.transactional_id.decode(),
        producer=first.producer_id.decode(),
        epoch=first.epoch,
        revision=7 * (first.epoch + 1),
        state="committed",
        messages=[tj.StagedRecord(TOPIC, partition, each, any_partition=True) for each in messages],
        created_at=now,
        updated_at=now,
    )


def write_mixed(log_dir: Path, count: int) -> None:
    """Write ``count`` plain records into 100 partitions, and a quarter as many bytes of others.

    Half of those are events, with a snapshot for each aggregate. The rest are transactions.
    """
    keys = [str(key).encode() for key in make_uuids(count // 8 // EVENTS_OF_AGGREGATE)]
    write_events(log_dir, keys, EVENTS_OF_AGGREGATE, "accounts")
    for number in range(PARTITIONS):
        own_keys = (key for key in keys if fnv1a64(key) % PARTITIONS == number)
        snapshots = (aggregate_files.encode_snapshot(key, 10, _value(0, 100)) for key in own_keys)
        path = layout.aggregate_path("accounts", number, layout.FileKind.AGGREGATE_SNAPSHOTS)
        (log_dir / path).write_bytes(b"".join(snapshots))
    _transactions(log_dir, count // 25)
    _records(log_dir, count, "visits", width=100)


def append_record(log_dir: Path) -> None:
    """Append a plain record to the smallest partition. The largest may have a zeroed sector."""
    logs = [log_dir / TOPIC / layout.segment_log(number, 0) for number in range(PARTITIONS)]
    number = min(range(PARTITIONS), key=lambda at: logs[at].stat().st_size)
    checkpoint = log_dir / TOPIC / f"partition_{number}.hwm"
    end = checkpoints.decode_hwm(checkpoint.read_bytes())
    frame = FrameEncoder(TOPIC.encode(), number).frame(Record(payload=b"new"), end)
    with logs[number].open("ab") as log:
        log.write(frame)
    with (log_dir / TOPIC / layout.segment_checksums(number, 0)).open("r+b") as checksums:
        checksums.seek(-record_checksums.SLOT.size, os.SEEK_END)
        crc, second, _ = record_checksums.SLOT.unpack(checksums.read())
        checksums.write(record_checksums.encode([frame], end, crc, second)[0])
    checkpoint.write_bytes(checkpoints.encode_hwm(end + 1))


#: Each function takes a new log directory, and the number of records, events or transactions.
KINDS: Final[dict[str, Callable[[Path, int], None]]] = {
    "records": _records,
    "events": _events,
    "streams": _streams,
    "transactions": _transactions,
    "one-id": partial(_transactions, ids=1),
}


def main() -> None:
    """Write one log directory."""
    parser = argparse.ArgumentParser(prog="python -m bench.aged_data", description=main.__doc__)
    parser.add_argument("kind", choices=KINDS)
    parser.add_argument("count", type=int)
    parser.add_argument("log_dir", type=Path)
    wanted = parser.parse_args()
    KINDS[wanted.kind](wanted.log_dir, wanted.count)


if __name__ == "__main__":
    main()
