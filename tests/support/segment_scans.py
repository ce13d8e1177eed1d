"""Generate segments, and scan them with both the reference and the vectorized scanner.

The tests in tests/evidence require the same result from both scanners.
"""

import random
import struct
from collections.abc import Callable, Iterable, Iterator
from dataclasses import fields, is_dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np

from cursus.evidence.directory import LogDirectory
from cursus.evidence.scan.reference import Scan
from cursus.evidence.scan.vectorized import Tuning, scan_segment
from cursus.formats.record import Record, encode_frame
from cursus.formats.segment import offset_index
from cursus.formats.segment.offset_index import IndexPrefix
from cursus.replay.checks.consumer_state import Snapshots
from cursus.replay.checks.group_lives import GroupLives
from cursus.replay.checks.transaction_index_builder import list_journal_epochs
from cursus.replay.checks.transaction_records import DataRecords, Marker
from cursus.replay.interfaces import ByteSource, RecordBatch, SegmentRef, SegmentScan, Visit
from cursus.replay.rows.completed_transactions import Settled
from cursus.replay.startup import plan
from support.sources import ByteSourceBase

#: Each makes other boundaries. The first leaves the sizes as they are.
TUNINGS = [
    Tuning(min_vectorized_bytes=0),
    Tuning(window=1, records=1, min_vectorized_bytes=0),
    Tuning(window=700, records=3, min_vectorized_bytes=0),
    Tuning(window=4096, records=7, max_chains=5, min_vectorized_bytes=0),
    Tuning(window=20_000, records=64, max_chains=40, min_vectorized_bytes=0),
]
#: Those with which larger files take no minutes.
LARGER = [TUNINGS[0], *TUNINGS[3:]]


class Source(ByteSourceBase):
    """An in-memory file that returns at most ``piece`` bytes for each read."""

    def __init__(self, data: bytes, piece: int = 1 << 30) -> None:
        self.data = data
        self.size = len(data)
        self.piece = piece

    def pread(self, length: int, position: int) -> bytes:
        return self.data[position : position + min(length, self.piece)]


def ref(size: int, **changes: Any) -> SegmentRef:
    values: dict[str, Any] = {
        "path": "orders/partition_0_segment_00000000000000000000.log",
        "topic": "orders",
        "partition": 0,
        "base": 0,
        "size": size,
        "active": True,
        "deleted": False,
        "gaps_allowed": False,
        "internal": False,
        "in_use": False,
    }
    return SegmentRef(**(values | changes))


def check_with_scanner(kind: type[LogDirectory], log_dir: Path, as_of: int = 0) -> Any:
    """Run the startup check with the scanner of ``kind``, and return a comparable result."""
    with kind.at(str(log_dir)) as evidence:
        startup_plan = plan(evidence, as_of=as_of)
    named = list_journal_epochs(startup_plan.journal)
    for partition in startup_plan.partitions.values():
        complete_remaining(partition.transactions, named)
    return to_comparable(startup_plan)


def complete_remaining(index, named):
    """A finished transaction stays an object if a batch ends between two of its records."""
    for name, epoch in sorted((index.data_records.keys() & index.markers.keys()) - index.reused):
        if index.is_committed((name, epoch)) and epoch not in named.get(name, ()):
            del index.data_records[name, epoch]
            offset = np.uint64(index.markers.pop((name, epoch)).offset)
            index.settled_offsets = np.sort(np.append(index.settled_offsets, offset))
            index.settled_epochs[name] = max(epoch, index.settled_epochs.get(name, epoch))


def to_comparable(value: Any) -> Any:
    """Convert ``value`` to lists and dicts, without details that differ between the scanners."""
    if isinstance(value, np.ndarray):
        return value.tolist()
    if isinstance(value, Snapshots):  # where a run ends depends on the batches
        return to_comparable(sorted(value.rows(), key=lambda row: (row.path, row.position)))
    if isinstance(value, GroupLives):  # it keeps those runs too
        return to_comparable({group: value._list_epochs(group) for group in value._sources})
    if isinstance(value, Settled):  # its table of IDs can have some that no row uses
        indexes, *others = value.columns()
        return [[value.ids[index] for index in indexes], *to_comparable(others)]
    if isinstance(value, Marker | DataRecords):  # each scan numbers its batches in its own way
        value = replace(value, batch_number=0)
    if is_dataclass(value) and not isinstance(value, type):
        return {item.name: to_comparable(getattr(value, item.name)) for item in fields(value)}
    if isinstance(value, dict):
        return {key: to_comparable(item) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [to_comparable(item) for item in value]
    if hasattr(value, "__dict__"):
        return to_comparable(vars(value))
    return value


class ReferenceScanDirectory(LogDirectory):
    """A log directory that uses the reference scanner, which reads record by record."""

    def scan(
        self,
        segment: SegmentRef,
        visit: Callable[[RecordBatch], None] | None = None,
        index: IndexPrefix | None = None,
        *,
        resume_from: SegmentScan | None = None,
    ) -> SegmentScan:
        with self.open(segment.path) as source:
            return scan_plain(source, segment, visit, index)


class ReducedBatch:
    """The rows of a batch. It keeps the frames and columns, which a scan verifies first."""

    def __init__(self, batch):
        self._rows, self.frames, self.columns = batch.to_rows(), batch.frames, batch.columns

    def __getattr__(self, name):
        return getattr(self._rows, name)

    def __len__(self):
        return len(self._rows)


class VectorizedScanDirectory(LogDirectory):
    """Scans by columns, small files too, and reduces every batch before it is visited."""

    def scan(
        self,
        segment: SegmentRef,
        visit: Callable[[RecordBatch], None] | None = None,
        index: IndexPrefix | None = None,
        *,
        resume_from: SegmentScan | None = None,
    ) -> SegmentScan:
        def reduced(batch: RecordBatch) -> None:
            assert visit is not None
            visit(ReducedBatch(batch))

        with self.open(segment.path) as source:
            several = TUNINGS if segment.size < 10_000 else LARGER
            chosen = several[segment.size % len(several)]
            return scan_segment(source, segment, visit and reduced, index, tuning=chosen)


def records(count: int, chance: random.Random, **changes: Any) -> list[Record]:
    """Records of all shapes; offsets ascend."""
    generated = []
    for offset in range(count):
        kind = chance.randrange(8)
        values: dict[str, Any] = {
            "topic": b"orders",
            "offset": offset,
            "payload": chance.randbytes(chance.randrange(60)),
        }
        if kind > 2:
            values |= {"producer_id": b"p%d" % (kind % 3), "sequence": offset + 1, "epoch": kind}
        if kind == 5:
            values |= {"key": b"customer", "aggregate_version": offset, "event_type": b"Paid"}
        if kind == 6:
            values |= {"transactional_id": b"t", "transaction_state": b"open", "metadata": b"{}"}
        if kind == 7:
            values |= {
                "transaction_marker": b"commit",
                "control_type": b"transaction",
                "control_version": -2,
                "control_coordinator_epoch": -7,
                "control_key": b"\0\0\0\1",
                "control_value": b"v",
            }
        generated.append(Record(**(values | changes)))
    return generated


def log_of(found: Iterable[Record]) -> bytes:
    return b"".join(map(encode_frame, found))


def entries_of(data: bytes, every: int = 3) -> list[tuple[int, int]]:
    """Return correct index entries for an undamaged log, one for each ``every`` records."""
    entries, position, offset = [], 0, 0
    while position + 4 <= len(data):
        if offset % every == every - 1:
            entries.append((offset, position))
        position += 4 + int.from_bytes(data[position : position + 4], "big")
        offset += 1
    return entries


def prefix_of(entries: Iterable[tuple[int, int]]) -> IndexPrefix:
    return offset_index.decode_valid_prefix(offset_index.encode(entries))


def mutations(data: bytes, count: int, chance: random.Random) -> Iterator[bytes]:
    """Yield ``count`` randomly corrupted versions of ``data``."""
    for _ in range(count):
        changed = bytearray(data)
        for _ in range(chance.choice((1, 1, 1, 2, 5))):
            position = chance.randrange(len(changed))
            kind = chance.randrange(6)
            if kind == 0:
                changed[position] ^= 1 << chance.randrange(8)
            elif kind == 1:
                changed[position] = chance.choice((0, 1, 0x7F, 0x80, 0xFF))
            elif kind == 2:
                del changed[position : position + chance.randrange(1, 200)]
            elif kind == 3:
                changed[position:position] = chance.randbytes(chance.randrange(1, 40))
            elif kind == 4:
                changed[position : position + 4] = struct.pack(
                    ">I", chance.randrange(1 << chance.randrange(1, 33))
                )
            else:
                other = chance.randrange(len(changed))
                changed[position : position + 300] = changed[other : other + 300]
            if not changed:
                break
        yield bytes(changed)


def scan_plain(
    source: ByteSource,
    ref: SegmentRef,
    visit: Visit | None = None,
    index: IndexPrefix | None = None,
) -> SegmentScan:
    """Scan ``ref`` from byte 0, one record after another.

    Returns the same result as :func:`cursus.evidence.scan.vectorized.scan_segment`.
    """
    return Scan(source, ref, visit, index).run()
