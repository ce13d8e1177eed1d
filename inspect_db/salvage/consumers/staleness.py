"""Decide which logs may be older copies, once for ``salvage``, ``recover`` and ``verdict``.

An intact log can have lost records too. If a group has committed offset 100 in a log that ends
cleanly at 60, the log is probably *stale*: older than the other files. If one topic is stale,
somebody has probably restored it from a backup, so all its partitions are affected. If several are,
or the files were copied from a running broker, any log may be stale without a sign.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from cursus import layout
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.finding_limits import format_names
from cursus.replay.interfaces import Evidence
from cursus.replay.plan import Plan
from cursus.replay.suspects import collect_names, collect_suspects
from inspect_db.check import classification
from inspect_db.check.classification import FindingsByKind
from inspect_db.check.foreign_journal import list_doubted_topics
from inspect_db.salvage.backups import offset_limits
from inspect_db.salvage.backups.comparison import Comparison

#: Findings that suggest files of different ages, if a broker was running. A log may have been
#: copied before its checkpoint. And without the journal, an interrupted commit stays in only some
#: of its logs.
_JOURNAL_MISSING: Final = "journal_missing_with_markers"
_SIGNS_OF_A_LIVE_COPY: Final = frozenset({*classification.AHEAD_OF_LOG_CODES, _JOURNAL_MISSING})


class Staleness(NamedTuple):
    """What shows that the files of a directory have different ages, and which logs it concerns."""

    #: The topics in which any partition may have lost its end without a sign.
    topics: frozenset[str]
    #: Even a log of another topic may have. Then no loss has an upper bound.
    affects_any_log: bool
    #: The files may come from different points in time.
    has_mixed_ages: bool
    #: A sentence about an intact log that shows this, although no finding does.
    short_log_sign: str | None
    #: A sentence for each case in which a backup proves that a group skips records.
    skips: Sequence[str]
    #: No file contradicts another. Only the lost journal could have shown that none is too old.
    only_lacks_journal: bool

    def explain_doubt(self, topic: str) -> str | None:
        """Say why the logs of a topic may lack records although they look whole, if they may."""
        if self.affects_any_log:
            cause = "the files may come from different points in time"
            if self.only_lacks_journal:
                cause = "the journal is gone and the broker was not stopped cleanly"
            return f"{cause}, so any log may lack its last records"
        if topic in self.topics:
            name = format_names([topic])
            return f"the files of {name} may be an older copy, without the last records"
        return None


def find_staleness(
    evidence: Evidence,
    plan: Plan,
    comparisons: Sequence[Comparison],
    short_logs: Mapping[PartitionKey, str],
) -> Staleness:
    """Weigh the findings, the backups and the result of ``short_logs.find_short_logs``."""
    by_kind = classification.classify_findings(plan)
    is_current, was_running = plan.release.age == "current", classification.was_running(plan)
    # Groups skip records if offsets were given to new records, or if their deletion is lost.
    reused_offsets = offset_limits.find_reused_offsets(plan, comparisons)
    revived_groups = offset_limits.find_revived_groups(plan, comparisons)
    skips = [*reused_offsets.values(), *revived_groups.values()]
    short_log_sign = None
    if short_logs and is_current and was_running:  # otherwise a truncation could be the cause
        (topic, partition), sign = next(iter(short_logs.items()))
        short_log_sign = f"{topic}/{partition} {sign}"
    codes = {item.code for item in plan.findings}
    has_mixed_ages = bool(
        (is_current and "different_times" in by_kind)
        or (was_running and codes & _SIGNS_OF_A_LIVE_COPY)
        or short_log_sign
        or skips
    )
    stale = classification.find_stale_topics(by_kind, plan)
    stale.update(topic for topic, _ in (*short_logs, *reused_offsets))
    # An old journal would not mention the records that a log has lost.
    is_journal_stale = "transactional_id_epoch_behind_log" in codes
    affects_any_log = bool(has_mixed_ages or short_logs) and (
        is_journal_stale or was_running or _count_stale_topics(stale, by_kind, plan) > 1
    )
    topics = stale.union(
        _find_topics_with_old_layout(evidence, plan), list_doubted_topics(plan.findings)
    )
    topics.difference_update(plan.topics.undeclared)
    only_lacks_journal = (
        was_running
        and codes & _SIGNS_OF_A_LIVE_COPY == {_JOURNAL_MISSING}
        and not ("different_times" in by_kind or short_logs or skips)
    )
    return Staleness(
        frozenset(topics),
        affects_any_log,
        has_mixed_ages,
        short_log_sign,
        skips,
        only_lacks_journal,
    )


def _count_stale_topics(stale: set[str], by_kind: FindingsByKind, plan: Plan) -> int:
    """If there are several, the cause was not the restore of a single one."""
    # ``__consumer_offsets`` can be a second stale topic. But if it is from before a truncation,
    # that alone makes the truncated topic look too short, so the two count as one.
    truncated = {name for name, it in plan.manifest.by_name.items() if it.lifecycle_epoch > 1}
    suspects = collect_names(collect_suspects(by_kind.get("different_times", ()), plan))
    if stale - truncated and layout.INTERNAL_TOPIC in suspects:
        return len(stale | {layout.INTERNAL_TOPIC})
    return len(stale)


def _find_topics_with_old_layout(evidence: Evidence, plan: Plan) -> Iterator[str]:
    """Yield the topics that lack their last partitions, or the marker of their last truncation."""
    declared = plan.manifest.by_name
    faults = classification.select_data_faults(plan)
    findings = (it for it in faults if it.code == "declared_topic_partition_missing")
    for topic in collect_names(collect_suspects(findings, plan)) & declared.keys():
        present = {it.partition for it in evidence.children(topic)} - {None}
        if 0 < len(present) < declared[topic].partitions and present == set(range(len(present))):
            yield topic
    topics = plan.topics.topics.values()
    yield from (it.name for it in topics if it.directory and it.state == "reset_pending")
