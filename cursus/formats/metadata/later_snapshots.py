"""The aggregate snapshots of later releases, ``partition_<p>_snapshots_v2.dat``.

::

    8   "CRSSNP2\\n"
    then for each snapshot, in append order:
    2+n key                 u16 length + bytes
    8   version             u64
    4+m payload             u32 length + bytes, at most 64 MiB
    4   checksum            CRC32C of the previous bytes of this snapshot

Such a broker loads the older snapshot file first. It removes an unfinished last snapshot. It does
not load a file with a wrong checksum, in which the version of a key falls, or which has two
payloads for one key and version.

Source: docs/spec/later-generations.md, section 5.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator
from typing import Final

from cursus.findings import FormatError
from cursus.formats.metadata.aggregate_files import VERSION_LENGTH, AggregateSnapshot
from cursus.formats.segment.later_records import crc32c

MAGIC: Final = b"CRSSNP2\n"
CHECKSUM_BYTES: Final = 4
MAX_PAYLOAD_BYTES: Final = 64 << 20


def read(get: Callable[[int, int], bytes], size: int) -> Iterator[AggregateSnapshot | FormatError]:
    """Return each valid snapshot and each problem, in file order.

    ``get(position, length)`` reads the file. A problem has a ``position``, and a ``length`` in its
    detail. Its code is ``snapshot_record_torn`` or ``snapshot_file_damaged``. After a wrong
    checksum, the lengths may be wrong too, so reading continues only if the next snapshot is valid.
    """
    head = get(0, min(size, len(MAGIC)))
    if head != MAGIC:
        if size:
            torn = MAGIC.startswith(head)
            yield (
                _torn(0, size)
                if torn
                else _damaged("the file does not begin with CRSSNP2", 0, size)
            )
        return
    latest: dict[bytes, tuple[int, bytes]] = {}
    at, failed = len(MAGIC), False
    while at < size:
        try:
            item = _snapshot(get, at, size)
        except FormatError as error:
            if failed:
                yield _damaged("no snapshot can be read after the damaged one", at, size - at)
                return
            yield error
            at, failed = at + int(str(error.detail["length"])), True
            continue
        at, failed = at + item.length, False
        now = (item.version, hashlib.sha256(item.payload).digest())
        before = latest.get(item.key, now)
        if now[0] > before[0] or now == before:
            latest[item.key] = now
            yield item
        else:
            text = (
                f"a snapshot of version {now[0]} contradicts an earlier one of version {before[0]}"
            )
            yield _damaged(text, item.at, item.length)


def _snapshot(get: Callable[[int, int], bytes], at: int, size: int) -> AggregateSnapshot:
    left = size - at
    fixed = 2 + int.from_bytes(get(at, min(left, 2)), "big")
    start = fixed + VERSION_LENGTH.size
    if start > left or len(head := get(at, start)) < start:
        raise _torn(at, left)
    version, payload_bytes = VERSION_LENGTH.unpack_from(head, fixed)
    if payload_bytes > MAX_PAYLOAD_BYTES:
        raise _damaged(f"no snapshot can have {payload_bytes:,} bytes", at, left)
    end = start + payload_bytes
    length = end + CHECKSUM_BYTES
    if length > left or len(data := get(at, length)) < length:
        raise _torn(at, left)
    if crc32c(data[:end]) != int.from_bytes(data[end:], "big"):
        raise _damaged("a snapshot does not match its checksum", at, length)
    return AggregateSnapshot(data[2:fixed], version, data[start:end], at, length)


def _torn(at: int, length: int) -> FormatError:
    text = "the last snapshot is unfinished"
    return FormatError("snapshot_record_torn", text, position=at, length=length)


def _damaged(text: str, at: int, length: int) -> FormatError:
    return FormatError("snapshot_file_damaged", text, position=at, length=length)
