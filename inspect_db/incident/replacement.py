"""Put a whole copy into service, because it has all records of the directory, and more.

An empty directory has nothing to give up, so there this is the way out. Anywhere else it is an
offer, because only the operator knows which of two directories belongs into service.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import Final

from cursus import layout
from cursus.console.shell import quote
from cursus.console.terminal import counted
from cursus.evidence.checksums import changed_backup
from cursus.replay.finding_limits import listed
from cursus.replay.losses import select_faults
from cursus.replay.partial import is_incremental
from cursus.replay.plan import Plan
from inspect_db.bootstrap import cutover
from inspect_db.check.assessment import Assessment, Impact, Incident, Offer, Step
from inspect_db.incident import impact, output_folder
from inspect_db.incident.losses import UNKNOWN, Count
from inspect_db.incident.way_out import CommandContext
from inspect_db.salvage import Copy, Directory
from inspect_db.salvage.comparison import Comparison
from inspect_db.salvage.expiry import expiry
from inspect_db.salvage.from_copies import newest_first
from inspect_db.salvage.leftovers import Leftover
from inspect_db.sources.file_types import file_type

AGAIN: Final = "Then run `inspect-db verdict` again to get the command."


def can_replace(comparison: Comparison, at: CommandContext) -> bool:
    """Would ``cursus replace`` take the copy, and would a broker serve no record less?"""
    copy = comparison.copy
    source, plan = copy.source, copy.plan
    if source is None or source.kind != "directory" or at.archived or comparison.is_past:
        return False
    # The path of a copy in a nested archive leads through a file.
    unpackable = source.location.path.endswith(_inside_archive(copy))
    faulty = select_faults(plan.findings) or changed_backup(plan.findings) or is_incremental(plan)
    # A broker finishes an interrupted truncation, which deletes the records that the copy shows.
    opened = all(item.live or not item.log.record_count for item in plan.partitions.values())
    usable = unpackable and opened and not (faulty or plan.in_use)
    return usable and comparison.has_all_of_the_directory()


def fill_empty(directory: Directory, at: CommandContext) -> tuple[Copy, Assessment] | None:
    """The way out of an empty directory, if the newest copy can go into service as it is."""
    if not (directory.plan.holds_nothing and directory.named) or directory.plan.in_use:
        return None
    comparison = newest_first(directory.named)[0]
    copy = comparison.copy
    found = [item for item in directory.leftovers(filled=False) if item.copy is copy]
    if not (found and can_replace(comparison, at)) or _has_stale_checksums(copy):
        return None
    risk = _risk(directory.plan, comparison, at)
    try:
        unpack, replace = _commands(directory, copy, at, execute=True)
    except output_folder.NoPlace:
        return None  # the offer says what is needed
    warning = f" Afterwards {risk}, unless you raise it first." if risk else ""
    steps = [
        cutover.STOP,
        *([Step("Unpack the backup.", unpack)] if unpack else []),
        Step(f"Install the backup in the log directory.{warning}", replace),
        cutover.START,
        cutover.START_APPLICATIONS,
    ]
    text = (
        f"Data is missing. The directory is empty, but {copy.label} has {_count(found)}. "
        "Whatever was written after that backup is gone. "
        "If a volume is just not mounted, mount it instead of following the recovery steps."
    )
    rows: list[Impact] = []
    for item in found:
        count = item.records or 0
        rows += impact.row("recoverable", Count(count, count), topic=item.topic)
    # Nothing shows what was written or committed after the copy was made.
    rows += impact.row("possibly_missing", UNKNOWN)
    rows += impact.row("read_again", Count(0, sum(item.records or 0 for item in found)))
    rows += impact.row("never_read", UNKNOWN)
    return copy, Assessment((Incident("missing", text),), tuple(rows), tuple(steps))


def offer(
    directory: Directory, comparison: Comparison, found: Sequence[Leftover], at: CommandContext
) -> Offer:
    """``found`` is what only the copy has."""
    copy, command = comparison.copy, None
    then = (
        "The drawback: you give up this directory's offsets and settings for those of the backup. "
        "Run this command before a broker starts here:"
    )
    if risk := _risk(directory.plan, comparison, at):
        then = (
            f"But {risk}. Read the plan that this command prints, and add --execute if "
            "you accept it:"
        )
    try:
        command = " && ".join(filter(None, _commands(directory, copy, at, execute=not risk)))
    except output_folder.NoPlace as error:
        then = f"{error} {AGAIN}"
    if _has_stale_checksums(copy):
        unpack = "unpack it, and " * bool(copy.source and copy.source.archive)
        stale = f"{unpack}delete {layout.CHECKSUM_LIST} there if a broker has run on it"
        command, then = None, f"But it differs from its checksum list, so {stale}. {AGAIN}"
    if directory.plan.in_use:
        command, then = None, f"The broker can add records at any time, so stop it. {AGAIN}"
    return Offer(
        "newer_copy",
        "Replace the directory with a newer backup. "
        f"{copy.label} has all records of this directory, and more: {_count(found)}. {then}",
        command,
        copy=copy.name,
        records=sum(item.records or 0 for item in found),
    )


def _count(found: Sequence[Leftover]) -> str:
    records = counted(sum(item.records or 0 for item in found), "record")
    return f"{records} of {listed(sorted({item.topic for item in found}))}"


def _has_stale_checksums(copy: Copy) -> bool:
    return any(item.code == "backup_checksum_mismatch" for item in copy.plan.findings)


def _inside_archive(copy: Copy) -> str:
    """The rest of the copy's name after its archive, with the slash."""
    archive = copy.source.archive if copy.source else None
    return copy.name.removeprefix(archive) if archive else ""


def _commands(
    directory: Directory, copy: Copy, at: CommandContext, *, execute: bool
) -> tuple[str | None, str]:
    """The command that unpacks an archive, and the replacement. Raises :class:`places.NoPlace`."""
    packed = copy.source.archive if copy.source else None
    written = output_folder.size_of(copy.evidence) if packed else 0
    need = output_folder.Need(written, output_folder.size_of(directory.evidence))
    unpack, source = None, copy.name
    if packed:
        folder = at.new_path("unpacked", need)
        tool, into = ("unzip -qo", "-d") if file_type(packed) == "zip" else ("tar -xf", "-C")
        unpack = f"mkdir -p {quote(folder)} && {tool} {quote(packed)} {into} {quote(folder)}"
        source = os.path.normpath(folder + _inside_archive(copy))
    archive = at.new_path("archive", need)
    return unpack, cutover.replace_command(at.log_dir, source, archive, at.config, execute=execute)


def _risk(plan: Plan, comparison: Comparison, at: CommandContext) -> str | None:
    """Why a broker may serve less, deleted records, or more clients."""
    copy = comparison.copy
    ours, theirs = plan.manifest.by_name, copy.plan.manifest.by_name
    newer = [it for it in ours if it in theirs and comparison.relation(it) == "newer"]
    if newer and not comparison.has_gone_on:
        return f"it is unknown whether somebody has since deleted and created {listed(newer)} again"
    if changed := [it for it in ours if it in theirs and ours[it].policy != theirs[it].policy]:
        return f"it has other settings for {listed(changed)}"
    expiring = {
        key[0]
        for key, item in copy.plan.partitions.items()
        if item.log.record_count
        and expiry(copy, key, theirs.get(key[0]), at.settings, start=None, size=0).kept
        > item.log.log_start
    }
    return f"retention may delete records of {listed(sorted(expiring))}" if expiring else None
