"""Find the compacted logs that have lost only their marker, and a copy that has it.

A marker permits the gaps in its log, so it must not be made up. It comes back only if the log's
checksum file states a compaction to this size, and a copy has the marker beside the very same log.
"""

from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from cursus import layout
from cursus.evidence.patched_view import Patch, PatchedLog
from cursus.evidence.repair.lost_records import ScannedLogs
from cursus.evidence.repair.originals import RecordRange, RepairedLog
from cursus.formats.segment import compaction_marker
from cursus.replay.changed_records import open_checksums
from cursus.replay.interfaces import Entry, Evidence

_CHUNK_BYTES: Final = 1 << 20


class MarkerSearch:
    """Looks for the marker of one log. ``found`` is the result, once a copy has it."""

    def __init__(self, evidence: Evidence, log: Entry, offsets: RecordRange) -> None:
        self._evidence, self._log, self._offsets = evidence, log, offsets
        self.found: RepairedLog | None = None

    @property
    def is_finished(self) -> bool:
        """Has a copy the marker?"""
        return self.found is not None

    def search(self, copy: Evidence) -> None:
        """Take the marker if this copy has it. Without any, a rebuild still loses no record."""
        log = self._log
        marker, theirs = copy.get(layout.compaction_marker(log.path, log.size)), copy.get(log.path)
        if marker is None or theirs is None or theirs.size != log.size:
            return
        try:
            content = copy.read(marker.path, compaction_marker.SIZE)
            if not (compaction_marker.is_valid(content) and self._has_equal_log(copy)):
                return
        except OSError:
            return
        file = PatchedLog(replace(marker, mode=log.mode), [Patch(0, len(content), content)])
        ranges = [self._offsets._replace(copy=copy)]
        self.found = RepairedLog(
            PatchedLog(log, ()), ranges, was_short=False, had_file=False, marker=file
        )

    def _has_equal_log(self, copy: Evidence) -> bool:
        with self._evidence.open(self._log.path) as ours, copy.open(self._log.path) as theirs:
            return all(
                ours.pread(_CHUNK_BYTES, position) == theirs.pread(_CHUNK_BYTES, position)
                for position in range(0, self._log.size, _CHUNK_BYTES)
            )


def list_marker_searches(evidence: Evidence, scanned: ScannedLogs) -> Iterator[MarkerSearch]:
    """Yield a search for each closed log that its checksums call compacted, but no marker does."""
    for ref in (it.segment for it in scanned.scans):
        if ref.gaps_allowed or ref.following is None or (log := evidence.get(ref.path)) is None:
            continue
        with open_checksums(evidence, ref) as file:
            if file is None or file.packed_log_bytes != log.size:
                continue
            records = sum(map(len, file.iter_offsets(ref.base, ref.following)))
        offsets = RecordRange((ref.topic, ref.partition), ref.base, ref.following - 1, records)
        yield MarkerSearch(evidence, log, offsets)
