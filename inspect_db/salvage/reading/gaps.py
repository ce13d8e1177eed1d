"""Explain the offsets of a partition that have no record, such as expired or damaged ones.

``log`` calls this with the *extents* of a partition, which are its runs of readable records.

The reason tells the user whether records were lost. It depends on where the offset belongs::

    before the first segment         as the log's removals say (``replay.checks.log_start``)
    in a segment whose log is gone   missing
    in unreadable bytes              damaged, or later_release for a newer record format
    in a changed record              damaged, as a gap of its own
    in a long range of loss records  given_up
    after the last segment's records missing
    elsewhere in a segment           compacted if the segment is, or else missing

Source: docs/spec/segments.md, sections 12 and 13.
"""

from bisect import bisect_right
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Final

import numpy as np
from msgspec import structs

from cursus.formats.metadata.log_start import Cause, Removal, StartRecord
from cursus.formats.recovery.salvage_report import Gap, Reason
from cursus.formats.segment.loss_record import Loss, clip_losses
from cursus.replay.checks.log_start import explain_start
from cursus.replay.checks.segments import CheckedLog
from cursus.replay.survey.partition_files import PartitionListing
from inspect_db.salvage.reading.extents import (
    Extents,
    get_last_offsets,
)
from inspect_db.salvage.reading.frames import Segment

_REASONS: Final[dict[Cause, Reason]] = {
    "retention": "expired",
    "lost": "missing",
    "accepted_loss": "accepted_loss",
    "unknown": "unknown",
}


class GapClassifier:
    """Finds the reason for a gap from the segment that should hold its offsets.

    ``is_exempt`` means that no offset can be gone on purpose, unless the start ``record`` says so.
    """

    def __init__(
        self,
        segments: Sequence[Segment],
        files: PartitionListing,
        record: StartRecord | None,
        *,
        changed: Collection[int],
        is_exempt: bool,
    ) -> None:
        self._live_segments = {item.ref.base: item for item in segments if not item.ref.deleted}
        # The holes of each live segment, which are byte ranges without a readable record.
        self._holes_by_base = {
            base: sorted(item.list_holes()) for base, item in self._live_segments.items()
        }
        self._active_end = max((_find_end(it) for it in segments if it.ref.active), default=0)
        compacted_bases = {marker.base or 0 for marker in files.list_markers_of_lost_logs()}
        log_bases = {it.base for it in files.logs + files.deleted}
        #: The base offsets of segments whose log is gone, although other files of them remain.
        self.vanished_bases = {*files.indexes, *compacted_bases} - log_bases
        self.segment_bases = sorted({*self._live_segments, *self.vanished_bases})
        self._borders = sorted({*self.segment_bases, *changed, *(it + 1 for it in changed)})
        #: Retention may have run, and the directory has no record of it.
        self.lacks_start_record = record is None and not is_exempt
        # A file that is left of a lost segment shows that the log began no later.
        start = min(self.segment_bases, default=record.start if record else 0)
        #: Why the offsets before the first segment are gone.
        self.removals: Sequence[Removal] = explain_start(record, start, is_exempt=is_exempt)

    def adopt_removals(self, copy: CheckedLog) -> None:
        """Take from a copy of this log what the directory's own start record would have said."""
        record = copy.start_record
        if not self.segment_bases:
            self.removals = record.removals if record else copy.removals
        elif record:
            # Retention can have gone on after the copy was made, so the copy proves no loss.
            self.removals = [
                structs.replace(it, cause="unknown") if it.cause == "lost" else it
                for it in explain_start(record, self.segment_bases[0])
            ]

    def find_gaps(self, extents: Extents, end: int) -> Iterator[Gap]:
        """Yield the gaps from 0 up to ``end``. ``extents`` are ordered by offset.

        The oldest format stores no offsets, so those after damage are only ``estimated``. No gap is
        reported after such an extent, because its bounds would be unknown.
        """
        if not len(extents):
            yield from self._explain_range(0, end)
            return
        first = extents["offset"]
        last = get_last_offsets(extents)
        has_exact_offsets = ~extents["estimated"]
        yield from self._explain_range(0, int(first[0]))
        for index in np.flatnonzero((first[1:] - last[:-1] > 1) & has_exact_offsets[:-1]).tolist():
            yield from self._explain_range(int(last[index]) + 1, int(first[index + 1]))
        if has_exact_offsets[-1]:
            yield from self._explain_range(int(last[-1]) + 1, end)

    def _explain_range(self, start: int, stop: int) -> Iterator[Gap]:
        """Split a range at segments and changed records, and yield each part with its reason."""
        for item in self.removals:
            if start < (border := min(item.end, stop)):
                yield Gap(start, border - 1, _REASONS[item.cause])
                start = border
        while start < stop:
            next_border = bisect_right(self._borders, start)
            border = min([stop, *self._borders[next_border : next_border + 1]])
            reason: Reason = "missing"
            if next_index := bisect_right(self.segment_bases, start):
                reason = self._find_reason(self.segment_bases[next_index - 1], start)
            yield Gap(start, border - 1, reason)
            start = border

    def _find_reason(self, base: int, offset: int) -> Reason:
        segment = self._live_segments.get(base)
        if segment is None:
            return "missing"
        holes = self._holes_by_base[base]
        next_index = bisect_right(holes, offset, key=lambda hole: hole.start_offset)
        if next_index and offset < holes[next_index - 1].stop_offset:
            return "later_release" if holes[next_index - 1].is_later_format else "damaged"
        # Nothing shows where a compacted segment has ended, if the ones after it are lost.
        if segment.ref.active and offset >= self._active_end:
            return "missing"
        # ``gaps_allowed`` marks a compacted segment.
        return "compacted" if segment.ref.gaps_allowed else "missing"


def _find_end(segment: Segment) -> int:
    """Return the offset after the segment's last trusted record, or else its base offset."""
    trusted = segment.extents[~segment.extents["doubtful"]]
    return int(get_last_offsets(trusted).max()) + 1 if len(trusted) else segment.ref.base


def mark_given_up(gaps: Iterable[Gap], given_up: Sequence[Loss]) -> Iterator[Gap]:
    """Give the parts of ``gaps`` inside these ascending ranges the reason ``given_up``."""
    for gap in gaps:
        first = gap.first
        for part in clip_losses(given_up, gap.first, gap.last + 1):
            if first < part.first:
                yield Gap(first, part.first - 1, gap.reason)
            yield Gap(part.first, part.last, "given_up")
            first = part.last + 1
        if first <= gap.last:
            yield Gap(first, gap.last, gap.reason)
