"""List what the old storage had or may have had, and the recovered directory does not.

A recovery can lose data at two stages. First the *salvage* finds the readable records, and its
``report`` says what it could not read or does not trust. Then the plan of the rebuild, or the
``restore_plan`` of a translation, leaves out what no broker would accept. This module turns both
into entries for the operator, the most serious first.

``cursus repair`` demands ``--accept-loss`` exactly if there is an entry.
"""

import os
from collections.abc import Collection, Iterator, Sequence
from itertools import pairwise
from typing import Final

from cursus import restore
from cursus.console.name_lists import join_with_and
from cursus.console.terminal import format_quantity, format_range
from cursus.formats.consumer_offsets.keys import DEFAULT_GROUP
from cursus.formats.recovery.positions import UNPROVEN_NAME, UNPROVEN_RISK
from cursus.formats.recovery.salvage_report import (
    HELD_BACK,
    Difference,
    Report,
    Salvaged,
    SavedGroup,
)
from cursus.formats.segment.loss_record import EXPLANATIONS, Loss, count_lost
from cursus.formats.topic_pattern import topic_matches
from cursus.replay.finding_limits import format_names
from inspect_db.check.scrub_result import describe_choice
from inspect_db.check.transaction_text import describe_incomplete
from inspect_db.recovery.rebuild.groups import GroupPlan
from inspect_db.recovery.rebuild.logs import LogPlan
from inspect_db.recovery.rebuild.store import Rebuild
from inspect_db.recovery.result import Missing, RecoveredTopic

_UNVERIFIED_GROUPS: Final = (
    "The list of consumer groups could not be verified. A group that is not in the report will "
    "read from the beginning"
)


def list_missing_after_rebuild(
    report: Report,
    rebuild: Rebuild,
    topics_without_settings: Sequence[str],
    topics_with_old_settings: Sequence[str],
    plain_logs: Collection[tuple[str, int]],
) -> Iterator[Missing]:
    """Yield one entry for each kind of loss. The ranges are those that get loss records.

    No file shows a transaction in the ``plain_logs``, so a doubt about them would tell nothing.
    """
    logs = list(rebuild.logs.values())
    yield from _list_lost_offsets(logs, rebuild.groups)
    yield from _list_lost_logs(report, "")
    yield from _list_held_back(logs)
    yield from _list_doubts(report, has_lost_records=any(it.losses for it in logs))
    yield from _list_differing_records(report, "")
    if count := len(rebuild.left_out):
        text = "Left out topics or groups that no broker accepts. The old directory keeps them"
        yield Missing("left_out", count, text, rebuild.left_out)
    incomplete = [
        it
        for it in report.incomplete_transactions
        if it.certainty != "unknown" or (it.topic, it.partition) not in plain_logs
    ]
    if sentences := list(describe_incomplete(incomplete, None)):
        first, *others = (text.removesuffix(".") for text in sentences)
        yield Missing("transactions", count=None, text=first, details=tuple(others))
    yield from _list_lost_settings(topics_without_settings)
    if count := len(topics_with_old_settings):
        text = (
            f"The settings of {format_quantity(count, 'topic')} come from an earlier state. Later "
            "changes are lost, such as a removed user or a longer retention"
        )
        yield Missing("old_settings", count, text, tuple(topics_with_old_settings))
    yield from _list_repeating_groups(rebuild.groups, logs)
    if report.groups_missing:  # a doubt about offsets, such as a torn journal, hides no group
        yield from _list_unverified_groups(report)


def _list_lost_offsets(logs: Sequence[LogPlan], groups: Sequence[GroupPlan]) -> Iterator[Missing]:
    """The records that are gone, and the ends of logs that may be."""
    losses = [(log, it) for log in logs for it in log.losses]
    if lost := [(log, it) for log, it in losses if it.reason not in {"held_back", "unknown_end"}]:
        count = sum(it.last + 1 - it.first for _, it in lost)
        text = f"The records at {format_quantity(count, 'offset')} are lost"
        if count == 1:
            text = "The record at 1 offset is lost"
        ranges = (f"{_name_range(log, it)}, because {EXPLANATIONS[it.reason]}" for log, it in lost)
        yield Missing("lost", count, text, (*ranges, *_list_unread(lost, groups)))
    if jumps := [(log, it) for log, it in losses if it.reason == "unknown_end"]:
        text = (
            f"The end of {format_quantity(len(jumps), 'partition')} is unknown, so records may be "
            "lost there. New records skip ahead, so that no offset is used twice"
        )
        ends = (
            f"{_name_log(log)}, from offset {it.first} on; the log continues at {it.last + 1}"
            for log, it in jumps
        )
        yield Missing("unknown_end", count=None, text=text, details=tuple(ends))


def _list_unread(
    lost: Sequence[tuple[LogPlan, Loss]], groups: Sequence[GroupPlan]
) -> Iterator[str]:
    """Name the lost ranges that each group had not committed. It may have read further."""
    for group in groups:
        unread = []
        for log, loss in lost:
            topic, partition = log.key
            first = max(loss.first, group.offsets.get(topic, {}).get(partition, 0))
            if first <= loss.last and topic_matches(group.topic, topic):
                unread.append(f"{_name_log(log)}, {format_range('offset', first, loss.last)}")
        if unread:
            more = f", and {format_quantity(len(unread) - 1, 'more range')}" if unread[1:] else ""
            yield f"{format_names([group.name])} may never have got {unread[0]}{more}"


def _list_held_back(logs: Sequence[LogPlan]) -> Iterator[Missing]:
    """The intact events that a broker cannot serve, because their aggregate skips a version."""
    if count := sum(count for log in logs for count, _ in log.held_back.values()):
        aggregates = (line for log in logs for line in _list_held_aggregates(log))
        ranges = (
            _name_range(log, it) for log in logs for it in log.losses if it.reason == "held_back"
        )
        text = (
            f"{format_quantity(count, 'event')} after a lost one "
            f"{'is' if count == 1 else 'are'} held back, and saved in {HELD_BACK}/"
        )
        yield Missing("held_back", count, text, (*aggregates, *ranges))


def _list_held_aggregates(log: LogPlan) -> Iterator[str]:
    """Name every version that needs a placeholder before the saved events can be sent."""
    saved: dict[bytes, set[int]] = {key: set() for key in log.held_back}
    for record in log.held_back_records:
        saved[record.key].add(record.aggregate_version)
    for key, (count, version) in log.held_back.items():
        present = pairwise([version - 1, *sorted(it for it in saved[key] if it > version)])
        gaps = [(a + 1, b - 1) for a, b in present if b > a + 1] or [(version, version)]
        names = join_with_and([format_range("version", *gap) for gap in gaps])
        verb = "is" if gaps == [(version, version)] else "are"
        yield (
            f"{_name_log(log)}: {format_quantity(count, 'event')} of "
            f"{format_names([os.fsdecode(key)])}, because {names} {verb} missing"
        )


def _list_repeating_groups(
    groups: Sequence[GroupPlan], logs: Sequence[LogPlan]
) -> Iterator[Missing]:
    """The groups that continue from an earlier commit, or from the beginning."""
    details = []
    for group in (it for it in groups if it.repeats):
        starts = [
            (log, group.offsets.get(log.key[0], {}).get(log.key[1], 0))
            for log in logs
            if topic_matches(group.topic, log.key[0])
        ]
        unread = sum(_count_records_from(log, offset) for log, offset in starts)
        origin = "an earlier commit" if any(offset for _, offset in starts) else "the beginning"
        if not unread:  # no lost commit can have taken it further
            continue
        details.append(
            f"{format_names([group.name])} continues from {origin}, and may get up to "
            f"{format_quantity(unread, 'record')} again, because {group.repeats}"
        )
    if count := len(details):
        text = f"The last commits of {format_quantity(count, 'group')} may be lost"
        yield Missing("positions", count, text, tuple(details))


def _count_records_from(log: LogPlan, offset: int) -> int:
    """Return an upper bound for the records from this offset on."""
    first = max(offset, log.start)
    return max(min(log.end - first - count_lost(log.losses, first, log.end), log.records), 0)


def list_missing_after_translation(
    report: Report,
    restore_plan: restore.Plan,
    topics: Sequence[RecoveredTopic],
    topics_without_settings: Sequence[str],
) -> Iterator[Missing]:
    """Yield one entry for each kind of loss.

    ``topics`` were counted in the new directory.
    """
    yield from _list_missing_records(report)
    yield from _list_differing_records(report, "old ")
    if restore_plan.left_out:
        yield _describe_left_out(report, restore_plan, topics)
    yield from _list_lost_settings(topics_without_settings)
    yield from _list_groups_without_offsets(report, restore_plan)
    yield from _list_unverified_groups(report)
    if report.later_release:
        text = "Keep the old directory, because the new one lacks what only upstream can store"
        yield Missing("later_release", count=None, text=text, details=report.later_omissions)
    if report.old_format_limits:  # what an old release never recorded, which is no sign of a loss
        text = "Check that the new directory has all topics and records that you expect"
        yield Missing("unknowable", count=None, text=text, details=report.old_format_limits)


def _list_lost_settings(topics: Sequence[str]) -> Iterator[Missing]:
    if count := len(topics):
        text = f"The settings of {format_quantity(count, 'topic')} could not be recovered"
        yield Missing("settings", count, text, tuple(topics))


def _list_missing_records(report: Report) -> Iterator[Missing]:
    """The records that the salvage lacks, may lack or distrusts."""
    partitions = report.partitions
    changed = [
        f"{_name_partition(it)}, old offset {offset}"
        for it in partitions
        for offset in sorted(it.changed_without_copy)
    ]
    if changed:
        text = (
            f"Left out {format_quantity(len(changed), 'corrupt record')}, because no copy matches "
            "the checksum (saved in doubtful/). Later records now have lower offsets"
        )
        yield Missing("changed", len(changed), text, tuple(changed))
    if gaps := [(item, gap) for item in partitions for gap in item.lost_apart_from_changed]:
        count = sum(gap.last - gap.first + 1 for _, gap in gaps)
        ranges = [
            f"{_name_partition(it)}, {format_range('old offset', gap.first, gap.last)}"
            for it, gap in gaps
        ]
        text = (
            f"The records at {format_quantity(count, 'offset')} "
            "could not be recovered. Later records now "
            "have lower offsets"
        )
        yield Missing("lost", count, text, tuple(ranges))
    yield from (gone := [*_list_lost_logs(report, "old ")])
    yield from _list_doubts(report, has_lost_records=bool(gaps or gone))


def _list_lost_logs(report: Report, offset_prefix: str) -> Iterator[Missing]:
    """The logs that are gone, although a group or an index shows that they had records."""
    if gone := [item for item in report.partitions if item.lost_log_end]:
        ends = (
            f"{_name_partition(it)} had reached {offset_prefix}offset {it.lost_log_end}"
            for it in gone
        )
        text = f"The records of {format_quantity(len(gone), 'lost partition')} are missing"
        yield Missing("lost_logs", len(gone), text, tuple(ends))


def _list_doubts(report: Report, *, has_lost_records: bool) -> Iterator[Missing]:
    """The signs of a loss whose size is unknown, and the records that are not trusted."""
    partitions = report.partitions
    all_signs = (text for it in partitions for text in it.list_loss_signs(report.harmless_problems))
    if signs := tuple(dict.fromkeys(all_signs)):
        text = f"{'More records' if has_lost_records else 'Records'} may be missing"
        if count := sum(item.possibly_committed for item in partitions):
            text += f", such as {count:,} whose transaction is undecided (saved in undecided/)"
        yield Missing("possibly_lost", count=None, text=text, details=signs)
    # Doubtful records may be corrupt, and conflicting ones share an offset with another record.
    uncertain = (it.doubtful + it.conflicting - len(it.changed_without_copy) for it in partitions)
    if (count := sum(uncertain)) > 0:
        files = (
            path for it in partitions for path in (it.doubtful_file, it.conflicting_file) if path
        )
        text = (
            f"Left out {format_quantity(count, 'record')} whose content or place is uncertain, "
            "which the salvage keeps"
        )
        yield Missing("doubtful", count, text, tuple(files))


def _list_differing_records(report: Report, offset_prefix: str) -> Iterator[Missing]:
    """The records that differ from a backup, and were not replaced with its version."""
    differing_files = {(it.topic, it.partition): it.differing_file for it in report.partitions}
    details = []
    for item in report.differences:
        if item.is_unresolved:
            file = differing_files.get((item.topic, item.partition))
            details.append(f"{_name_partition(item)}, {offset_prefix}{describe_choice(item, file)}")
    if count := len(details):
        text = (
            f"{format_quantity(count, 'record')} may be wrong, because a backup has another version"
        )
        yield Missing("differing", count, text, tuple(details))


def _describe_left_out(
    report: Report, restore_plan: restore.Plan, topics: Sequence[RecoveredTopic]
) -> Missing:
    """What the salvage has, and the new broker has not taken."""
    partitions = report.partitions
    lacking = {
        "record": sum(it.records for it in partitions) - sum(it.records for it in topics),
        "snapshot": sum(it.snapshots for it in partitions) - sum(it.snapshots for it in topics),
        "group": len({it.group for it in report.groups} - {it.group for it in restore_plan.groups}),
    }
    amounts = (
        " and ".join(format_quantity(n, noun) for noun, n in lacking.items() if n) or "some data"
    )
    text = f"Left out {amounts}, which the salvage keeps"
    if lacking["record"]:
        text += (
            ". The events after a lost one come back with a backup that has it, or with a "
            "placeholder event, as the manual shows"
        )
    return Missing("left_out", sum(lacking.values()), text, tuple(restore_plan.left_out))


def _list_inexact_groups(report: Report) -> list[SavedGroup]:
    exact = {item.group for item in report.groups_with_exact_offsets}
    return [item for item in report.groups if item.group not in exact]


def _list_groups_without_offsets(report: Report, restore_plan: restore.Plan) -> Iterator[Missing]:
    """The groups to which a translation cannot give exact offsets.

    Such a group may fall back on an earlier commit. Those in ``fallback_positions`` only redeliver
    records, whereas those in ``unproven_positions`` may skip some.
    """
    if inexact := _list_inexact_groups(report):
        with_earlier_commit = {item.group for item in restore_plan.fallback_positions}
        text = _describe_offsets([item.group for item in inexact], with_earlier_commit)
        if restore_plan.unproven_positions:
            text += f". With {UNPROVEN_NAME}, groups reprocess less, but it {UNPROVEN_RISK}"
        yield Missing("positions", len(inexact), text, tuple(_list_reasons(inexact)))


def _list_unverified_groups(report: Report) -> Iterator[Missing]:
    inexact = _list_inexact_groups(report)
    # Whole groups may be lost if the salvage says so, or if offsets are incomplete although every
    # known group has exact ones.
    if report.groups_missing or not (inexact or report.has_all_positions):
        reason = report.groups_missing
        is_already_listed = any(item.inexact_reason == reason for item in inexact)
        details = (reason,) if reason and not is_already_listed else ()
        yield Missing("groups", count=None, text=_UNVERIFIED_GROUPS, details=details)


def _describe_offsets(inexact: Sequence[str], with_earlier_commit: Collection[str]) -> str:
    """Say where the ``inexact`` groups start."""
    without_offsets = [name for name in inexact if name not in with_earlier_commit]
    groups_by_consequence = {
        "may reprocess records": [name for name in inexact if name in with_earlier_commit],
        "will read from the beginning": [name for name in without_offsets if name != DEFAULT_GROUP],
    }
    consequences = ", and ".join(
        f"{format_quantity(len(names), 'group')} {consequence} ({format_names(names)})"
        for consequence, names in groups_by_consequence.items()
        if names
    )
    # The broker creates this group itself, so most applications have never heard of it.
    built_in = f'If a consumer uses the built-in "{DEFAULT_GROUP}", it will read from the beginning'
    sentences = [consequences] if consequences else []
    if DEFAULT_GROUP in without_offsets:
        sentences.append(built_in)
    return ". ".join(sentences)


def _list_reasons(groups: Sequence[SavedGroup]) -> Iterator[str]:
    """Yield one line for each reason why offsets are not exact, with its groups."""
    names: dict[str | None, list[str]] = {}
    for group in groups:
        names.setdefault(group.inexact_reason, []).append(group.group)
    for why, group_names in names.items():
        yield f"{format_names(group_names)}, because {why}" if why else format_names(group_names)


def _name_log(log: LogPlan) -> str:
    return "{} partition {}".format(*log.key)


def _name_range(log: LogPlan, loss: Loss) -> str:
    return f"{_name_log(log)}, {format_range('offset', loss.first, loss.last)}"


def _name_partition(item: Salvaged | Difference) -> str:
    return f"{item.topic} partition {item.partition}"
