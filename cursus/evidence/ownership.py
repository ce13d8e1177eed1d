"""Prove, entry by entry, that a directory contains nothing but Cursus storage.

``layout.classify`` says what a broker would take a name for, and takes almost every folder for a
topic. That is not enough to delete something, so every entry that is in doubt is foreign here.
``cursus replace`` deletes by these rules, and the inspector's plans predict it with them.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import islice
from typing import Final

from cursus import layout
from cursus.evidence import detect
from cursus.evidence.misplaced import was_renamed
from cursus.findings import FormatError
from cursus.formats.metadata import checkpoints
from cursus.formats.segment.columns import record_prefix
from cursus.host.access import can_write_in
from cursus.layout import FileKind
from cursus.replay.interfaces import Entry, Evidence, UnreadableError
from cursus.replay.plan import Plan
from cursus.replay.survey import guard
from cursus.system import UNIX

if UNIX:
    import pwd

_TOPICS: Final = frozenset({FileKind.TOPIC_DIRECTORY, FileKind.RAFT_DIRECTORY})
#: Kinds that also match the names of other programs' files, such as ``partition_manager.log``.
_VAGUE: Final = frozenset({FileKind.UNKNOWN, FileKind.RAFT_FILE, FileKind.NONCANONICAL_LOG})
_LOGS: Final = frozenset({FileKind.SEGMENT_LOG, FileKind.DELETED_LOG, FileKind.NONCANONICAL_LOG})
#: The number of bytes at the start of a log in which a record must begin.
_LOOKED_AT: Final = 1 << 16
#: Maximum number of entries that are named as reasons not to empty the directory.
_NAMED: Final = 20
_UNRECOGNISED: Final = "is not recognised as Cursus storage"


@dataclass(slots=True)
class Ownership:
    """The paths in a directory, by owner. Paths below litter and foreign folders are omitted.

    ``later`` is the part of ``ours`` that only later releases write. ``foreign`` has the reason for
    each path.
    """

    ours: set[str] = field(default_factory=set)
    later: list[str] = field(default_factory=list)
    litter: list[str] = field(default_factory=list)
    foreign: dict[str, str] = field(default_factory=dict)


def ownership(evidence: Evidence, plan: Plan) -> Ownership:
    """Sort all entries except a guard. ``plan`` is the startup check of ``evidence``."""
    found = Ownership()
    device = os.lstat(evidence.log_dir).st_dev
    declared = {*plan.manifest.by_name, *plan.manifest.names_as_evidence}
    numbered = _numbered(plan)

    def visit(entry: Entry, named: Entry) -> None:
        """``named`` is the entry with the kind that it had before its folder was renamed."""
        directory = entry.type == "directory"
        later = layout.is_later_name(entry.path, directory=directory)
        ours = later or _is_ours(evidence, named, declared, numbered)
        renamed = not ours and not _is_litter(entry) and was_renamed(evidence, entry)
        if entry.type == "symlink":
            found.foreign[entry.path] = "is a symbolic link"
        elif not directory and entry.type != "file":
            found.foreign[entry.path] = "is not a regular file"
        elif (_is_litter(entry) and not ours) or _has_only_litter(evidence, entry, declared):
            found.litter.append(entry.path)
        elif not (ours or renamed):
            found.foreign[entry.path] = _UNRECOGNISED
        elif directory and entry.dev != device:
            found.foreign[entry.path] = "is on another file system"
        else:
            found.ours.add(entry.path)
            if later:
                found.later.append(entry.path)
            for child in evidence.children(entry.path):
                if renamed or named is not entry:
                    above = ("topic",) if renamed else ("topic", os.path.basename(entry.path))
                    visit(child, _as_below(above, child))
                else:
                    visit(child, child)

    for entry in evidence.children(""):
        if not _is_guard(evidence, entry, declared):
            visit(entry, entry)
    return found


def _numbered(plan: Plan) -> set[str]:
    """The segments of the first releases whose records a salvage can read.

    Other files with such names are foreign (docs/spec/README.md, decision 66).
    """
    logs = (item.log for item in plan.partitions.values() if plan.release.age == "older")
    return {it.segment.path for log in logs for it in log.segments if it.segment.number is not None}


def _as_below(above: tuple[str, ...], entry: Entry) -> Entry:
    parts = (*above, os.path.basename(entry.path))
    name = layout.classify(parts, directory=entry.type == "directory")
    return replace(entry, kind=name.kind, base=name.base)


def _is_guard(evidence: Evidence, entry: Entry, declared: Collection[str]) -> bool:
    if entry.path != layout.GUARD or entry.type != "directory" or entry.path in declared:
        return False
    return {os.path.basename(it.path) for it in evidence.children(entry.path)} <= layout.IN_GUARD


def _has_only_litter(evidence: Evidence, entry: Entry, declared: Collection[str]) -> bool:
    """Such a folder remains of a topic after its directory was replaced."""
    children = evidence.children(entry.path)
    if not children or entry.path.partition("/")[0] in declared:
        return False
    return all(
        (it.type == "file" and _is_litter(it)) or _has_only_litter(evidence, it, declared)
        for it in children
    )


def _is_ours(
    evidence: Evidence, entry: Entry, declared: Collection[str], numbered: Collection[str]
) -> bool:
    if entry.type == "file":
        if entry.path in numbered:
            return True
        if entry.kind is FileKind.COMPACTION_MARKER and entry.base is None:
            return layout.is_misspelt_marker(entry.path)
        return entry.kind not in _VAGUE and entry.kind not in _TOPICS
    if entry.kind not in _TOPICS:
        return entry.kind is FileKind.AGGREGATE_DIRECTORY
    return (
        entry.path in declared
        or entry.path == layout.INTERNAL_TOPIC
        or (
            any(
                child.base is not None
                or child.kind is FileKind.LIFECYCLE_EPOCH
                or child.path in numbered
                for child in evidence.children(entry.path)
            )
            and _has_our_content(evidence, evidence.children(entry.path))
        )
    )


def _has_our_content(evidence: Evidence, children: Sequence[Entry]) -> bool:
    """Names prove nothing. One valid file does, because the others may be damaged."""
    files = [child for child in children if child.type == "file" and child.size]
    return any(_is_valid(evidence, child) for child in files) or all(
        _is_unused_index(evidence, child) or _is_litter(child) for child in files
    )


def _is_unused_index(evidence: Evidence, entry: Entry) -> bool:
    """Older releases filled the index of a new segment with zeros."""
    if entry.kind is not FileKind.SEGMENT_INDEX:
        return False
    try:
        with evidence.open(entry.path) as source:
            at = 0
            while data := source.pread(_LOOKED_AT, at := source.data_from(at)):
                if data.count(0) < len(data):
                    return False
                at += len(data)
    except OSError:
        return False
    return True


def _is_valid(evidence: Evidence, entry: Entry) -> bool:
    decoders = {
        FileKind.HWM: checkpoints.decode_hwm,
        FileKind.LIFECYCLE_EPOCH: checkpoints.decode_lifecycle_epoch,
    }
    try:
        if entry.kind in decoders:
            decoders[entry.kind](evidence.read(entry.path, checkpoints.MAX_NUMBER_BYTES))
            return True
        if entry.kind not in _LOGS:
            return False
        # Records of every format begin with their topic and partition, after an optional magic.
        address = record_prefix(os.fsencode(entry.topic or ""), entry.partition or 0)[4:]
        return address in evidence.read(entry.path, _LOOKED_AT)
    except (UnreadableError, FormatError):
        return False


def _is_litter(entry: Entry) -> bool:
    return layout.is_litter_path(entry.path, directory=entry.type == "directory")


# -- the reasons not to empty a directory ------------------------------------------------


def forbidden_place(path: str) -> str | None:
    """Why this resolved path, such as ``/``, cannot be a log directory, or ``None``."""
    homes = {os.path.realpath(user.pw_dir) for user in pwd.getpwall()}
    homes.add(os.path.realpath(os.path.expanduser("~")))
    if path == "/":
        return "this is the root of the file system"
    for home in homes - {"/", "/nonexistent"}:
        if home == path or home.startswith(f"{path}/"):
            return (
                f"{path} is, or contains, the home directory {home}, which is never emptied. "
                "Stop the broker, move its files and topic folders to a new directory of its "
                "account, set log_dir to that directory, and run the command on it"
            )
    return None


def later_formats(plan: Plan, owners: Ownership) -> Sequence[str]:
    """What shows that a later release wrote the directory. The result is empty for any other."""
    return plan.release.formats if plan.release.age == "later" else owners.later


def later_danger(formats: Sequence[str]) -> str:
    """The reason not to empty a directory that has :func:`later_formats`."""
    return (
        f"a later release of Cursus wrote this directory ({', '.join(formats[:3])}). This is "
        "not damage: start that release. This release may be unable to save the records. "
        "If you no longer need the data, add --delete-later-release"
    )


def dangers(evidence: Evidence, owners: Ownership) -> Iterator[str]:
    """The reasons in the entries of a directory not to empty it. An empty one has none."""
    if unfinished := guard.interrupted_replace(evidence):
        yield guard.refusal(unfinished)
        return
    found = detect.recognise(evidence.log_dir)
    # A new volume may have snapshots of log directories in its litter.
    if found.mistake and (owners.foreign or found.kind in {"inside", "topic"}):
        yield found.mistake
    unproven = owners.foreign | dict(unreadable(evidence, owners))
    unproven |= dict.fromkeys(_locked(evidence, owners), "is not writable, so it would remain")
    for path, reason in islice(unproven.items(), _NAMED):
        # A link or a mount may lead to data of the broker, and a wrong directory must stay whole.
        movable = reason == _UNRECOGNISED and not found.mistake
        yield f"{path} {reason}{', and must be moved out of the log directory' * movable}"
    if len(unproven) > _NAMED:
        yield f"and {len(unproven) - _NAMED:,} more of this kind"


def unreadable(evidence: Evidence, owners: Ownership) -> Iterator[tuple[str, str]]:
    """An unreadable folder can hide foreign files, and an unreadable file cannot be archived."""
    for item in evidence.walk_findings:
        hidden = item.code in {"file_unreadable", "file_changed_while_reading"}
        if hidden and item.path.partition("/")[0] not in owners.litter:
            yield item.path, item.message
    for entry in evidence.entries:
        if entry.type == "file" and entry.path in owners.ours:
            try:
                with evidence.open(entry.path):
                    pass
            except UnreadableError as error:
                yield entry.path, error.finding.message


def _locked(evidence: Evidence, owners: Ownership) -> list[str]:
    """The folders that would make a deletion partial. A wholly read-only copy has none."""
    folders = [".", *(path for path in sorted(owners.ours) if evidence.children(path))]
    locked = [path for path in folders if not can_write_in(f"{evidence.log_dir}/{path}")]
    return locked if locked != folders else []
