"""Find the restored records that a group may have missed, and warn of them.

A group's offset can be past records that a recovery takes from a backup or from the journal. If the
group passed them after the damage, it skipped them or got a damaged version. Two things show how
far it had read before: its offset in a backup, and a commit inside a gap, which a consumer jumps
over. No file decides the rest, so the verdict and ``recover`` leave that to the operator.

The same goes for segments that were renamed or compressed, because a broker starts without them.

``list_filled`` returns the ranges of a partition's offsets that come from backups or the journal.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import groupby
from operator import attrgetter

from cursus.console.display import safe_text
from cursus.console.name_lists import join_first
from cursus.console.terminal import format_range
from cursus.formats.recovery import positions
from cursus.formats.recovery.salvage_report import (
    FILE_NAME,
    FilledRange,
    PassedRange,
    Report,
    SavedGroup,
)
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.checks.consumer_state import is_same_life
from cursus.replay.finding_limits import format_names
from cursus.replay.plan import Plan
from inspect_db.check.renames import Rename
from inspect_db.salvage.backups.comparison import Comparison

_ListFilled = Callable[[PartitionKey], Iterable[FilledRange]]


class EarlierReads:
    """Finds how far the groups of a directory had certainly read before the damage."""

    def __init__(self, plan: Plan, comparisons: Sequence[Comparison]) -> None:
        self._plan, self._comparisons = plan, comparisons
        self._without_gaps: dict[tuple[str, PartitionKey], bool] = {}
        self._last_commits: dict[tuple[str, PartitionKey, int], int] = {}

    def find_first_unread(self, group: str, key: PartitionKey, part: FilledRange) -> int:
        """Return the first offset of ``part`` that the group may not have read, or a later one."""
        gap_end = self.find_gap_end(key, part)
        witnesses = (
            item
            for item in self._comparisons
            if item.backup.name == part.origin or (gap_end and self._is_whole(item, key, part))
        )
        offsets = [self._get_offset_in_backup(item, group, key) for item in witnesses]
        if gap_end:
            gap = group, key, gap_end
            if gap not in self._last_commits:  # a compacted log has many parts in one gap
                self._last_commits[gap] = max(self._list_commits_below(*gap), default=0)
            offsets.append(self._last_commits[gap])
        return max([part.first, self._find_start(group, key), *offsets])

    def find_gap_end(self, key: PartitionKey, part: FilledRange) -> int | None:
        """Return the base of the segment after ``part``, if the part lies between segments."""
        partition = self._plan.partitions.get(key)
        for scan in partition.log.segments if partition else ():
            if scan.segment.base > part.last:
                return scan.segment.base
            if scan.end != "clean" or scan.expected_next > part.first:
                break
        return None

    def _is_whole(self, comparison: Comparison, key: PartitionKey, part: FilledRange) -> bool:
        """Has this backup the same log from before the loss of ``part``?"""
        backup = comparison.backup
        partition = backup.plan.partitions.get(key)
        if partition is None or partition.log.log_start > part.first:
            return False
        if (backup.name, key) not in self._without_gaps:
            gaps = backup.read_log(key).gaps
            self._without_gaps[backup.name, key] = not any(gap.is_loss for gap in gaps)
        return self._without_gaps[backup.name, key] and comparison.find_relation(key[0]) == "same"

    def _find_start(self, group: str, key: PartitionKey) -> int:
        """A group has not missed the records before the offset at which it was meant to start."""
        consumers = self._plan.consumers
        return consumers.lives.find_start(group, consumers.epochs.get(group, 0), *key)

    def _get_offset_in_backup(self, comparison: Comparison, group: str, key: PartitionKey) -> int:
        ours, theirs = self._plan.consumers, comparison.backup.plan.consumers
        is_other_life = group in ours.groups and not is_same_life(ours, theirs, group)
        if group not in theirs.groups or is_other_life:
            return 0
        return theirs.groups[group].offsets.get(key[0], {}).get(key[1], 0)

    def _list_commits_below(self, group: str, key: PartitionKey, stop: int) -> Iterator[int]:
        """Yield offsets that the group has committed in its life, among them the highest one."""
        consumers, (topic, number) = self._plan.consumers, key
        if group not in consumers.groups:
            return
        epochs = consumers.lives.list_epochs_of_life(group, consumers.groups[group].epoch)
        histories = (consumers.snapshots.histories.get((group, topic, it), ()) for it in epochs)
        for run in (stored.run for history in histories for stored in history if stored.replayed):
            if number in run.partitions:
                index = run.partitions.index(number)
                if run.last[index] < stop:
                    yield run.last[index]
                elif run.first[index] < stop:
                    offsets = (item.first[index] for item in run.split_into_snapshots())
                    yield max(offset for offset in offsets if offset < stop)


def find_passed_records(
    groups: Iterable[SavedGroup], list_filled: _ListFilled, reads: EarlierReads | None
) -> tuple[PassedRange, ...]:
    """Return the restored offsets that each group may have passed after the damage."""

    def list_ranges(group: SavedGroup) -> Iterator[PassedRange]:
        for key, offset in sorted(group.offsets_by_partition().items()):
            make_range = partial(PassedRange, group.group, *key)
            for part in list_filled(key):
                if part.records and part.first < offset:
                    first = reads.find_first_unread(group.group, key, part) if reads else part.first
                    if first <= (last := min(offset - 1, part.last)):
                        yield make_range(first, last)

    return tuple(item for group in groups for item in list_ranges(group))


def find_passed_in_renamed(
    groups: Iterable[SavedGroup], renames: Iterable[Rename], plan: Plan, on_disk: EarlierReads
) -> tuple[PassedRange, ...]:
    """Return the offsets that each group may have jumped over while their segments were renamed.

    ``plan`` is the startup check with the ``renames`` reverted. ``on_disk`` knows the logs as a
    broker has seen them, in which a consumer can only have jumped to a later segment.
    """
    # A broker went on serving the files that it has rescued.
    paths = {item.original for item in renames if not item.is_rescued}

    def list_renamed(key: PartitionKey) -> Iterator[FilledRange]:
        scans = plan.partitions[key].log.segments if key in plan.partitions else ()
        for is_renamed, (*run,) in groupby(scans, lambda it: it.segment.path in paths):
            if is_renamed:
                records = sum(scan.record_count for scan in run)
                part = FilledRange(run[0].segment.base, run[-1].expected_next - 1, records, "")
                if on_disk.find_gap_end(key, part):
                    yield part

    return find_passed_records(groups, list_renamed, on_disk) if paths else ()


def warn_of_passed_records(passed: Sequence[PassedRange], *, are_committed: bool = False) -> str:
    """Return the warning, or ``""`` if no group has passed such a record.

    ``are_committed`` means that the recovery commits the offsets, so that no file can lower them.
    """
    if not passed:
        return ""
    first, file = "", "the file"
    if are_committed:
        first = "recover with --no-commit-offsets before you install anything, and "
        file = positions.FILE_NAME
    get_group = attrgetter("group")
    places = {
        name: f" ({join_first([_describe_range(item) for item in ranges])})"
        for name, ranges in groupby(sorted(passed, key=get_group), get_group)
    }
    return (
        "Groups have already passed records that the recovery restores: "
        f"{safe_text(format_names(list(places), places))}. "
        "If a group read there after the damage, it missed them or got a damaged version. "
        "The application can process missed records from the files of the salvage, which have "
        f"these offsets, and whose {FILE_NAME} lists them all under `passed_records`. "
        "First check which of them its own data lacks, because a group that had read them in "
        "time would process them twice. "
        "Only if a group can safely repeat all its work in a partition, you can instead "
        f"{first}set its `offset` in {file} to 0."
    )


def _describe_range(item: PassedRange) -> str:
    offsets = format_range("offset", item.first, item.last)
    return f"{offsets} of {format_names([f'{item.topic}/{item.partition}'])}"


def read_passed_records(report: Report) -> tuple[PassedRange, ...]:
    """Like :func:`find_passed_records`, for a salvage that is already written."""
    if report.passed_records is not None:
        return report.passed_records
    filled = {(item.topic, item.partition): item.filled for item in report.partitions}
    # The groups that continue from an earlier commit, because their exact offsets are lost.
    dated = report.fallback_positions.groups if report.fallback_positions else ()
    return find_passed_records((*report.groups, *dated), lambda it: filled.get(it, ()), None)
