"""Decide whether all records can be read from a directory that a later upstream release wrote.

This broker refuses to start on newer formats, and its startup check reports each as a ``Finding``.
A *salvage*, the export of a directory's readable records, can decode many of them, so those
findings mean no loss. But unknown files, unfinished operations and other cluster nodes may hold
further records. The salvage then reports that it is incomplete.

Source: docs/spec/later-generations.md.
"""

from collections.abc import Iterator
from typing import Final

from cursus import layout
from cursus.catalogue.findings import Finding
from cursus.formats.consumer_offsets.later_records import RESERVATIONS
from cursus.layout import FileKind
from cursus.replay import release
from cursus.replay.checks.later_groups import LaterResult
from cursus.replay.finding_limits import format_names
from cursus.replay.interfaces import Evidence
from cursus.replay.plan import Plan

_CLUSTER: Final = frozenset({FileKind.RAFT_FILE, FileKind.RAFT_FORMAT})


def is_decoded(item: Finding, plan: Plan) -> bool:
    """Is this finding only about a format that this broker rejects, but a salvage can read?"""
    if release.later_format(item) is None:
        # Not a later format. An older format is readable too, unless it is marked "undecoded".
        return release.is_only_about_format(item) and item.detail.get("older_name") != "undecoded"
    if item.path == layout.MANIFEST:
        return plan.manifest.later is not None  # set if the newer manifest could be parsed
    if item.path == layout.JOURNAL:
        return item.detail["later_format"] in {"journal version 2", "journal version 3"}
    return not release.is_unknown_record(item)


def list_unknowns(evidence: Evidence) -> Iterator[tuple[str, str | None, int | None]]:
    """Yield each reason why records may be elsewhere, with its topic and partition if any."""
    unknown_paths = []
    is_cluster = False
    for entry in evidence.entries:
        is_cluster |= entry.kind in _CLUSTER
        # Later releases call the replacement of a replica its "bootstrap".
        if entry.kind is FileKind.BOOTSTRAP_PENDING:
            text = f"{entry.path}: the replacement of this replica is unfinished"
            yield text, entry.topic, entry.partition
        elif entry.kind is FileKind.COMPACTED_RANGE:
            yield f"{entry.path}: a compaction is unfinished", entry.topic, entry.partition
        elif entry.kind is FileKind.UNKNOWN and entry.type != "directory":
            first = entry.path.partition("/")[0]
            name = entry.path.rpartition("/")[2]
            is_ignored = layout.is_ignored_name(first, directory=True)
            if not (is_ignored or layout.is_ignored_name(name, directory=False)) and entry.size:
                unknown_paths.append(entry.path)
        elif entry.kind is FileKind.BOOTSTRAP and layout.is_log_name(entry.path) and entry.size:
            text = f"{entry.path} belongs to the replacement of a replica, and was not read"
            yield text, entry.topic, entry.partition
    if is_cluster:
        yield "this is one node of a cluster, so other nodes may have more records", None, None
    if unknown_paths:
        yield (
            f"it is unknown what a later release stores in {format_names(unknown_paths)}",
            None,
            None,
        )


def describe_reservations(plan: Plan) -> Iterator[str]:
    """Yield a note about the groups whose offsets an undecided transaction may still raise.

    Later releases *reserve* such offsets with a record in ``__consumer_offsets``.
    """
    rows = plan.consumers.later if isinstance(plan.consumers, LaterResult) else ()
    records = (row.record for row in rows if row.current and row.record is not None)
    if groups := [it.group for it in records if it.type == RESERVATIONS and it.reservations]:
        yield f"transactions have reserved offsets of the groups {format_names(groups)}"
