"""Find intact logs that end too early, when ``__consumer_offsets`` is damaged too.

A log that was replaced with an older copy looks healthy. The broker's startup check, whose result
is ``plan``, notices it only by a committed offset beyond its end. If damage hides that commit,
three other signs remain:

* an offset that the transaction journal has committed for a group;
* a commit after the damage, which no broker reads, but the ``salvage`` reader does;
* records of a finished transaction that the journal has and the log lacks.
"""

from collections.abc import Iterator, Mapping
from itertools import chain

from cursus import layout
from cursus.console.terminal import format_quantity
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.plan import Plan
from cursus.replay.suspects import StoragePart, collect_names, collect_suspects, have_common_part
from inspect_db.check import classification
from inspect_db.check.foreign_journal import find_disowned_journal
from inspect_db.salvage.consumers.groups import GroupSalvage
from inspect_db.salvage.metadata.commit_counts import count_committed_records, count_unwritten
from inspect_db.salvage.metadata.transactions import Journal

#: Yields each short log, with the text that says what shows it.
_Signs = Iterator[tuple[PartitionKey, str]]


def find_short_logs(
    plan: Plan, journal: Journal, consumers: GroupSalvage
) -> dict[PartitionKey, str]:
    """Map each short log to a text such as ``ends at offset 60, but group …``.

    Logs that the startup check already suspects are left out.
    """
    # The topics, partitions and files that may be damaged, incomplete or too old.
    faulty = collect_suspects(classification.select_data_faults(plan), plan)
    if layout.INTERNAL_TOPIC not in collect_names(faulty):
        return {}
    signs = _compare_with_journal_offsets(plan)
    if classification.was_running(plan):
        # Otherwise a lost deletion of the group is the simpler explanation of its offset.
        signs = chain(
            _compare_with_groups(plan, consumers),
            _compare_with_journal_records(plan, journal),
            signs,
        )
    elif find_disowned_journal(plan.findings):
        # An older copy of a topic explains both the offset and a journal that fits no log.
        signs = chain(_compare_with_groups(plan, consumers), signs)
    return {key: text for key, text in signs if not have_common_part([StoragePart(*key)], faulty)}


def _compare_with_journal_offsets(plan: Plan) -> _Signs:
    for name, commits in plan.journal.commits.items():
        if commits.are_valid_for(name, plan.consumers):
            yield from _compare_offsets(plan, name, commits.offsets)


def _compare_with_groups(plan: Plan, consumers: GroupSalvage) -> _Signs:
    """Compare the logs with the offsets that are readable after the damage."""
    for group in (group_epoch.group for group_epoch in consumers.positions.last_epochs):
        yield from _compare_offsets(plan, group.group, group.offsets_by_partition())


def _compare_offsets(plan: Plan, group: str, offsets: Mapping[PartitionKey, int]) -> _Signs:
    for key, end in plan.log_ends_before(offsets).items():
        text = f'ends at offset {end}, but group "{group}" has committed {offsets[key]}'
        yield key, f"{text}. A truncation or deletion of the topic would look the same"


def _compare_with_journal_records(plan: Plan, journal: Journal) -> _Signs:
    """Yield the logs that lack records of any finished transaction in the journal."""
    commits = count_committed_records(journal)
    for key, partition in plan.partitions.items():
        if key in commits and (count := count_unwritten(partition, commits)):
            yield key, f"lacks {format_quantity(count, 'record')} of finished commits"
