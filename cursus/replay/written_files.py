"""Say which files a broker changes in place, and which of those have a second name.

A broker replaces its other files as a whole, or only reads them. So a *hard link* to one of those
is harmless. But ``cp -al``, and tools that link equal files, also link the files that still grow.
The broker then writes into a backup, or into the files of another partition.

``evidence`` reads the log directory, and ``plan`` is the result of the startup check on it.
"""

from collections.abc import Sequence
from typing import Final

from cursus import layout
from cursus.console.shell import quote
from cursus.console.terminal import format_quantity
from cursus.layout import FileKind
from cursus.replay.interfaces import Entry, Evidence
from cursus.replay.openings import Write
from cursus.replay.plan import Plan

#: The kinds of files that a broker changes in place. For a segment, that ends when it is closed.
WRITTEN_KINDS: Final = layout.APPENDED_KINDS | {
    FileKind.SEGMENT_INDEX,
    FileKind.SEGMENT_CHECKSUMS,
    FileKind.AGGREGATE_INDEX,
    FileKind.AGGREGATE_KEYS,
}


def list_written_files(evidence: Evidence, plan: Plan) -> list[Entry]:
    """Return the files that a running broker changes in place."""
    # Only the files of a segment have a base, and the journal has no partition.
    written: set[tuple[str | None, int | None, int | None]] = {(None, None, None)}
    for key, partition in plan.partitions.items():
        # Without a usable manifest, any of them may be opened after the repair.
        if partition.is_opened_by_broker or plan.manifest.definitions is None:
            active = partition.log.active
            written |= {(*key, None), (*key, active.segment.base if active else None)}
    return [
        it
        for it in evidence.entries
        if it.kind in WRITTEN_KINDS
        and it.type == "file"
        and (it.topic, it.partition, it.base) in written
    ]


def find_linked_files(evidence: Evidence, plan: Plan) -> list[str]:
    """Return the sorted paths of the files with a hard link that a broker will change in place."""
    linked = {it.path for it in evidence.entries if it.links > 1 and it.type == "file"}
    if not linked:
        return []
    changes = (change for opening in plan.openings for change in opening.changes)
    repaired = {it.path for it in changes if isinstance(it, Write)}
    return sorted(linked & {*repaired, *(it.path for it in list_written_files(evidence, plan))})


def describe_links(paths: Sequence[str]) -> str:
    """Return two sentences about the result of :func:`find_linked_files`."""
    example = next(filter(layout.is_log_name, reversed(paths)), paths[0])
    subject = f"The file {example} has a hard link"
    if len(paths) > 1:
        subject = f"{format_quantity(len(paths), 'file')} have hard links, such as {example}"
    return (
        f"{subject}. A broker changes such a file in place, and so damages the backup or the "
        "other partition that shares it."
    )


def format_separate_command(log_dir: str) -> str:
    """Return the command that gives each of those files a copy of its own."""
    return f"cursus-storage links separate --log-dir {quote(log_dir)}"
