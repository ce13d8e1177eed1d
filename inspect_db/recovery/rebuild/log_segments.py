"""Divide a rebuilt log into segments, and fill its lost offsets with loss records.

Segments keep their names, so that older backups can still repair them. A long loss gets three
segments of its own, whatever segments it had::

    offsets    ... 99 | 100 | 101      4999 | 5000 | 5001 ...
    records    ...  a |  L  |  L         L  |  L   |  b   ...
                            compaction marker

For upstream Cursus, a compaction marker also excuses a gap beside its segment. The tiny segments
keep it from hiding the later loss of a real one.
"""

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise

import numpy as np

from cursus.formats.record import Record
from cursus.formats.segment.loss_record import PRODUCER, Loss, create_records
from inspect_db.salvage.reading.extents import Extents, get_last_offsets
from inspect_db.salvage.reading.frames import FrameSource, Segment, split_into_records
from inspect_db.salvage.reading.journal_segment import JournalSegment
from inspect_db.salvage.reading.log import Log


@dataclass(frozen=True, slots=True)
class SegmentPlan:
    """The records of the offsets from ``base`` up to ``stop``.

    ``original`` is the directory's segment if it has exactly these records, and can be copied.
    ``mtime_ns`` is the age by which retention goes, or ``None`` for the present.
    """

    base: int
    stop: int
    extents: Extents
    original: Segment | None = None
    mtime_ns: int | None = None

    @property
    def record_count(self) -> int:
        """The number of records, with markers and loss records."""
        return int(self.extents["record_count"].sum())

    @property
    def size(self) -> int:
        """The size of the log file in bytes."""
        return int(self.extents["length"].sum(dtype=np.int64))

    @property
    def needs_marker(self) -> bool:
        """Does the segment get a compaction marker? Then it cannot be the active one."""
        was_compacted = self.original is not None and self.original.ref.gaps_allowed
        return was_compacted or self.record_count < self.stop - self.base


def list_old_bases(log: Log, extents: Extents) -> set[int]:
    """Return the names of the live and lost segments, and of those that supply ``extents``."""
    sources = (log.segments[it] for it in np.unique(extents["segment"]).tolist())
    live = (it for it in log.own_segments if not it.ref.deleted)
    bases = {it.ref.base for it in (*live, *sources) if isinstance(it, Segment)}
    return bases | log.gap_classifier.vanished_bases


def choose_bases(old_bases: Iterable[int], losses: Iterable[Loss], start: int) -> list[int]:
    """Return the base offsets of the new segments."""
    long_losses = [it for it in losses if it.is_sparse]
    firsts = [it.first for it in long_losses]
    bases = {start}
    for base in old_bases:
        number = bisect_right(firsts, base)
        if base > start and not (number and base <= long_losses[number - 1].last):
            bases.add(base)
    for first, last, _ in long_losses:
        bases.update((first, first + 1, last, last + 1))
    return sorted(bases)


def create_fillers(log: Log, losses: Iterable[Loss], bases: Sequence[int]) -> Iterator[Record]:
    """Yield the loss records. None names an offset of another segment, which may expire first."""
    for first, last, reason in losses:
        inner_bases = bases[bisect_right(bases, first) : bisect_right(bases, last)]
        for start, stop in pairwise([first, *inner_bases, last + 1]):
            yield from create_records(Loss(start, stop - 1, reason), *log.key)


def add_new_records(
    log: Log, sources: list[FrameSource], extents: Extents, records: Sequence[Record]
) -> Extents:
    """Add ``records`` to the ``sources``, and return the extents with theirs."""
    if not records:
        return extents
    source = JournalSegment(log.key, records)
    source.extents["segment"] = len(sources)
    source.extents["is_loss_record"] = [it.producer_id == PRODUCER for it in records]
    sources.append(source)
    extents = np.concatenate([extents, source.extents])
    return extents[np.argsort(extents["offset"])]


def plan_segments(
    log: Log, sources: Sequence[FrameSource], extents: Extents, bases: Sequence[int], end: int
) -> list[SegmentPlan]:
    """Give each segment its extents, which point into ``sources``."""
    borders = np.array(bases, np.uint64)
    first_segment = np.searchsorted(borders, extents["offset"], "right")
    crosses = first_segment != np.searchsorted(borders, get_last_offsets(extents), "right")
    if crosses.any():
        extents = np.concatenate([extents[~crosses], split_into_records(sources, extents[crosses])])
        extents = extents[np.argsort(extents["offset"])]
    parts = np.split(extents, np.searchsorted(extents["offset"], borders[1:]))
    segments = []
    mtime_ns = None
    # Retention stops at the first segment that is too young. So one that has only loss records
    # takes the age of the next.
    for (base, stop), part in reversed(list(zip(pairwise([*bases, end]), parts, strict=True))):
        mtime_ns = _find_last_write(sources, part) or mtime_ns
        segment = SegmentPlan(base, stop, part, mtime_ns=mtime_ns)
        segments.append(replace(segment, original=_find_original(log, segment)))
    if segments[0].needs_marker:
        segments.insert(0, SegmentPlan(end, end, extents[:0]))
    return segments[::-1]


def _find_last_write(sources: Sequence[FrameSource], extents: Extents) -> int | None:
    used = (sources[it] for it in np.unique(extents["segment"]).tolist())
    entries = (it.evidence.get(it.ref.path) for it in used if isinstance(it, Segment))
    return max((it.mtime_ns for it in entries if it), default=None)


def _find_original(log: Log, segment: SegmentPlan) -> Segment | None:
    extents = segment.extents
    numbers = np.unique(extents["segment"]).tolist()
    if len(numbers) != 1 or numbers[0] >= len(log.own_segments):
        return None
    own: Segment = log.own_segments[numbers[0]]
    ref = own.ref
    has_same_bytes = ref.size == segment.size and (np.diff(extents["position"]) > 0).all()
    has_same_role = ref.base == segment.base and ref.gaps_allowed >= segment.needs_marker
    is_sound = own.scan.end == "clean" and not ref.deleted
    may_regain_times = log.time_sources and not extents["checked"].all()
    return own if has_same_bytes and has_same_role and is_sound and not may_regain_times else None
