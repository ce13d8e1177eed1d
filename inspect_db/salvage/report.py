"""Build ``salvage.json`` from the saved partitions, and from what the whole directory shows."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from msgspec import structs

from cursus import layout
from cursus.console.shell import quote_option
from cursus.formats.metadata.later_manifest import without_later_settings
from cursus.formats.recovery.incomplete_transactions import IncompleteTransaction
from cursus.formats.recovery.salvage_report import (
    LastCommit,
    Report,
    Salvaged,
    SavedGroup,
    SavedTopic,
)
from cursus.formats.topic_pattern import is_subscribed_to
from cursus.replay.finding_limits import format_names
from inspect_db.check.scrub_result import describe_choice
from inspect_db.salvage.backups.leftovers import Leftover
from inspect_db.salvage.backups.passed_records import find_passed_records
from inspect_db.salvage.backups.superseded import describe_superseded
from inspect_db.salvage.consumers.staleness import Staleness
from inspect_db.salvage.directory import NO_MANIFEST, NOT_SERVED, DirectorySalvage, LossPlace
from inspect_db.salvage.leftover_search import list_leftovers
from inspect_db.salvage.metadata import definitions, later_release
from inspect_db.salvage.reading.log_end import has_lost_end, warn_of_unproven_gaps

#: Maximum number of leftovers of backups that each partition lists as problems.
_MAX_LEFTOVERS: Final = 5
#: The gaps that leave a salvage complete, although nothing shows that they were wanted.
_GAP_NOTES: Final = {
    "unknown": "no broker has recorded why the first offsets of {} are gone, so they do not count "
    "as lost, and no backup fills them",
    "accepted_loss": "early records of {} are lost, and an operator has accepted that",
}


class _SavedGroups(NamedTuple):
    """The groups of a report. With a ``doubt``, only the ``exact`` ones have their offsets."""

    groups: tuple[SavedGroup, ...]
    exact: tuple[str, ...]
    doubt: str | None
    notes: tuple[str, ...]

    @property
    def lack_offsets(self) -> bool:
        """Is there, or may there be, a group without exact offsets?"""
        return bool(self.doubt) and (not self.exact or len(self.exact) < len(self.groups))


def build_report(directory: DirectorySalvage, partitions: Sequence[Salvaged]) -> Report:
    """The report about the saved partitions."""
    plan = directory.plan
    topics = sorted({item.topic for item in partitions})
    commits = [it for it in _list_last_commits(directory) if directory.is_selected(it.topic)]
    notes = _list_notes(directory, partitions, commits)
    only_in_backups = list_leftovers(directory, after_filling=True, read_logs=False)
    notes += [str(item) for item in only_in_backups if item.was_removed_on_purpose]
    partitions = _add_leftover_problems(partitions, only_in_backups)
    partitions = [_add_staleness(item, directory.staleness) for item in partitions]
    commit_differences = tuple(
        it for it in directory.scrub.differences if it.topic == layout.INTERNAL_TOPIC
    )
    notes += [
        f"{layout.INTERNAL_TOPIC}: {describe_choice(item, None)}" for item in commit_differences
    ]
    groups = _select_groups(directory)
    notes += groups.notes
    if commits and groups.lack_offsets:
        notes.append("salvage.json has the last readable commits of the groups, for reference")
    if directory.superseded_backups:
        notes.append(describe_superseded(directory.superseded_backups))
    backup_plans = [item.backup.plan for item in directory.backup_comparisons]
    whole = (item for item in partitions if not item.shows_loss(directory.harmless_problems))
    caveats = tuple(warn_of_unproven_gaps(plan, whole, backup_plans))
    filled_ranges = {(item.topic, item.partition): item.filled for item in partitions}
    caveats += tuple(directory.warn_of_recreated_topics(filled_ranges.__getitem__))
    mismatch = directory.mismatch
    if any(it.ref.internal or directory.is_selected(it.ref.topic) for it in mismatch.segments):
        caveats = (*mismatch.list_caveats(), *caveats)
    caveats += tuple(_warn_of_unconfirmed_topics(partitions, only_in_backups))
    notes += caveats
    fallback = directory.consumers.fallback_offsets.safe
    return Report(
        complete=all(item.complete for item in partitions),
        only_topic=",".join(directory.only_topics) or None,
        later_release=plan.release.formats if plan.release.age == "later" else (),
        later_omissions=tuple(later_release.list_left_out(plan, directory.settings_of_topics)),
        notes=tuple(notes),
        topics=tuple(_describe_topic(directory, name) for name in topics),
        offsets_replayed=not groups.doubt,
        groups=groups.groups,
        partitions=tuple(partitions),
        older_release=plan.release.date or None,
        never_stored=plan.release.never_stored,
        old_format_limits=directory.unknowable_facts,
        last_commits=tuple(commits),
        exact_groups=groups.exact if groups.doubt else (),
        groups_missing=directory.consumers.positions.missing_groups_reason,
        fallback_positions=fallback,
        unproven_positions=directory.consumers.fallback_offsets.unproven,
        topics_committed_past_end=directory.consumers.topics_committed_past_end,
        group_differences=commit_differences,
        backup_settings_notes=tuple(directory.warn_of_backup_settings()),
        caveats=caveats,
        group_notes=groups.notes,
        manifest_notes=(NO_MANIFEST,) if NO_MANIFEST in directory.harmless_problems else (),
        incomplete_transactions=_list_incomplete_transactions(directory, partitions),
        passed_records=find_passed_records(
            (*groups.groups, *(fallback.groups if fallback else ())),
            lambda key: filled_ranges.get(key, ()),
            directory.earlier_reads,
        ),
    )


def _warn_of_unconfirmed_topics(
    partitions: Sequence[Salvaged], leftovers: Sequence[Leftover]
) -> Iterator[str]:
    """Name the lost records that the result would have if the operator confirmed their topic."""
    with_loss = {item.topic for item in partitions if item.lost and item.fill_refusals}
    if topics := sorted({it.topic for it in leftovers if it.needs_confirmation} & with_loss):
        yield (
            f"a backup has lost records of {format_names(topics)} that this result lacks. Unless "
            "such a topic was deleted and created again, do not use this result, but repeat the "
            "command with --same-topic for each of them"
        )


def _list_last_commits(directory: DirectorySalvage) -> list[LastCommit]:
    """The startup check has replayed changed commits too, unlike the rebuilding of the groups."""
    if not any(
        it.log.internal and it.log.changed_offsets for it in directory.plan.partitions.values()
    ):
        return definitions.list_last_commits(directory.plan)
    return [
        LastCommit(item.group.group, *key, offset, versioned=True)
        for item in directory.consumers.own_positions.last_epochs
        for key, offset in sorted(item.group.offsets_by_partition().items())
    ]


def _select_groups(directory: DirectorySalvage) -> _SavedGroups:
    """Say which groups have exact offsets, and whether whole groups may be missing."""
    replay_doubt = (
        definitions.find_doubt_about_offsets(directory.plan)
        or directory.consumers.doubt_about_commits
    )
    groups = tuple(
        item
        for item in directory.consumers.positions.groups
        if not directory.only_topics
        or any(is_subscribed_to(item.topic, topic) for topic in directory.only_topics)
    )
    doubts = (item.inexact_reason for item in groups if item.inexact_reason)
    doubt = replay_doubt or next(doubts, None)
    exact = tuple(item.group for item in groups if not item.inexact_reason)
    notes = []
    if replay_doubt and not exact:
        notes.append(
            f"committed offsets are not saved for a restore, and groups may be missing: {doubt}"
        )
    elif directory.consumers.positions.missing_groups_reason:
        notes.append(
            f"groups may be missing: {directory.consumers.positions.missing_groups_reason}"
        )
    return _SavedGroups(groups, exact, doubt, tuple(notes))


def _list_incomplete_transactions(
    directory: DirectorySalvage, partitions: Sequence[Salvaged]
) -> tuple[IncompleteTransaction, ...]:
    losses = {
        (item.topic, item.partition): _locate_loss(directory, item)
        for item in partitions
        if item.shows_loss(directory.harmless_problems)
    }
    return directory.list_incomplete_transactions(losses) if losses else ()


def _locate_loss(directory: DirectorySalvage, item: Salvaged) -> LossPlace:
    """Say where a partition with a sign of a loss lacks records."""
    # As in the verdict, a restored end is proven only if its partition has no such sign.
    if item.filled and has_lost_end(directory.read_log((item.topic, item.partition))):
        return "end"
    has_place = item.lost or item.unread_bytes or item.doubtful or item.possibly_committed
    return "offsets" if has_place else "unknown"


def _describe_topic(directory: DirectorySalvage, name: str) -> SavedTopic:
    definition = directory.settings_of_topics.get(name)
    if definition is None or directory.plan.release.age != "later":
        return SavedTopic(name, definition)
    later_settings = later_release.find_later_settings(directory.plan, definition)
    return SavedTopic(name, without_later_settings(definition), later_settings)


def _list_notes(
    directory: DirectorySalvage, partitions: Sequence[Salvaged], commits: Sequence[LastCommit]
) -> list[str]:
    """What a reader must know about the topics, although it is no loss."""
    plan = directory.plan
    topics = sorted({item.topic for item in partitions})
    notes = [
        f"{name}: {NOT_SERVED[storage.state]}"
        for name in topics
        if (storage := plan.topics.topics.get(name)) and storage.state in NOT_SERVED
    ]
    for orphan in directory.redundant_folders:
        note = f"{orphan.folder} is a copy of {orphan.topic}, so it is not saved as a topic"
        more = f". {orphan.reason} To save it, use `{quote_option('--topic', orphan.folder)}`"
        notes.append(note + more if orphan.has_unshared_data else note)
    for reason, text in _GAP_NOTES.items():
        names = {item.topic for item in partitions for gap in item.gaps if gap.reason == reason}
        if names:
            notes.append(text.format(format_names(sorted(names))))
    if plan.release.age != "older":
        notes += [item.message for item in plan.findings if item.code == "group_topic_missing"]
    elif absent := sorted({item.topic for item in commits}.difference(topics)):
        notes.append(
            f"groups have committed offsets for {format_names(absent)}, but no log is left. "
            "Somebody has deleted these topics, or their directories are lost"
        )
    notes += later_release.describe_reservations(plan)
    notes += directory.warn_of_backup_settings()
    return notes


def _add_staleness(item: Salvaged, staleness: Staleness) -> Salvaged:
    doubt = staleness.explain_doubt(item.topic)
    return structs.replace(item, problems=(*item.problems, doubt)) if doubt else item


def _add_leftover_problems(
    partitions: Sequence[Salvaged], only_in_backups: Iterable[Leftover]
) -> list[Salvaged]:
    """No partition is known to be whole if the directory is not the latest state."""
    losses = [str(item) for item in only_in_backups if not item.was_removed_on_purpose]
    return [
        structs.replace(item, problems=(*item.problems, *losses[:_MAX_LEFTOVERS]))
        for item in partitions
    ]
