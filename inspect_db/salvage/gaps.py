"""Explain the offsets of a partition that have no record.

Retention and compaction explain a gap only if no file contradicts them.

Source: docs/spec/segments.md, sections 12 and 13.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Sequence

import numpy as np
from numpy.typing import NDArray

from cursus.formats.salvage_report import Gap, Reason
from cursus.formats.topic_manifest import TopicDefinition
from cursus.replay.survey.partition_files import PartitionListing
from inspect_db.salvage.frames import Segment


class Gaps:
    """Finds the reason for a gap from the segment that should hold its offsets."""

    def __init__(
        self,
        segments: Sequence[Segment],
        files: PartitionListing,
        definition: TopicDefinition | None,
    ) -> None:
        self._live = {item.ref.base: item for item in segments if not item.ref.deleted}
        self._damaged = {base: sorted(item.damaged_offsets()) for base, item in self._live.items()}
        self._expires = bool(
            self._live
            and definition
            and "delete" in definition.policy.cleanup_policy
            and not definition.event_sourcing
        )
        # Retention can leave a compaction marker behind, but only before the first segment.
        first = min(self._live, default=0)
        marked = {entry.base for entry in files.markers if entry.base and entry.base > first}
        #: The base offsets of segments whose log is gone, although other files of them remain.
        self.vanished = {*files.indexes, *marked} - {item.ref.base for item in segments}
        self.bases = sorted({*self._live, *self.vanished})

    def among(self, offsets: NDArray[np.uint64], end: int) -> Iterator[Gap]:
        """The gaps from 0 up to ``end``. ``offsets`` are those with a record, in order."""
        start = 0
        if len(offsets):
            yield from self._explained(0, int(offsets[0]))
            for at in np.flatnonzero(np.diff(offsets) > 1).tolist():
                yield from self._explained(int(offsets[at]) + 1, int(offsets[at + 1]))
            start = int(offsets[-1]) + 1
        yield from self._explained(start, end)

    def _explained(self, start: int, stop: int) -> Iterator[Gap]:
        while start < stop:
            after = bisect_right(self.bases, start)
            border = min([stop, *self.bases[after : after + 1]])
            reason: Reason = "expired" if self._expires else "missing"
            if after:
                reason = self._reason(self.bases[after - 1], start)
            yield Gap(start, border - 1, reason)
            start = border

    def _reason(self, base: int, offset: int) -> Reason:
        segment = self._live.get(base)
        if segment is None:
            return "missing"
        damaged = self._damaged[base]
        after = bisect_right(damaged, offset, key=lambda span: span[0])
        if after and offset < damaged[after - 1][1]:
            return "later_release" if damaged[after - 1][2] else "damaged"
        return "compacted" if segment.ref.gaps_allowed else "missing"
