"""Read the aggregate snapshots of later upstream releases, ``partition_<p>_snapshots_v2.dat``.

A snapshot is the state that a client has saved for one key of an event-sourcing topic, at one
version. The startup check reads this file, and this broker never writes it.

::

    8   "CRSSNP2\\n"
    then for each snapshot, in append order:
    2+n key                 u16 length + bytes
    8   version             u64
    4+m payload             u32 length + bytes, at most 64 MiB
    4   checksum            CRC32C of the previous bytes of this snapshot

An upstream broker loads the older snapshot file first. It removes an unfinished last snapshot. It
does not load a file with a wrong checksum, in which the version of a key falls, or which has two
payloads for one key and version.

Source: docs/spec/later-generations.md, section 5.
"""

import hashlib
from collections.abc import Callable, Iterator
from typing import Final

from cursus.catalogue.findings import FormatError
from cursus.formats.crc32c import crc32c
from cursus.formats.metadata.aggregate_files import VERSION_LENGTH, AggregateSnapshot

MAGIC: Final = b"CRSSNP2\n"
CHECKSUM_BYTES: Final = 4
MAX_PAYLOAD_BYTES: Final = 64 << 20


def read(
    read_bytes: Callable[[int, int], bytes], file_size: int
) -> Iterator[AggregateSnapshot | FormatError]:
    """Return each valid snapshot and each problem, in file order.

    ``read_bytes(position, length)`` reads the file. A problem has a ``position``, and a ``length``
    in its detail. Its code is ``snapshot_record_torn`` or ``snapshot_file_damaged``. After a wrong
    checksum, the lengths may be wrong too, so reading continues only if the next snapshot is valid.
    """
    head = read_bytes(0, min(file_size, len(MAGIC)))
    if head != MAGIC:
        if not MAGIC.startswith(head):
            yield _damaged_error(
                "the file does not begin with CRSSNP2", position=0, length=file_size
            )
        elif file_size:
            yield _torn_error(position=0, length=file_size)
        return
    latest: dict[bytes, tuple[int, bytes]] = {}  # version and payload digest, by key
    position = len(MAGIC)
    previous_failed = False
    while position < file_size:
        try:
            snapshot = _read_snapshot(read_bytes, position, file_size)
        except FormatError as error:
            if previous_failed:
                yield _damaged_error(
                    "no snapshot can be read after the damaged one", position, file_size - position
                )
                return
            yield error
            position += int(str(error.detail["length"]))
            previous_failed = True
            continue
        position += snapshot.length
        previous_failed = False
        version = snapshot.version
        digest = hashlib.sha256(snapshot.payload).digest()
        last_version, last_digest = latest.get(snapshot.key, (version, digest))
        if version > last_version or (version, digest) == (last_version, last_digest):
            latest[snapshot.key] = version, digest
            yield snapshot
        else:
            text = (
                f"a snapshot of version {version} contradicts an earlier one "
                f"of version {last_version}"
            )
            yield _damaged_error(text, snapshot.position, snapshot.length)


def _read_snapshot(
    read_bytes: Callable[[int, int], bytes], position: int, file_size: int
) -> AggregateSnapshot:
    """Read the snapshot at ``position``. Raises ``FormatError``."""
    remaining = file_size - position
    # ``key_end`` and the start and end of the payload are relative to ``position``.
    key_end = 2 + int.from_bytes(read_bytes(position, min(remaining, 2)), "big")
    payload_start = key_end + VERSION_LENGTH.size
    head = read_bytes(position, payload_start) if payload_start <= remaining else b""
    if len(head) < payload_start:
        raise _torn_error(position, remaining)
    version, payload_bytes = VERSION_LENGTH.unpack_from(head, key_end)
    if payload_bytes > MAX_PAYLOAD_BYTES:
        raise _damaged_error(f"no snapshot can have {payload_bytes:,} bytes", position, remaining)
    payload_end = payload_start + payload_bytes
    length = payload_end + CHECKSUM_BYTES
    data = read_bytes(position, length) if length <= remaining else b""
    if len(data) < length:
        raise _torn_error(position, remaining)
    if crc32c(memoryview(data)[:payload_end]) != int.from_bytes(data[payload_end:], "big"):
        raise _damaged_error("a snapshot does not match its checksum", position, length)
    return AggregateSnapshot(
        data[2:key_end], version, data[payload_start:payload_end], position, length
    )


def _torn_error(position: int, length: int) -> FormatError:
    text = "the last snapshot is unfinished"
    return FormatError("snapshot_record_torn", text, position=position, length=length)


def _damaged_error(text: str, position: int, length: int) -> FormatError:
    return FormatError("snapshot_file_damaged", text, position=position, length=length)
