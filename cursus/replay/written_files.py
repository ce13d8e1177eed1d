"""Say which files a broker changes in place, and which of those have a second name.

A broker replaces its other files as a whole, or only reads them. So a *hard link* to one of those
is harmless. But ``cp -al``, and tools that link equal files, also link the files that still grow.
Those must be separated before they change (``cursus.storage.disk.in_place``).

``evidence`` reads the log directory, and ``plan`` is the result of the startup check on it.
"""

from typing import Final

from cursus import layout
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
    FileKind.RESTORE_HISTORY,
}
#: The broker of a later upstream release also changes these in place.
_LATER_KINDS: Final = frozenset({FileKind.AGGREGATE_SNAPSHOTS_V2, FileKind.JOURNAL_MANIFEST})


def list_written_files(evidence: Evidence, plan: Plan) -> list[Entry]:
    """Return the files that a running broker changes in place."""
    # Only the files of a segment have a base, and the journal and the history have no topic.
    written: set[tuple[str | None, int | None, int | None]] = {(None, None, None)}
    for key, partition in plan.partitions.items():
        # Without a usable manifest, any of them may be opened after the repair.
        if partition.is_opened_by_broker or plan.manifest.definitions is None:
            active = partition.log.active
            written |= {(*key, None), (*key, active.segment.base if active else None)}
    kinds = WRITTEN_KINDS | _LATER_KINDS if plan.release.age == "later" else WRITTEN_KINDS
    return [
        it
        for it in evidence.entries
        if it.kind in kinds and it.type == "file" and (it.topic, it.partition, it.base) in written
    ]


def find_linked_files(evidence: Evidence, plan: Plan) -> list[str]:
    """Return the sorted paths of the files with a hard link that a broker will change in place."""
    linked = {it.path for it in evidence.entries if it.links > 1 and it.type == "file"}
    if not linked:
        return []
    changes = (change for opening in plan.openings for change in opening.changes)
    repaired = {it.path for it in changes if isinstance(it, Write)}
    return sorted(linked & {*repaired, *(it.path for it in list_written_files(evidence, plan))})
