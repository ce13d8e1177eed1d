"""Say what a salvage cannot read or carry over from a directory of a later upstream release.

A *salvage* is the export of a directory's readable records. It can decode the later formats, but
unknown files and settings, unfinished operations and other cluster nodes may hold further records.
The salvage then reports that it is incomplete. A recovery writes this broker's formats, which have
no place for some of what it has read.

Source: docs/spec/later-generations.md.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import asdict
from typing import Final

from cursus import layout
from cursus.catalogue.findings import Finding
from cursus.console.display import shorten
from cursus.formats.consumer_offsets.later_records import RESERVATIONS
from cursus.formats.metadata.later_manifest import without_later_settings
from cursus.formats.metadata.manifest import TopicDefinition
from cursus.formats.recovery.salvage_report import LATER_RECORD_FIELDS
from cursus.layout import FileKind
from cursus.replay import release
from cursus.replay.checks.later_groups import LaterResult
from cursus.replay.finding_limits import format_names
from cursus.replay.interfaces import Evidence
from cursus.replay.plan import Plan

_CLUSTER: Final = frozenset({FileKind.RAFT_FILE, FileKind.RAFT_FORMAT})
#: The members of a topic that name its instance, and that nobody has chosen.
_IDENTITY: Final = frozenset({"instance_id", "truncate_revision", "truncate_epoch"})


def is_decoded(item: Finding, plan: Plan) -> bool:
    """Is this finding only about a format that this broker rejects, but a salvage can read?"""
    if item.path == layout.MANIFEST and plan.release.age == "later":
        return plan.manifest.later is not None  # set if the newer manifest could be parsed
    # An older format is readable too, unless it is marked "undecoded".
    is_unknown = release.is_unknown_format(item) or item.detail.get("older_name") == "undecoded"
    return release.is_only_about_format(item) and not is_unknown


def list_left_out(
    plan: Plan, definitions: Mapping[str, TopicDefinition] | None = None
) -> list[str]:
    """Name what a recovery leaves out although nothing is damaged, the most important first.

    Each item is a noun phrase. ``definitions`` replace those of the plan's manifest.
    """
    if plan.release.age != "later":
        return []
    manifest = plan.manifest.later
    items = []
    for name, definition in sorted((definitions or plan.manifest.by_name).items()):
        settings = find_later_settings(plan, definition).items()
        if texts := [f"{key}={str(it).lower()}" for key, it in settings if key not in _IDENTITY]:
            items.append(f"{' and '.join(texts)} of the topic {name}")
    for topic, member in manifest.unknown_members if manifest else ():
        owner = f"the topic {topic}" if topic else "the manifest"
        items.append(f'the unknown setting "{shorten(member)}" of {owner}')
    for name, group in sorted(plan.consumers.groups.items()):
        if is_left_out(group.topic):
            items.append(f'the group "{name}" with its offsets (it reads several topics)')
    transactions = plan.journal.transactions.items() if plan.journal.later_complete else ()
    if names := sorted(name for name, it in transactions if it.state == "open" and it.participants):
        items.append(f"the records of transactions that are still open ({format_names(names)})")
    return [*items, LATER_RECORD_FIELDS]


def is_left_out(subscription: str) -> bool:
    """Does a group list several topics, which no group of a recovered directory can?"""
    return "," in subscription


def ask_to_set_up(left_out: Iterable[str]) -> Iterator[str]:
    """Yield the sentence about the items of :func:`list_left_out` that can be set up again."""
    if items := [it for it in left_out if it != LATER_RECORD_FIELDS]:
        yield f"On upstream, first set up again what the recovery lacks: {'; '.join(items)}."


def find_later_settings(plan: Plan, definition: TopicDefinition) -> dict[str, str | int | bool]:
    """Return the settings of a topic that this broker lacks or would refuse."""
    accepted = asdict(without_later_settings(definition).policy)
    refused = {name: it for name, it in asdict(definition.policy).items() if it != accepted[name]}
    topic = plan.manifest.later.topics.get(definition.name) if plan.manifest.later else None
    return refused | (topic.additions() if topic else {})


def list_unknowns(evidence: Evidence, plan: Plan) -> Iterator[tuple[str, str | None, int | None]]:
    """Yield each reason why records may be elsewhere, with its topic and partition if any."""
    manifest = plan.manifest
    if manifest.present and manifest.definitions is None:
        yield "the manifest of this later release is damaged, or has an unknown format", None, None
    for topic, member in manifest.later.unknown_members if manifest.later else ():
        yield f'it is unknown what "{shorten(member)}" in the manifest means', topic or None, None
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
