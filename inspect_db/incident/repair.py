"""Explain ``cursus repair`` in a verdict: what has happened, what comes back, and the step.

``cursus.evidence.repair`` decides whether the user's backups allow a repair. ``assess`` then
assesses the directory as it will be afterwards, and adds what these functions return.
"""

import os
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import replace
from operator import eq
from typing import Final

from cursus import layout
from cursus.console.shell import quote
from cursus.console.terminal import format_quantity
from cursus.evidence.fs.bad_blocks import read_with_zeros
from cursus.evidence.repair.lost_records import ScannedLogs
from cursus.evidence.repair.passed_records import warn_of_passed_records
from cursus.evidence.repair.plan import AFTER_BAD_BLOCKS, Repair, check_repair, find_originals
from cursus.formats.recovery.salvage_report import Difference, PassedRange
from cursus.replay.changed_records import find_changed_frames
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.interfaces import Evidence
from cursus.replay.plan import Plan
from cursus.replay.record_counts import count_without_markers
from cursus.replay.startup_config import StartupConfig
from inspect_db.check.assessment import Impact, Incident, Kind
from inspect_db.check.renames import UNRECOGNISED_KINDS, Rename
from inspect_db.check.scrub_result import Scrub
from inspect_db.check.steps import PlannedStep
from inspect_db.incident import causes, impact, output_folder, way_out
from inspect_db.incident.losses import UNKNOWN, Count
from inspect_db.incident.way_out import CommandContext
from inspect_db.salvage import Backup

#: The other kinds are mere consequences here, such as a journal that seems newer than a short log.
_REPAIRED_KINDS: Final[frozenset[Kind]] = frozenset({"damaged_bytes", "missing"})


# -- whether a repair is possible --------------------------------------------------------


def find_repair(
    evidence: Evidence,
    plan: Plan,
    backups: Sequence[Backup],
    config: StartupConfig | None,
    context: CommandContext,
) -> Repair | None:
    """Return the repair that the user's backups allow. Only a rebuild reads archives."""
    passed = [it for it in backups if it.source and it.source.archive is None]
    if (
        not passed
        or context.is_only_a_check
        or context.is_read_only
        or plan.release.age != "current"
    ):
        return None
    # The newest backup knows best how far each group had read before the damage.
    passed.sort(key=lambda it: it.recency, reverse=True)
    try:
        originals = find_originals(evidence, ScannedLogs.of(plan), (it.evidence for it in passed))
        if not originals.logs:
            return None
        repair = check_repair(evidence, originals, config, plan.as_of)
    except OSError:  # the assessment reads the same files, and reports that
        return None
    return repair if repair.is_possible else None


# -- the assessment ----------------------------------------------------------------------


def list_incidents(plan: Plan, repair: Repair) -> list[Incident]:
    """Return the incidents that the repair undoes. ``plan`` is the startup check before it."""
    incidents = causes.find_incidents(plan, renames=())
    if known := [it for it in incidents if it.kind in _REPAIRED_KINDS]:
        return known
    # Without a copy, the lost end of a log can look like the result of a crash.
    log, *others = repair.originals.logs
    records = format_quantity(sum(it.records for it in log.ranges), "record")
    more = f" (and {format_quantity(len(others), 'more log')} like it)" if others else ""
    text = f"{log.entry.path} has lost {records} that a backup has{more}"
    return [causes.make_incident("missing" if log.was_short else "damaged_bytes", text)]


def compute_impact(
    repair: Repair, passed: Sequence[PassedRange], renames: Sequence[Rename]
) -> Iterator[Impact]:
    """Yield the records that come back, those that a group may never get, and unproven ends."""
    restored: Counter[PartitionKey] = Counter()
    # The figure for a renamed log already has all its records.
    renamed = tuple(f"{it.original}/" for it in renames)
    logs = (it for it in repair.originals.logs if not f"{it.entry.path}/".startswith(renamed))
    for key, first, last, offsets, _ in (it for log in logs for it in log.ranges):
        if key[0] != layout.INTERNAL_TOPIC:
            restored[key] += count_without_markers(repair.plan, key, first, last, offsets)
    for (topic, partition), count in sorted(restored.items()):
        figure = Count.exactly(count)
        yield from impact.make_row("recoverable", figure, topic=topic, partition=partition)
    for topic, partition in repair.list_unproven_ends():
        if topic != layout.INTERNAL_TOPIC:
            yield from impact.make_row(
                "possibly_missing", UNKNOWN, topic=topic, partition=partition
            )
    yield from impact.make_passed_rows(repair.plan, passed)


def revise_scrub(scrub: Scrub, evidence: Evidence, plan: Plan, repair: Repair) -> Scrub:
    """Turn the ``scrub`` of the repaired directory into that of the directory as it is."""
    ranges = [it for log in repair.originals.logs for it in log.ranges]
    # A backup that has copied the damage differs only from the repaired record.
    others = (
        item
        for item in scrub.differences
        if not any(
            it.key == (item.topic, item.partition) and it.first <= item.offset <= it.last
            for it in ranges
        )
    )
    return replace(scrub, differences=[*_list_replacements(evidence, plan, repair), *others])


def _list_replacements(evidence: Evidence, plan: Plan, repair: Repair) -> Iterator[Difference]:
    changed_logs = {it.path for it in ScannedLogs.of(plan).changed}
    for log in (it for it in repair.originals.logs if it.entry.path in changed_logs):
        path = log.entry.path
        ref = next(it.segment for it in ScannedLogs.of(plan).scans if it.segment.path == path)
        _, frames = find_changed_frames(evidence, ref)
        with evidence.open(path) as ours, repair.view.open(path) as original:
            for position, length, offset in frames:
                copy = next((it.copy for it in log.ranges if it.first <= offset <= it.last), None)
                old, new = (read_with_zeros(it, length, position) for it in (ours, original))
                if copy is not None and old != new:
                    first = position + list(map(eq, old, new)).index(False)
                    yield Difference(*log.key, offset, path, first, copy.log_dir, True, None)


def build_steps(
    plan: Plan, repair: Repair, passed: Sequence[PassedRange], context: CommandContext
) -> list[PlannedStep]:
    """Return the steps that make the repair. Raises :class:`output_folder.NoOutputDirectory`."""
    step = way_out.build_repair_step(context, rebuilds=False).with_notes(
        "after",
        *repair.warn_of_unproven_ends(),
        *warn_of_passed_records(passed),
        AFTER_BAD_BLOCKS if ScannedLogs.of(plan).has_bad_blocks else "",
    )
    return [step, *_move_rotated_files(repair, context)]


def _move_rotated_files(repair: Repair, context: CommandContext) -> Iterator[PlannedStep]:
    """Move what logrotate has left of the repaired logs. ``cursus replace`` would reject it."""
    logs = tuple(it.entry.path for it in repair.originals.logs)
    unknown = (it for it in repair.view.entries if it.kind in UNRECOGNISED_KINDS)
    if not (rotated := [it for it in unknown if it.path.startswith(logs)]):
        return
    need = output_folder.SpaceNeeded(moved=sum(it.size for it in rotated))
    target = context.choose_new_path("rotated", need)
    commands = []
    for item in rotated:
        folder = quote(os.path.join(target, os.path.dirname(item.path)))
        commands.append(f"mkdir -p {folder} && mv -bt {folder} {context.quote_path(item.path)}")
    action = "Move the rotated files away, and keep logrotate away from the logs."
    yield PlannedStep("repair", action, " && ".join(commands))
