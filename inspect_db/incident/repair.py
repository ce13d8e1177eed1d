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
from cursus.console.name_lists import join_first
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
from cursus.replay.startup_config import StartupConfig
from inspect_db.bootstrap.steps import find_unused_paths
from inspect_db.check.assessment import Impact, Incident, Kind, Offer
from inspect_db.check.renames import UNRECOGNISED_KINDS, Rename
from inspect_db.check.scrub_result import Scrub
from inspect_db.check.steps import COMMITTING_IS_FINAL, PlannedStep
from inspect_db.incident import causes, impact, output_folder, way_out
from inspect_db.incident.losses import UNKNOWN, Count
from inspect_db.incident.text import RECOVERY_INSTEAD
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
    """Return the repair that the user's backups allow, also if it needs one that is an archive."""
    passed = [it for it in backups if it.source]
    if not (passed and context.may_repair) or plan.release.age != "current":
        return None
    # The newest backup knows best how far each group had read before the damage.
    passed.sort(key=lambda it: (not _is_archive(it), it.recency), reverse=True)
    try:
        originals = find_originals(evidence, ScannedLogs.of(plan), (it.evidence for it in passed))
        if not originals.logs:
            return None
        repair = check_repair(evidence, originals, config, plan.as_of)
    except OSError:  # the assessment reads the same files, and reports that
        return None
    return repair if repair.is_possible else None


def _is_archive(backup: Backup) -> bool:
    return backup.source is not None and backup.source.archive is not None


def ask_to_unpack(repair: Repair, backups: Sequence[Backup]) -> PlannedStep | None:
    """Return the advice for a repair that needs archives, which the command does not read."""
    used = repair.originals.list_copies()
    names = [it.source.archive for it in backups if it.source and it.evidence in used]
    if not (archives := list(filter(None, names))):
        return None
    action = f"Unpack {join_first(archives)}, which allows a repair that keeps all offsets."
    return PlannedStep("search", action).with_notes(
        "after",
        "Run `inspect-db verdict` again with the unpacked directory as `--fill-from` before you "
        "continue.",
    )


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
            restored[key] += impact.count_without_markers(repair.plan, key, first, last, offsets)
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
    plan: Plan,
    repair: Repair,
    passed: Sequence[PassedRange],
    backups: Sequence[Backup],
    context: CommandContext,
) -> list[PlannedStep]:
    """Return the steps that make the repair. Raises :class:`output_folder.NoOutputDirectory`."""
    log_dir = os.path.realpath(context.log_dir)
    size = sum(it.entry.size for it in repair.originals.logs if it.had_file)
    # Beside the log directory, the archive usually needs only hard links.
    folder = context.choose_directory(
        output_folder.SpaceNeeded(moved=size),
        prefer_parent=output_folder.can_rename(log_dir, os.path.dirname(log_dir)),
    )
    (archive,) = find_unused_paths(log_dir, folder, ["damaged"])
    # A running broker may have more damage by the time of its stop, so name every directory.
    copies = [it for it in backups if it.source and not _is_archive(it)]
    words = [f"cursus repair --log-dir {quote(context.log_dir)}"]
    words += [f"--config {quote(context.config)}"] if context.config else []
    words += (
        f"--from {quote(it.name)}" for it in sorted(copies, key=lambda it: it.recency, reverse=True)
    )
    words += (f"--archive {quote(archive)}", "--execute")
    words += [way_out.ACCEPT_INCOMPLETE] if repair.gaps else []
    step = PlannedStep("repair", "Put the original records back.", " ".join(words)).with_notes(
        "after",
        "All offsets stay as they are.",
        *repair.warn_of_unproven_ends(),
        *warn_of_passed_records(passed),
        AFTER_BAD_BLOCKS if ScannedLogs.of(plan).has_bad_blocks else "",
    )
    return [step, *_archive_rotated_files(repair, archive, context)]


def _archive_rotated_files(
    repair: Repair, archive: str, context: CommandContext
) -> Iterator[PlannedStep]:
    """Move what logrotate has left of the repaired logs. ``cursus replace`` would reject it."""
    logs = tuple(it.entry.path for it in repair.originals.logs)
    unknown = (it for it in repair.view.entries if it.kind in UNRECOGNISED_KINDS)
    commands = []
    for path in (it.path for it in unknown if it.path.startswith(logs)):
        folder = quote(os.path.join(archive, os.path.dirname(path)))
        commands.append(f"mkdir -p {folder} && mv -bt {folder} {context.quote_path(path)}")
    if commands:
        action = "Move the rotated files to the archive, and keep logrotate away from the logs."
        yield PlannedStep("repair", action, " && ".join(commands))


def offer_recovery(evidence: Evidence, plan: Plan, context: CommandContext) -> Offer:
    """Return the long way, which only ``--all`` shows."""
    try:
        new_dir = context.choose_recovery_paths(evidence).new_dir
    except output_folder.NoOutputDirectory:
        new_dir = "NEW_DIR"
    commits = way_out.has_consumer_offsets(plan)
    drawback = f"{COMMITTING_IS_FINAL} " if commits else ""
    text = (
        "Recover the directory, if the repair fails. "
        "A recovery rewrites all topics, and can renumber their records. "
        f"{drawback}Stop the applications and the broker, run this command, and follow its steps: "
        f"`{context.format_recover_command(new_dir, commits_offsets=commits)}`"
    )
    return Offer(RECOVERY_INSTEAD, text, command=None)
