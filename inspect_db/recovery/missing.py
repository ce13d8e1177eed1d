"""List what the old storage had or may have had, and the recovered directory does not.

A recovery can lose data at two stages. First the *salvage* exports the readable records, and its
``report`` says what it could not read or does not trust. Then the restore sends them to a new
broker, and ``restore_plan`` says what it had to leave out. This module turns both into entries for
the operator, the most serious first.
"""

from collections.abc import Collection, Iterator, Sequence
from typing import Final

from cursus import restore
from cursus.console.terminal import format_quantity, format_range
from cursus.formats.consumer_offsets.keys import DEFAULT_GROUP
from cursus.formats.recovery.positions import UNPROVEN_NAME, UNPROVEN_RISK
from cursus.formats.recovery.salvage_report import Difference, Report, Salvaged, SavedGroup
from cursus.replay.finding_limits import format_names
from inspect_db.check.scrub_result import describe_choice
from inspect_db.recovery.result import Missing, RecoveredTopic

_UNVERIFIED_GROUPS: Final = (
    "The list of consumer groups could not be verified. A group that is not in the report will "
    "read from the beginning"
)


def list_missing(
    report: Report,
    restore_plan: restore.Plan,
    topics: Sequence[RecoveredTopic],
    topics_without_settings: Sequence[str],
) -> Iterator[Missing]:
    """Yield one entry for each kind of loss.

    ``topics`` were counted in the new directory.
    """
    yield from list_missing_records(report)
    yield from _list_differing_records(report)
    if restore_plan.left_out:
        yield _describe_left_out(report, restore_plan, topics)
    if topics_without_settings:
        count = len(topics_without_settings)
        text = f"The settings of {format_quantity(count, 'topic')} could not be recovered"
        yield Missing("settings", count, text, tuple(topics_without_settings))
    yield from _list_missing_groups(report, restore_plan)
    if report.later_release:
        text = "Keep the old directory, because the new one lacks what only upstream can store"
        yield Missing("later_release", count=None, text=text, details=report.later_omissions)
    if report.old_format_limits:  # what an old release never recorded, which is no sign of a loss
        text = "Check that the new directory has all topics and records that you expect"
        yield Missing("unknowable", count=None, text=text, details=report.old_format_limits)


def list_missing_records(report: Report) -> Iterator[Missing]:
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
    if gone := [item for item in partitions if item.lost_log_end]:
        ends = (f"{_name_partition(it)} had reached old offset {it.lost_log_end}" for it in gone)
        text = f"The records of {format_quantity(len(gone), 'lost partition')} are missing"
        yield Missing("lost_logs", len(gone), text, tuple(ends))
    # Besides exact gaps, there can be signs of a loss whose size is unknown.
    all_signs = (text for it in partitions for text in it.list_loss_signs(report.harmless_problems))
    if signs := tuple(dict.fromkeys(all_signs)):
        text = f"{'More records' if gaps or gone else 'Records'} may be missing"
        if count := sum(item.possibly_committed for item in partitions):
            text += f", such as {count:,} whose transaction is undecided (saved in undecided/)"
        yield Missing("possibly_lost", count=None, text=text, details=signs)
    # Doubtful records may be corrupt, and conflicting ones share an offset with another record.
    if (count := sum(it.doubtful + it.conflicting for it in partitions) - len(changed)) > 0:
        files = (
            path for it in partitions for path in (it.doubtful_file, it.conflicting_file) if path
        )
        text = (
            f"Left out {format_quantity(count, 'record')} whose content or place is uncertain, "
            "which the salvage keeps"
        )
        yield Missing("doubtful", count, text, tuple(files))


def _list_differing_records(report: Report) -> Iterator[Missing]:
    """The records that differ from a backup, and were not replaced with its version."""
    differing_files = {(it.topic, it.partition): it.differing_file for it in report.partitions}
    details = []
    for item in report.differences:
        if item.is_unresolved:
            file = differing_files.get((item.topic, item.partition))
            details.append(f"{_name_partition(item)}, old {describe_choice(item, file)}")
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


def _list_missing_groups(report: Report, restore_plan: restore.Plan) -> Iterator[Missing]:
    """The groups without exact offsets, and whether whole groups are lost.

    Such a group may fall back on an earlier commit. Those in ``fallback_positions`` only redeliver
    records, whereas those in ``unproven_positions`` may skip some.
    """
    exact = {item.group for item in report.groups_with_exact_offsets}
    inexact = [item for item in report.groups if item.group not in exact]
    if inexact:
        with_earlier_commit = {item.group for item in restore_plan.fallback_positions}
        text = _describe_offsets([item.group for item in inexact], with_earlier_commit)
        if restore_plan.unproven_positions:
            text += f". With {UNPROVEN_NAME}, groups reprocess less, but it {UNPROVEN_RISK}"
        yield Missing("positions", len(inexact), text, tuple(_list_reasons(inexact)))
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


def _name_partition(item: Salvaged | Difference) -> str:
    return f"{item.topic} partition {item.partition}"
