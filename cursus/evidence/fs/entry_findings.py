"""Report unreadable, temporary and unknown entries while a log directory is listed.

Each report is a ``Finding``. Its ``step`` is the phase of a broker's startup that meets the entry.
Its ``effect`` says what the broker then does: it ``refuses`` to start, ``ignores`` the entry, or
``recovers`` by itself. Some files belong to other releases of upstream Cursus, the original broker
in Go. They are reported as older or newer storage.

Source: docs/spec/README.md, decision 24; docs/spec/journal.md, section 8.
"""

import errno
from collections.abc import Mapping
from typing import Any, Final

from cursus import layout
from cursus.catalogue.findings import Effect, Finding, Step, finding
from cursus.layout import FileClass, FileKind
from cursus.replay.finding_limits import FindingLimit, type_name
from cursus.replay.interfaces import Entry
from cursus.replay.verdicts import (
    CHECKPOINTS_STEP,
    CONSUMERS_STEP,
    JOURNAL_STEP,
    MANIFEST_STEP,
    TOPICS_STEP,
)

_NOT_PERMITTED: Final = {errno.EACCES, errno.EPERM}
#: The broker does not read these files at startup, so it does not matter if they are unreadable.
_NOT_READ: Final = {FileClass.FOREIGN, FileClass.LOCK, FileClass.TEMPORARY}
#: The startup step that has to read each kind of file or directory.
_STEPS: Final[dict[FileKind, Step]] = {
    FileKind.TOPIC_MANIFEST: MANIFEST_STEP,
    FileKind.JOURNAL: JOURNAL_STEP,
    FileKind.JOURNAL_MANIFEST: JOURNAL_STEP,
    FileKind.HWM: CHECKPOINTS_STEP,
    FileKind.PRODUCERS: CHECKPOINTS_STEP,
    FileKind.AGGREGATE_DIRECTORY: CHECKPOINTS_STEP,
    FileKind.AGGREGATE_INDEX: CHECKPOINTS_STEP,
    FileKind.AGGREGATE_KEYS: CHECKPOINTS_STEP,
    FileKind.AGGREGATE_SNAPSHOTS: CHECKPOINTS_STEP,
    FileKind.AGGREGATE_SNAPSHOTS_V2: CHECKPOINTS_STEP,
}
#: Kinds of entries that are reported if they exist, with the code and the message.
_NOTEWORTHY: Final[dict[FileKind, tuple[str, str]]] = {
    FileKind.TOPIC_MANIFEST_TEMP: ("stale_temporary_file", "a save of the manifest was cut off"),
    FileKind.JOURNAL_COMPACTION_TEMP: (
        "stale_temporary_file",
        "a compaction of the journal was cut off",
    ),
    FileKind.HWM_TEMP: ("stale_temporary_file", "a write of the checkpoint was cut off"),
    FileKind.PRODUCERS_TEMP: ("stale_temporary_file", "a write of the checkpoint was cut off"),
    FileKind.START_RECORD_TEMP: ("stale_temporary_file", "a write of the start record was cut off"),
    FileKind.AGGREGATE_SNAPSHOTS_TEMP: (
        "stale_temporary_file",
        "a rewrite of the aggregate snapshots was cut off",
    ),
    FileKind.LIFECYCLE_EPOCH_TEMP: (
        "stale_temporary_file",
        "a write of the lifecycle marker was cut off",
    ),
    FileKind.MIGRATION_AUTHORITY: (
        "obsolete_migration_file",
        "the migration authority of the August builds; nothing reads it any more",
    ),
    FileKind.MANIFEST_MIGRATION_TEMP: (
        "older_storage",
        "a temporary file of a removed tool that created manifests",
    ),
    FileKind.COMPACTED_RANGE: ("newer_storage", "a file of later builds that support clusters"),
    FileKind.RAFT_DIRECTORY: (
        "distributed_internal_metadata",
        "the state of a distributed broker: __consumer_offsets is not authoritative here",
    ),
}
#: The purpose of each kind of file of later releases (docs/spec/later-generations.md, section 5).
_LATER_FILE_PURPOSES: Final = {
    FileKind.AGGREGATE_SNAPSHOTS_V2: "aggregate snapshots, which this broker does not read",
    FileKind.BOOTSTRAP_PENDING: "the replacement of this replica is unfinished",
    FileKind.BOOTSTRAP: "a part of the replacement of a replica",
    FileKind.LINEAGE: "the lineage of the partition, which is derived from other files",
    FileKind.CLEANUP_GENERATION: "a disposable token of the log cleanup",
    FileKind.CONSUMER_CACHE: "a cache of consumer metadata",
    FileKind.RAFT_FORMAT: "the format marker of a cluster",
}
assert _LATER_FILE_PURPOSES.keys() == layout.LATER_KINDS


def report_unreadable(path: str, error: OSError, kind: FileKind | None = None) -> Finding:
    """Create the finding ``file_unreadable``.

    It includes the startup step that has to read this file or directory.

    Source: docs/spec/README.md, decision 24.
    """
    parts = tuple(path.split("/"))
    # The type of an unreadable entry can be unknown. Assume a directory, such as that of a topic.
    if kind is None or (kind is FileKind.UNKNOWN and len(parts) == 1):
        kind = layout.classify(parts, directory=True).kind
    file_class = layout.file_class(kind)
    effect: Effect = "refuses"
    is_optional = file_class in _NOT_READ or kind in layout.DISPENSABLE_KINDS
    if kind is not FileKind.RAFT_DIRECTORY and is_optional:
        effect = "ignores"
    elif error.errno in _NOT_PERMITTED:
        effect = "unknown"  # the broker's account may have the permission that we lack
    elif file_class in {FileClass.DERIVED, FileClass.CLIENT_DATA}:
        effect = "recovers"  # a broker can start without such a file
    is_in_offsets_topic = parts[0] == layout.INTERNAL_TOPIC and len(parts) > 1
    return finding(
        "file_unreadable",
        path,
        message=f"cannot be read: {error.strerror or error}",
        effect=effect,
        severity="error" if effect in {"refuses", "unknown"} else "info",
        step=CONSUMERS_STEP if is_in_offsets_topic else _STEPS.get(kind, TOPICS_STEP),
        errno=errno.errorcode.get(error.errno or 0, str(error.errno)),
    )


def report_concurrent_change(path: str, what: str) -> Finding:
    """Create the finding ``file_changed_while_reading``. ``what`` is a word such as "removed"."""
    message = f"was {what} while the directory was being read"
    return finding("file_changed_while_reading", path, message=message)


class _EntryFindings:
    """Collects findings about temporary files, files of other builds, and unknown names."""

    def __init__(self, in_use: bool | None) -> None:
        self.in_use = in_use
        self.items: list[Finding] = []
        self._limit = FindingLimit()

    def add(self, code: str, path: str, message: str, **detail: Any) -> None:
        if self._limit.try_add(code):
            self.items.append(finding(code, path, message=message, **detail))

    def check_entry(self, entry: Entry, parent: FileKind | None) -> None:
        """Add a finding if the entry is unusual. ``parent`` is the kind of its directory."""
        code_and_message = _NOTEWORTHY.get(entry.kind)
        if code_and_message is not None:
            code, message = code_and_message
            if self.in_use and layout.file_class(entry.kind) is FileClass.TEMPORARY:
                message = "a broker may be writing it right now"
            self.add(code, entry.path, message)
        elif entry.kind in _LATER_FILE_PURPOSES and parent is not FileKind.BOOTSTRAP:
            format_name = f"{entry.kind.replace('_', ' ')} files"
            self.add(
                "newer_storage",
                entry.path,
                _LATER_FILE_PURPOSES[entry.kind],
                later_format=format_name,
            )
        # The contents of an unknown directory are not reported one by one.
        elif entry.kind is FileKind.UNKNOWN and parent is not FileKind.UNKNOWN:
            if entry.type == "symlink" and layout.is_topic_name(entry.path):
                return  # another check reports links whose name is a topic name
            if entry.type == "file" and layout.parse_rescued_name(entry.path):
                return  # the startup check compares it with the original
            what = "a file of this name" if entry.type == "file" else f"a {type_name(entry.type)}"
            directory, _, name = entry.path.partition("/")
            # ``GUARD`` is the directory that marks an unfinished ``cursus replace``.
            is_from_replace = directory == layout.GUARD and name in layout.IN_GUARD
            text = (
                "`cursus replace` has left this"
                if is_from_replace
                else f"no broker writes {what} here"
            )
            self.add("unknown_file", entry.path, text)

    def finish(self) -> list[Finding]:
        """Return the findings, with one summary for each code that exceeded its limit."""
        for code, _, omitted in self._limit.list_omitted():
            self.items.append(
                finding(code, "", message=f"{omitted} more of these", repeated=omitted)
            )
        return self.items


def report_unusual_entries(by_path: Mapping[str, Entry], in_use: bool | None) -> list[Finding]:
    """Return the findings that are based on entry names, in the order of ``by_path``."""
    collector = _EntryFindings(in_use)
    if in_use:
        collector.add("storage_in_use", layout.LOG_DIR_LOCK, "a broker holds this lock")
    for path, entry in by_path.items():
        for timestamp in (entry.mtime_ns, entry.ctime_ns):
            if not -(2**63) <= timestamp < 2**63:
                collector.add(
                    "file_time_out_of_range", path, f"its time is {timestamp} ns after 1970"
                )
        if (
            entry.kind is FileKind.UNKNOWN
            or entry.kind in _NOTEWORTHY
            or entry.kind in _LATER_FILE_PURPOSES
        ):
            parent = by_path.get(path.rpartition("/")[0])
            collector.check_entry(entry, parent.kind if parent else None)
    return collector.finish()
