"""Look up the records of a segment of ``__consumer_offsets`` by their offsets in that log."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import accumulate

import numpy as np
from numpy.typing import NDArray

from cursus.catalogue.findings import FormatError
from cursus.formats.consumer_offsets import records as consumer_records
from cursus.formats.consumer_offsets.records import ConsumerRecord
from cursus.replay.interfaces import RowBatch, SegmentRef
from cursus.replay.rows.snapshot_runs import ConsumerBatch, OtherRecord, Run

#: Offsets of records in one partition of ``__consumer_offsets``, in ascending order.
Offsets = NDArray[np.uint64]
#: Consecutive snapshots of one group and topic, or one record that is no snapshot.
Item = Run | OtherRecord


@dataclass(frozen=True, slots=True)
class SegmentRecords:
    """A segment, whose records are the first ones in the stored batches with the ID ``source``.

    Several copies of a segment share their ``source`` if each is the beginning of the same file.
    """

    ref: SegmentRef
    source: int
    batches: list[tuple[ConsumerBatch, Offsets]]
    offsets: Offsets

    @classmethod
    def of(cls, ref: SegmentRef, source: int, rows: Iterable[RowBatch]) -> SegmentRecords:
        """Index the batches of a whole file. They stay packed."""
        batches = [
            (batch.consumers, _list_offsets(batch.consumers, batch.count))
            for batch in rows
            if batch.consumers is not None and batch.count
        ]
        return cls(ref, source, batches, merge_offsets(offsets for _, offsets in batches))

    def select(self, wanted: Offsets) -> Iterator[Item]:
        """Yield the records with these offsets, in the order of the file."""
        for batch, offsets in self.batches:
            low = np.searchsorted(wanted, offsets[0])
            in_batch = wanted[low : np.searchsorted(wanted, offsets[-1], side="right")]
            if not len(in_batch):
                continue
            items: list[Item]
            if np.array_equal(in_batch, offsets):
                items = [*batch.runs(), *batch.others]
            else:
                chosen = set(in_batch.tolist())
                items = [part for run in batch.runs() for part in run.select(chosen)]
                items += [other for other in batch.others if other.address.offset in chosen]
            yield from sorted(items, key=lambda item: item.address.position)

    def read_time(self, offset: int) -> int | None:
        """Return when a record was written, or ``None`` if it cannot be decoded."""
        item = next(self.select(np.array([offset], np.uint64)))
        record = item.record() if isinstance(item, Run) else decode_other(item)
        return record.timestamp if record else None


def decode_other(item: OtherRecord) -> ConsumerRecord | None:
    """Return a registration or tombstone, or ``None`` if the record is invalid."""
    try:
        record = consumer_records.decode(item.payload)
    except FormatError:
        return None
    return record if item.key == record.key().encode() else None


def merge_offsets(parts: Iterable[Offsets]) -> Offsets:
    """Return the offsets of all parts."""
    return np.sort(np.concatenate([np.zeros(0, np.uint64), *parts]), kind="stable")


def mark_shared(offsets: Offsets, others: Offsets) -> NDArray[np.bool_]:
    """For each of ``offsets``, say whether ``others`` has it. ``np.isin`` would sort both again."""
    if not len(offsets) or not len(others) or offsets[0] > others[-1] or offsets[-1] < others[0]:
        return np.zeros(len(offsets), np.bool_)
    return np.asarray(others.take(np.searchsorted(others, offsets), mode="clip") == offsets)


def _list_offsets(batch: ConsumerBatch, count: int) -> Offsets:
    if batch.ascending and batch.last_offset - batch.first_offset == count - 1:
        return np.arange(count, dtype=np.uint64) + np.uint64(batch.first_offset)
    offsets = [other.address.offset for other in batch.others]
    for run in batch.runs():
        steps = run.unpack_steps().offsets if run.count > 1 else ()
        offsets += accumulate(steps, initial=run.address.offset)
    return np.array(sorted(offsets), np.uint64)
