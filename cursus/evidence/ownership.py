"""Decide which entries of a directory are Cursus storage, before the directory is emptied.

``cursus replace`` deletes by these rules, and the inspector uses them to predict what it will do.
Each entry is *ours* (provably written by a broker), *ignored* (such as ``lost+found``, which stays
in place) or *foreign* (anything else, which prevents the deletion).

A name is not always proof, because almost any directory name is a valid topic name. So a directory
that the manifest does not declare must also have a broker's content::

    orders/       declared in the manifest                          ours
    payments/     undeclared, but has a log with valid records      ours
    photos/       undeclared, and has no such file                  foreign
    orders/x.txt  no broker writes this name                        foreign

Call :func:`classify_ownership` with ``evidence``, the read-only view of the directory, and pass the
result to :func:`list_reasons_not_to_empty`.
"""

import os
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import islice
from typing import Final

from cursus import layout
from cursus.catalogue.findings import FormatError
from cursus.evidence import detect
from cursus.evidence.misplaced import was_renamed
from cursus.formats.metadata import checkpoints
from cursus.formats.record import MAGIC
from cursus.formats.segment.columns import record_prefix
from cursus.host.access import WRITE_IN_DIRECTORY, Account
from cursus.host.system import UNIX
from cursus.layout import FileKind
from cursus.replay.interfaces import Entry, Evidence, UnreadableError
from cursus.replay.plan import Plan
from cursus.replay.survey import guard

if UNIX:
    import pwd

_TOPIC_DIRECTORY_KINDS: Final = frozenset({FileKind.TOPIC_DIRECTORY, FileKind.RAFT_DIRECTORY})
#: Kinds that also match the names of other programs' files, such as ``partition_manager.log``.
_AMBIGUOUS_KINDS: Final = frozenset(
    {FileKind.UNKNOWN, FileKind.RAFT_FILE, FileKind.NONCANONICAL_LOG}
)
_LOG_KINDS: Final = frozenset(
    {FileKind.SEGMENT_LOG, FileKind.DELETED_LOG, FileKind.NONCANONICAL_LOG}
)
#: The number of bytes at the start of a log in which a record must begin.
_HEAD_BYTES: Final = 1 << 16
#: Maximum number of entries that are listed as reasons not to empty the directory.
_MAX_LISTED_PATHS: Final = 20
_DISPENSABLE: Final = {
    FileKind.SEGMENT_CHECKSUMS: ". You can delete it, which only leaves its records unchecked",
    FileKind.RESTORE_HISTORY: ". You can delete it, which only loses the history of operations",
    FileKind.START_RECORD: ". You can delete it, because it only says what retention has deleted",
}
_UNRECOGNISED: Final = "is not recognised as Cursus storage"


@dataclass(slots=True)
class Ownership:
    """The paths in a directory, by owner. Paths below ignored and foreign directories are omitted.

    ``later_release_paths`` is the part of ``broker_paths`` that only later upstream releases write.
    ``foreign`` maps each foreign path to the reason.
    """

    broker_paths: set[str] = field(default_factory=set)
    later_release_paths: list[str] = field(default_factory=list)
    ignored: list[str] = field(default_factory=list)
    foreign: dict[str, str] = field(default_factory=dict)


def classify_ownership(evidence: Evidence, plan: Plan) -> Ownership:
    """Classify all entries, except the in-progress marker of ``cursus replace``.

    ``plan`` is the result of the startup check of ``evidence``.
    """
    owners = Ownership()
    device = os.lstat(evidence.log_dir).st_dev
    # Include the names that could be read from a damaged manifest.
    declared_topics = {*plan.manifest.by_name, *plan.manifest.names_in_rejected_manifest}
    if not plan.manifest.definitions and plan.release.age != "older":
        declared_topics.update(_list_folders_without_logs(evidence))
    numbered_segments = _find_numbered_segments(plan)

    def visit(entry: Entry, before_rename: Entry) -> None:
        """Classify ``entry`` and its children.

        The ``kind`` of an entry is derived from its path, so the files of a topic directory are not
        recognised if it was renamed to an invalid topic name. For them, ``before_rename`` is a copy
        of the entry with its proper kind. Elsewhere it is ``entry`` itself.
        """
        is_directory = entry.type == "directory"
        is_of_later_release = layout.is_later_name(entry.path, directory=is_directory)
        ours = is_of_later_release or _is_ours(
            evidence, before_rename, declared_topics, numbered_segments
        )
        renamed = not ours and not _is_ignored(entry) and was_renamed(evidence, entry)
        if entry.type == "symlink":
            owners.foreign[entry.path] = "is a symbolic link"
        elif not is_directory and entry.type != "file":
            owners.foreign[entry.path] = "is not a regular file"
        elif (_is_ignored(entry) and not ours) or _has_only_ignored_files(
            evidence, entry, declared_topics
        ):
            owners.ignored.append(entry.path)
        elif not (ours or renamed):
            owners.foreign[entry.path] = _UNRECOGNISED
        elif is_directory and entry.dev != device:
            owners.foreign[entry.path] = "is on another file system"
        else:
            owners.broker_paths.add(entry.path)
            if is_of_later_release:
                owners.later_release_paths.append(entry.path)
            for child in evidence.children(entry.path):
                # Any valid name, such as "topic", will do in place of the topic's real one.
                if renamed:
                    visit(child, _reclassify(("topic",), child))
                elif before_rename is not entry:  # a subdirectory of a renamed topic
                    visit(child, _reclassify(("topic", os.path.basename(entry.path)), child))
                else:
                    visit(child, child)

    for entry in evidence.children(""):
        if not _is_replace_marker(evidence, entry, declared_topics):
            visit(entry, entry)
    return owners


def _list_folders_without_logs(evidence: Evidence) -> Iterator[str]:
    """Yield what may remain of topics that have lost their logs, and that no manifest can declare.

    Beside a broker's consumer offsets, the names of the remaining files are proof enough.
    """
    if not evidence.children(layout.INTERNAL_TOPIC):
        return
    for folder in evidence.children(""):
        is_topic = folder.kind is FileKind.TOPIC_DIRECTORY and folder.path != layout.GUARD
        children = evidence.children(folder.path)
        if is_topic and not _is_ignored(folder) and all(map(_is_side_file, children)):
            yield folder.path


def _is_side_file(entry: Entry) -> bool:
    is_of_topic = entry.partition is not None or entry.kind is FileKind.LIFECYCLE_EPOCH
    return is_of_topic and entry.kind not in _LOG_KINDS | _AMBIGUOUS_KINDS


def _find_numbered_segments(plan: Plan) -> set[str]:
    """Return the paths of the readable segments that the first upstream releases numbered.

    Their names have a serial number instead of a base offset. Unless the startup check has
    recognised an older release, files with such names are foreign (docs/spec/README.md, decision
    66).
    """
    logs = (item.log for item in plan.partitions.values() if plan.release.age == "older")
    return {
        scan.segment.path
        for log in logs
        for scan in log.segments
        if scan.segment.number is not None
    }


def _reclassify(parents: tuple[str, ...], entry: Entry) -> Entry:
    """Return the entry with the kind that it would have in the directory ``parents``."""
    parts = (*parents, os.path.basename(entry.path))
    name = layout.classify(parts, directory=entry.type == "directory")
    return replace(entry, kind=name.kind, base=name.base)


def _is_replace_marker(evidence: Evidence, entry: Entry, declared_topics: Collection[str]) -> bool:
    """Is this the directory that marks an unfinished ``cursus replace``, and nothing more?"""
    if entry.path != layout.GUARD or entry.type != "directory" or entry.path in declared_topics:
        return False
    names = {os.path.basename(child.path) for child in evidence.children(entry.path)}
    return names <= layout.IN_GUARD


def _has_only_ignored_files(
    evidence: Evidence, entry: Entry, declared_topics: Collection[str]
) -> bool:
    """Does this undeclared directory contain only ignored files?

    Such a directory is left over from a topic after ``cursus replace``.
    """
    children = evidence.children(entry.path)
    if not children or entry.path.partition("/")[0] in declared_topics:
        return False
    return all(
        (child.type == "file" and _is_ignored(child))
        or _has_only_ignored_files(evidence, child, declared_topics)
        for child in children
    )


def _is_ours(
    evidence: Evidence,
    entry: Entry,
    declared_topics: Collection[str],
    numbered_segments: Collection[str],
) -> bool:
    """Does the name, or for an undeclared directory the content, prove that a broker wrote it?"""
    if entry.type == "file":
        if entry.path in numbered_segments:
            return True
        # A marker whose name cannot be parsed has no base offset, but may still be one of ours.
        if entry.kind is FileKind.COMPACTION_MARKER and entry.base is None:
            return layout.is_misspelt_marker(entry.path)
        return entry.kind not in _AMBIGUOUS_KINDS and entry.kind not in _TOPIC_DIRECTORY_KINDS
    if entry.kind not in _TOPIC_DIRECTORY_KINDS:
        return entry.kind is FileKind.AGGREGATE_DIRECTORY
    if entry.path in declared_topics or entry.path == layout.INTERNAL_TOPIC:
        return True
    children = evidence.children(entry.path)
    has_topic_file_names = any(
        child.base is not None
        or child.kind in {FileKind.LIFECYCLE_EPOCH, FileKind.HWM}
        or child.path in numbered_segments
        for child in children
    )
    return has_topic_file_names and _has_our_content(evidence, children)


def _has_our_content(evidence: Evidence, children: Sequence[Entry]) -> bool:
    """Does the content of these files show that a broker wrote them?

    One valid file is enough, because the others may be damaged. A topic that never had a record
    also passes, because its files contain nothing.
    """
    files = [child for child in children if child.type == "file" and child.size]
    return any(_is_valid(evidence, child) for child in files) or all(
        child.kind in layout.DISPENSABLE_KINDS
        or _is_unused_index(evidence, child)
        or _is_ignored(child)
        for child in files
    )


def _is_unused_index(evidence: Evidence, entry: Entry) -> bool:
    """Is this an index of only zeros, as older releases created for a new segment?"""
    if entry.kind is not FileKind.SEGMENT_INDEX:
        return False
    try:
        with evidence.open(entry.path) as source:
            position = 0
            while data := source.pread(_HEAD_BYTES, position := source.data_from(position)):
                if data.count(0) < len(data):
                    return False
                position += len(data)
    except OSError:
        return False
    return True


def _is_valid(evidence: Evidence, entry: Entry) -> bool:
    """Is this a checkpoint that decodes, or a log with a record of its own partition?"""
    decoders = {
        FileKind.HWM: checkpoints.decode_hwm,
        FileKind.LIFECYCLE_EPOCH: checkpoints.decode_lifecycle_epoch,
    }
    try:
        if entry.kind in decoders:
            decoders[entry.kind](evidence.read(entry.path, checkpoints.MAX_NUMBER_BYTES))
            return True
        if entry.kind not in _LOG_KINDS:
            return False
        # Records of every format begin with their topic and partition, after an optional magic.
        prefix = record_prefix(os.fsencode(entry.topic or ""), entry.partition or 0)
        topic_and_partition = prefix.removeprefix(MAGIC)
        return topic_and_partition in evidence.read(entry.path, _HEAD_BYTES)
    except UnreadableError, FormatError:
        return False


def _is_ignored(entry: Entry) -> bool:
    return layout.is_ignored_path(entry.path, directory=entry.type == "directory")


# -- the reasons not to empty a directory ------------------------------------------------


def explain_protected_path(path: str) -> str | None:
    """Return why this resolved path, such as ``/``, must never be emptied, or ``None``."""
    homes = {os.path.realpath(user.pw_dir) for user in pwd.getpwall()}
    homes.add(os.path.realpath(os.path.expanduser("~")))
    if path == "/":
        return "this is the root of the file system"
    for home in homes - {"/", "/nonexistent"}:
        if home == path or home.startswith(f"{path}/"):
            return (
                f"{path} is, or contains, the home directory {home}, which is never emptied. "
                "Stop the broker, move its files and topic directories to a new directory of its "
                "account, set log_dir to that directory, and run the command on it"
            )
    return None


def later_formats(plan: Plan, owners: Ownership) -> Sequence[str]:
    """Return the formats or paths that show that a later upstream release wrote the directory."""
    return plan.release.formats if plan.release.age == "later" else owners.later_release_paths


def explain_later_release(formats: Sequence[str]) -> str:
    """Return the reason not to empty a directory that has :func:`later_formats`."""
    return (
        f"a later release of Cursus wrote this directory ({', '.join(formats[:3])}). Run "
        "`inspect-db verdict`, which says whether that release can safely start on it. "
        "If you have recovered the data, or no longer need it, add --delete-later-release"
    )


def list_reasons_not_to_empty(evidence: Evidence, owners: Ownership) -> Iterator[str]:
    """Yield each reason why the entries of this directory forbid emptying it."""
    # An unfinished ``cursus replace`` is reason enough.
    if unfinished := guard.find_interrupted_replace(evidence):
        yield guard.format_refusal(unfinished)
        return
    folder = detect.recognise(evidence.log_dir)
    # ``wrong_path_message`` is set if the user seems to have named the wrong directory. That alone
    # is not enough: an empty volume with snapshots also looks like the parent of a log directory.
    if folder.wrong_path_message and (owners.foreign or folder.kind in {"inside", "topic"}):
        yield folder.wrong_path_message
    obstacles = owners.foreign | dict(find_unreadable(evidence, owners))
    obstacles |= dict.fromkeys(
        _read_only_directories(evidence, owners), "is not writable, so it would remain"
    )
    for path, reason in islice(obstacles.items(), _MAX_LISTED_PATHS):
        # Do not advise moving a link or a mount, which may lead to the broker's data, or moving
        # anything out of a directory that was named by mistake.
        if reason == _UNRECOGNISED and not folder.wrong_path_message:
            reason += ", and must be moved out of the log directory"
        yield f"{path} {reason}"
    if len(obstacles) > _MAX_LISTED_PATHS:
        yield f"and {len(obstacles) - _MAX_LISTED_PATHS:,} more of this kind"


def find_unreadable(evidence: Evidence, owners: Ownership) -> Iterator[tuple[str, str]]:
    """Yield the path and error message of each entry that cannot be read.

    An unreadable directory can hide foreign files, and an unreadable file cannot be archived.
    """
    for item in evidence.walk_findings:
        is_unreadable = item.code in {"file_unreadable", "file_changed_while_reading"}
        if is_unreadable and item.path.partition("/")[0] not in owners.ignored:
            yield item.path, item.message
    for entry in evidence.entries:
        if entry.type == "file" and entry.path in owners.broker_paths:
            try:
                with evidence.open(entry.path):
                    pass
            except UnreadableError as error:
                yield entry.path, error.finding.message + _DISPENSABLE.get(entry.kind, "")


def _read_only_directories(evidence: Evidence, owners: Ownership) -> list[str]:
    """Return the read-only directories, which would make a deletion partial.

    If all directories are read-only, as in a snapshot, the result is empty.
    """
    directories = [".", *(path for path in sorted(owners.broker_paths) if evidence.children(path))]
    has_access = partial(Account.current().has_access, needed=WRITE_IN_DIRECTORY)
    read_only = [path for path in directories if not has_access(f"{evidence.log_dir}/{path}")]
    return read_only if read_only != directories else []
