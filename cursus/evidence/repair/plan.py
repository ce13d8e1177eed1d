"""Decide whether copies can repair a directory, by a startup check of what it would be."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from cursus.catalogue.findings import Finding
from cursus.console.name_lists import join_first
from cursus.evidence import parallel_scan
from cursus.evidence.fs.bad_blocks import FAILING_DISK
from cursus.evidence.patched_view import PatchedView
from cursus.evidence.repair.events import empty_outdated_indexes, report_reused_versions
from cursus.evidence.repair.lost_markers import MarkerSearch, list_marker_searches
from cursus.evidence.repair.lost_records import (
    ScannedLogs,
    find_lost_records,
    has_resized_records,
    list_suspects,
)
from cursus.evidence.repair.originals import OriginalsSearch, RecordRange, RepairedLog
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.checks.repeated_records import find_resent_records, report_repeats
from cursus.replay.clean_stop import may_checkpoints_lag
from cursus.replay.interfaces import Evidence, SegmentScan
from cursus.replay.losses import select_damage
from cursus.replay.offset_gaps import separate_gaps
from cursus.replay.plan import Plan
from cursus.replay.startup_config import StartupConfig
from cursus.replay.unmatched_segments import select_unmatched_segments

#: A repair on a disk with bad blocks only buys time.
AFTER_BAD_BLOCKS: Final = (
    f"{FAILING_DISK}. After the repair, back up to another disk, and move the broker to a new one. "
    "If more errors appear, first copy the disk with `ddrescue`."
)


@dataclass(frozen=True, slots=True)
class Originals:
    """The ``logs`` for which the copies have all lost records, and what the other ones lack."""

    logs: Sequence[RepairedLog] = ()
    #: The lost records that no copy has.
    without_copy: Sequence[RecordRange] = ()
    #: All lost records of those logs, because none is repaired in part.
    left_lost: Sequence[RecordRange] = ()
    #: The paths of logs whose checksums may belong to other logs. Nothing is repaired then.
    unmatched: Sequence[str] = ()
    #: The full paths in copies that may have some of ``left_lost``, but cannot be read. Nobody
    #: should give these records up before that is cured, and they are not in ``without_copy``.
    unreadable: Sequence[str] = ()
    searched: Sequence[Evidence] = ()

    def list_copies(self) -> list[Evidence]:
        """Return the copies that supply a record, in the order of the search."""
        suppliers = {it.copy for log in self.logs for it in log.ranges}
        return [it for it in dict.fromkeys(self.searched) if it in suppliers]


def find_originals(
    evidence: Evidence, scanned: ScannedLogs, copies: Iterable[Evidence]
) -> Originals:
    """Search the ``copies`` in their order. No more are requested once all is found."""
    if unmatched := select_unmatched_segments(evidence, *scanned):
        return Originals(unmatched=[it.ref.path for it in unmatched])
    losses = (find_lost_records(evidence, it) for it in list_suspects(evidence, scanned))
    searches = [OriginalsSearch(evidence, it) for it in losses if it]
    markers = list(list_marker_searches(evidence, scanned))
    pending: list[OriginalsSearch | MarkerSearch] = [*searches, *markers]
    remaining_copies, searched = iter(copies), []
    while pending and (copy := next(remaining_copies, None)):
        searched.append(copy)
        for unfinished in pending:
            unfinished.search(copy)
        pending = [it for it in pending if not it.is_finished]
    logs = [it.found for it in markers if it.found]
    unreadable: list[str] = []
    without_copy: list[RecordRange] = []
    left_lost: list[RecordRange] = []
    for search in searches:
        search.ignore_writes_in_progress()
        if (log := search.build_log()) is None:
            if search.unreadable and not search.is_finished:
                unreadable += search.unreadable
            else:
                without_copy += search.list_missing()
            left_lost += search.list_lost()
        elif has_resized_records(evidence, search.suspect):
            return Originals(unmatched=[log.entry.path])
        else:
            logs.append(log)
    unreadable = list(dict.fromkeys(unreadable))
    return Originals(logs, without_copy, left_lost, unreadable=unreadable, searched=searched)


class Repair(NamedTuple):
    """The directory with the repaired logs (``view``), and its startup check (``plan``).

    Nothing may change unless ``damage`` is empty: it has what the check finds besides the ``gaps``
    and the signs of a crash. A gap is no obstacle, because the operator may have accepted it.
    """

    originals: Originals
    view: Evidence
    plan: Plan
    damage: Sequence[Finding]
    gaps: Sequence[RecordRange]
    #: The aggregate indexes that lack the events that come back. A broker rebuilds them.
    outdated_indexes: Sequence[str] = ()

    @property
    def is_possible(self) -> bool:
        """Is there something to repair, and does that cure all damage?"""
        return bool(self.originals.logs) and not self.damage

    def list_unproven_ends(self) -> list[PartitionKey]:
        """Checksums are not synced, so only a clean stop shows that they list all of a lost end."""
        logs = (it for it in self.originals.logs if it.was_short)
        keys = [it.key for it in logs if self.get_scan(it).segment.active]
        return keys if keys and may_checkpoints_lag(self.plan) else []

    def warn_of_unproven_ends(self) -> Iterator[str]:
        """Yield the warning, if there is a reason for one."""
        if names := [f"{topic}/{partition}" for topic, partition in self.list_unproven_ends()]:
            yield (
                f"The broker was not stopped cleanly, so the last records of {join_first(names)} "
                "may be lost without a trace. Ask the producers what they sent last."
            )

    def get_scan(self, log: RepairedLog) -> SegmentScan:
        """Return what the startup check has found in a repaired log."""
        scans = self.plan.partitions[log.key].log.segments
        return next(it for it in scans if it.segment.path == log.entry.path)


def check_repair(
    evidence: Evidence, originals: Originals, config: StartupConfig | None, as_of: int
) -> Repair:
    """Run the startup check on the directory as it would be with the repaired logs."""
    files = [it.marker or it.patched for it in originals.logs]
    view = PatchedView(evidence, files)
    plan = parallel_scan.plan(view, config, as_of)
    if indexes := list(empty_outdated_indexes(evidence, plan, originals.logs)):
        view = PatchedView(evidence, [*files, *indexes])
        plan = parallel_scan.plan(view, config, as_of)
    without_gaps, offset_gaps = separate_gaps(plan)
    damage = select_damage(without_gaps.findings)
    damage += (it for it in without_gaps.findings if it.effect == "unknown" and it.step)
    if not damage:
        damage += _report_resent_records(view, plan, originals.logs)
        damage += report_reused_versions(plan, originals.logs)
    gaps = [
        RecordRange((it.topic, it.partition), it.first_offset, it.last_offset, records=0)
        for it in offset_gaps
    ]
    gaps = _merge_ranges([*gaps, *originals.left_lost])
    return Repair(originals, view, plan, damage, gaps, [it.entry.path for it in indexes])


def _report_resent_records(
    view: Evidence, plan: Plan, logs: Sequence[RepairedLog]
) -> Iterator[Finding]:
    """A broker can have run on a short log, and taken a retry of its lost records for new ones."""
    for key in dict.fromkeys(it.key for it in logs if it.was_short):
        paths = (it.entry.path for it in logs if it.was_short and it.key == key)
        log = plan.partitions[key].log
        yield from report_repeats(log, find_resent_records(view, log, paths))


def _merge_ranges(ranges: Iterable[RecordRange]) -> list[RecordRange]:
    """The startup check sees no lost end without a witness, and no end of a compacted gap."""
    merged: list[RecordRange] = []
    for item in sorted(ranges, key=lambda it: (it.key, it.first)):
        if merged and merged[-1].key == item.key and item.first <= merged[-1].last + 1:
            merged[-1] = merged[-1]._replace(last=max(item.last, merged[-1].last))
        else:
            merged.append(item)
    return merged
