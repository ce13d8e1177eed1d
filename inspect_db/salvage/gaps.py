"""Explain the offsets of a partition that have no record: expired, compacted, damaged or missing.

``log`` calls this with the *extents* of a partition, which are its runs of readable records.

Retention and compaction explain a gap only if no file contradicts them.

Source: docs/spec/segments.md, sections 12 and 13.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Sequence

import numpy as np

from cursus import layout
from cursus.formats.metadata.manifest import TopicDefinition
from cursus.formats.recovery.salvage_report import Gap, Reason
from cursus.replay.losses import keeps_head
from cursus.replay.survey.partition_files import PartitionListing
from inspect_db.salvage.extents import Extents, last_offsets
from inspect_db.salvage.frames import Segment


class GapClassifier:
    """Finds the reason for a gap from the segment that should hold its offsets.

    ``undefined`` is true if the release that wrote the log stored no definitions of topics. With
    ``partial``, an archive has left files out, so a missing segment has not expired.
    """

    def __init__(
        self,
        segments: Sequence[Segment],
        files: PartitionListing,
        definition: TopicDefinition | None,
        *,
        undefined: bool,
        partial: bool,
    ) -> None:
        self._live = {item.ref.base: item for item in segments if not item.ref.deleted}
        #: The holes of each live segment, which are byte ranges without a readable record.
        self._damaged = {base: sorted(item.holes()) for base, item in self._live.items()}
        internal = definition is not None and definition.name == layout.INTERNAL_TOPIC
        known = bool(self._live and definition)
        #: Can retention have removed the offsets before the first segment?
        self._expires = known and not keeps_head(definition, internal=internal)
        if undefined:
            # Numbered segments never expired, and a release that leaves .deleted files leaves all.
            refs = [item.ref for item in segments]
            self._expires = bool(refs) and not any(r.deleted or r.number is not None for r in refs)
        self._expires &= not partial
        # Retention can leave a compaction marker behind, but only before the first segment.
        first = min(self._live, default=0)
        marked = {entry.base for entry in files.markers if entry.base and entry.base > first}
        #: The base offsets of segments whose log is gone, although other files of them remain.
        self.vanished = {*files.indexes, *marked} - {it.base for it in files.logs + files.deleted}
        self.bases = sorted({*self._live, *self.vanished})

    def find_gaps(self, rows: Extents, end: int) -> Iterator[Gap]:
        """The gaps from 0 up to ``end``. ``rows`` are ordered by offset.

        After estimated offsets, nobody knows which offsets the lost records had.
        """
        if not len(rows):
            yield from self._explain_range(0, end)
            return
        first, last, known = rows["offset"], last_offsets(rows), ~rows["estimated"]
        yield from self._explain_range(0, int(first[0]))
        for row in np.flatnonzero((first[1:] - last[:-1] > 1) & known[:-1]).tolist():
            yield from self._explain_range(int(last[row]) + 1, int(first[row + 1]))
        if known[-1]:
            yield from self._explain_range(int(last[-1]) + 1, end)

    def _explain_range(self, start: int, stop: int) -> Iterator[Gap]:
        """Split a range at the base offsets of segments, and yield each part with its reason."""
        while start < stop:
            after = bisect_right(self.bases, start)
            border = min([stop, *self.bases[after : after + 1]])
            reason: Reason = "expired" if self._expires else "missing"
            if after:
                reason = self._find_reason(self.bases[after - 1], start)
            yield Gap(start, border - 1, reason)
            start = border

    def _find_reason(self, base: int, offset: int) -> Reason:
        segment = self._live.get(base)
        if segment is None:
            return "missing"
        damaged = self._damaged[base]
        after = bisect_right(damaged, offset, key=lambda span: span.start)
        if after and offset < damaged[after - 1].stop:
            return "later_release" if damaged[after - 1].later else "damaged"
        # ``gaps_allowed`` marks a compacted segment.
        return "compacted" if segment.ref.gaps_allowed else "missing"
