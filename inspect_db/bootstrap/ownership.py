"""Prove, entry by entry, that a directory contains nothing but Cursus storage.

``layout.classify`` says what a broker would take a name for, and takes almost every folder for a
topic. That is not enough to delete something, so every entry that is in doubt is foreign here.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from typing import Final

from cursus import layout
from cursus.findings import FormatError
from cursus.formats import checkpoints
from cursus.formats.record_columns import record_prefix
from cursus.layout import FileKind
from cursus.replay.interfaces import Entry, Evidence, UnreadableError

_TOPICS: Final = frozenset({FileKind.TOPIC_DIRECTORY, FileKind.RAFT_DIRECTORY})
#: Kinds that also match the names of other programs' files, such as ``partition_manager.log``.
_VAGUE: Final = frozenset({FileKind.UNKNOWN, FileKind.RAFT_FILE, FileKind.NONCANONICAL_LOG})
_LOGS: Final = frozenset({FileKind.SEGMENT_LOG, FileKind.DELETED_LOG, FileKind.NONCANONICAL_LOG})
#: The number of bytes at the start of a log in which a record must begin.
_LOOKED_AT: Final = 1 << 16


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


def ownership(
    evidence: Evidence, declared: Collection[str], numbered: Collection[str]
) -> Ownership:
    """Sort all entries. ``declared`` are the names of the topics in the manifest.

    ``numbered`` are the paths that the startup check has recognised as segments of an older
    release. Other files with such names are foreign (docs/spec/README.md, decision 66).
    """
    found = Ownership()
    device = os.lstat(evidence.log_dir).st_dev

    def visit(entry: Entry) -> None:
        directory = entry.type == "directory"
        later = layout.is_later_name(entry.path, directory=directory)
        if entry.type == "symlink":
            found.foreign[entry.path] = "is a symbolic link"
        elif not directory and entry.type != "file":
            found.foreign[entry.path] = "is not a regular file"
        elif not (later or _is_ours(evidence, entry, declared, numbered)):
            if _is_litter(entry):
                found.litter.append(entry.path)
            else:
                found.foreign[entry.path] = "is not recognised as Cursus storage"
        elif directory and entry.dev != device:
            found.foreign[entry.path] = "is on another file system"
        else:
            found.ours.add(entry.path)
            if later:
                found.later.append(entry.path)
            for child in evidence.children(entry.path):
                visit(child)

    for entry in evidence.children(""):
        visit(entry)
    return found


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
    above, _, name = entry.path.rpartition("/")
    if entry.type == "directory":  # such folders belong to the root of a volume
        return not above and layout.is_litter(name, directory=True)
    return layout.is_litter(name, directory=False)
