"""Find the offsets of a partition that consumers do not receive. A build stores them in ``damage``.

Suppose that a segment has the records 0 to 4, then bytes that cannot be decoded, and then the
records 7 to 9. The next segment begins at offset 12::

    0 to 4     reachable     a broker reads these records
    5 to 6     damaged       their records were in the bytes that cannot be decoded
    7 to 9     unreachable   intact, but a broker stops at the first error in a file
    10 to 11   missing       nothing on disk accounts for them

A record that does not match its checksum is *corrupt*. It can be decoded, so it counts as
reachable, but a broker does not serve it. Each offset has one kind, and the other kinds come first.

The input is the *runs* of each segment, its ranges of consecutive offsets: here 0 to 4 and 7 to 9.

If part of a file is damaged, all offsets between the last record before it and the first record
after it count as damaged. If no record follows in the file, the damaged offsets end before the base
offset of the next segment. If there is no next segment, only one offset counts as damaged, because
the number of records is unknown.

A *live* segment is one that is not marked as deleted. ``gaps_allowed`` marks a compacted segment,
and ``layouts`` lists the record formats of older releases in a segment.

Source: docs/spec/segments.md, sections 11 and 18.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Final, Literal

import numpy as np
from numpy.typing import NDArray

from cursus.layout import MAX_OFFSET
from cursus.replay.interfaces import SegmentScan
from inspect_db.offsets.intervals import Intervals, SuffixCounter
from inspect_db.offsets.offset_runs import OffsetRuns

Kind = Literal["missing", "unreachable", "damaged", "corrupt"]


@dataclass(frozen=True, slots=True)
class ReadablePrefix:
    """The part of a segment that a broker can read. It ends before the first error."""

    bytes: int
    records: int
    run_count: int


def find_readable_prefix(scan: SegmentScan, runs: OffsetRuns) -> ReadablePrefix:
    """Find the part of a segment before the first error."""
    run_count = _count_readable_runs(scan, runs)
    # Each run has ``last - first + 1`` records, so add 1 for each of the ``run_count`` runs.
    records = int((runs.last[:run_count] - runs.first[:run_count]).sum()) + run_count
    if run_count == len(runs):
        return ReadablePrefix(runs.end, records, run_count)
    # If damaged bytes come before the run, the readable part ends before them.
    end = scan.end_position if runs.after_damage[run_count] else int(runs.position[run_count])
    return ReadablePrefix(end, records, run_count)


def _count_readable_runs(scan: SegmentScan, runs: OffsetRuns) -> int:
    """Count the runs before the first one that a broker cannot read."""
    gaps_allowed = scan.segment.gaps_allowed
    if not len(runs):
        return 0
    if scan.layouts:  # older brokers wrote records out of order
        return int(np.argmax(runs.after_damage)) if runs.after_damage.any() else len(runs)
    if runs.after_damage[0] or (not gaps_allowed and int(runs.first[0]) != scan.segment.base):
        return 0
    if len(runs) == 1:
        return 1
    previous_last, first = runs.last[:-1], runs.first[1:]
    is_unreadable = runs.after_damage[1:] | (first <= previous_last)
    if not gaps_allowed:
        is_unreadable |= first != previous_last + np.uint64(1)
    errors = np.flatnonzero(is_unreadable)
    return int(errors[0]) + 1 if len(errors) else len(runs)


@dataclass(frozen=True, slots=True)
class LiveSegment:
    """A live segment, its offsets, and the part that a broker can read."""

    scan: SegmentScan
    runs: OffsetRuns
    readable: ReadablePrefix

    @classmethod
    def of(cls, scan: SegmentScan, runs: OffsetRuns) -> LiveSegment:
        """Find the part of the segment that a broker can read."""
        return cls(scan, runs, find_readable_prefix(scan, runs))


@dataclass(frozen=True, slots=True)
class PartitionOffsets:
    """The offsets of the live segments of a partition.

    ``base`` is the base offset of the first live segment, or ``None`` if there is none. ``log_end``
    is the offset after the last reachable record, or the base offset of the last live segment if
    that is higher. ``damage`` lists the offsets of each :data:`Kind` in ascending order, as (kind,
    first offset, last offset).
    """

    base: int | None
    log_end: int
    damage: tuple[tuple[Kind, int, int], ...]
    _reachable_records: SuffixCounter
    _unreachable_records: SuffixCounter

    def count(self, kind: Kind) -> int:
        """The number of offsets of one kind."""
        return sum(
            last - first + 1 for range_kind, first, last in self.damage if range_kind == kind
        )

    def locate_offset(self, committed: int) -> str:
        """Compare a committed offset with the log.

        The result is ``no_log``, ``below_start``, ``beyond_end`` or ``in_log``.
        """
        if self.base is None:
            return "no_log"
        if committed < self.base:
            return "below_start"
        return "beyond_end" if committed > self.log_end else "in_log"

    def count_unread(self, committed: int) -> int:
        """Count the reachable records from offset ``committed`` onwards.

        Control records are not counted.
        """
        return self._reachable_records.count(committed)

    def count_unreachable(self, committed: int) -> int:
        """Count the offsets from ``committed`` onwards that have only unreachable records."""
        return self._unreachable_records.count(committed)


#: The offsets of a partition that has no live segment.
NO_LOG: Final = PartitionOffsets(
    base=None,
    log_end=0,
    damage=(),
    _reachable_records=SuffixCounter(Intervals.from_pairs(())),
    _unreachable_records=SuffixCounter(Intervals.from_pairs(())),
)


def analyse_offsets(
    segments: Sequence[LiveSegment],
    *,
    lost: Iterable[tuple[int, int]],
    hwm: int | None,
    changed: Iterable[int] = (),
) -> PartitionOffsets:
    """Find the missing, unreachable, damaged and corrupt offsets of a partition.

    ``segments`` are its live segments in the order of their base offsets. ``lost`` has the first
    and last offset of each loss before them. ``hwm`` is the high watermark in the checkpoint.
    ``changed`` has the offsets of the records that do not match their checksums.
    """
    if not segments:
        return NO_LOG
    before_error = [(item.runs, slice(0, item.readable.run_count)) for item in segments]
    after_error = [(item.runs, slice(item.readable.run_count, None)) for item in segments]
    reachable = _collect_offsets(before_error)
    offsets_after_error = _collect_offsets(after_error)
    unreachable = offsets_after_error.without(reachable)
    damaged_ranges = Intervals.from_pairs(_damaged_ranges(segments))
    damaged = damaged_ranges.without(Intervals.union(reachable, offsets_after_error))
    base, last_base = segments[0].scan.segment.base, segments[-1].scan.segment.base
    if segments[0].scan.layouts and len(reachable):
        base = min(base, int(reachable.first[0]))
    log_end = min(max(_end_offset(reachable), last_base), MAX_OFFSET)
    ends = [
        hwm or 0,
        _end_offset(reachable),
        _end_offset(offsets_after_error),
        _end_offset(damaged),
    ]
    if not segments[-1].scan.segment.size:
        ends.append(last_base)
    # Every offset in these ranges is missing, unless a record, damage or compaction explains it.
    expected = [*lost, (base, max(ends) - 1)]
    explained = Intervals.union(
        reachable, offsets_after_error, damaged, Intervals.from_pairs(_compacted_ranges(segments))
    )
    missing = Intervals.from_pairs(it for it in expected if it[0] <= it[1]).without(explained)
    corrupt = Intervals.from_pairs((offset, offset) for offset in changed).without(
        Intervals.union(missing, unreachable, damaged)
    )
    damage: list[tuple[Kind, int, int]] = [
        *(("missing", *pair) for pair in missing.pairs()),
        *(("unreachable", *pair) for pair in unreachable.pairs()),
        *(("damaged", *pair) for pair in damaged.pairs()),
        *(("corrupt", *pair) for pair in corrupt.pairs()),
    ]
    return PartitionOffsets(
        base,
        log_end,
        tuple(sorted(damage, key=lambda item: item[1])),
        SuffixCounter(_collect_offsets(before_error, control=False)),
        SuffixCounter(_collect_offsets(after_error, control=False).without(reachable)),
    )


def _end_offset(offsets: Intervals) -> int:
    return int(offsets.last[-1]) + 1 if len(offsets) else 0


def _collect_offsets(
    parts: Iterable[tuple[OffsetRuns, slice]], *, control: bool = True
) -> Intervals:
    """All offsets in the given runs. If ``control`` is false, control records are omitted."""
    first: list[NDArray[np.uint64]] = []
    last: list[NDArray[np.uint64]] = []
    for runs, part in parts:
        firsts, lasts = runs.first[part], runs.last[part]
        if not control and len(runs.kinds) > 1:
            kinds = np.array([kind.control for kind in runs.kinds])
            selected = ~kinds[runs.kind[part]]
            firsts, lasts = firsts[selected], lasts[selected]
        if len(firsts):
            first.append(firsts)
            last.append(lasts)
    if not first:
        return Intervals.from_pairs(())
    return Intervals.of(np.concatenate(first), np.concatenate(last))


def _damaged_ranges(segments: Sequence[LiveSegment]) -> Iterator[tuple[int, int]]:
    """The first and last offset of each damaged range."""
    following = [item.scan.segment.base for item in segments[1:]]
    for item, next_base in zip(segments, [*following, None], strict=True):
        scan, runs = item.scan, item.runs
        base = scan.segment.base
        for index in np.flatnonzero(runs.after_damage).tolist():
            first_damaged = int(runs.last[index - 1]) + 1 if index else base
            if first_damaged < int(runs.first[index]):
                yield first_damaged, int(runs.first[index]) - 1
        count = _count_runs_before_repeats(item)
        if count == len(runs) and (runs.end == scan.segment.size or scan.end == "in_progress"):
            continue
        first_damaged = int(runs.last[count - 1]) + 1 if count else base
        if next_base is None:
            yield first_damaged, first_damaged
        elif first_damaged < next_base:
            yield first_damaged, next_base - 1


def _count_runs_before_repeats(segment: LiveSegment) -> int:
    """Leave out the runs after the last damage, if they only repeat earlier offsets."""
    runs = segment.runs
    index = int(np.flatnonzero(runs.after_damage).max(initial=0))
    # Older releases wrote their records in any order.
    if index and not segment.scan.layouts and runs.last[index:].max() <= runs.last[index - 1]:
        return index
    return len(runs)


def _compacted_ranges(segments: Sequence[LiveSegment]) -> Iterator[tuple[int, int]]:
    """The offsets from the base offset of each compacted segment up to the next segment."""
    for item, following in pairwise(segments):
        base, end = item.scan.segment.base, following.scan.segment.base
        if item.scan.segment.gaps_allowed and base < end:
            yield base, end - 1
