"""Read the topic definitions and consumer groups that a new broker needs besides the records.

The old log directory may be damaged or from another release. ``plan`` holds what the broker's
startup check has read from it, and the problems that it has met (``findings``). That check
*replays* ``__consumer_offsets`` as a broker does, which stops at damage.

If :func:`find_doubt_about_offsets` has no objection, a recovery restores the offsets of
:func:`list_replayed_groups`. Otherwise :func:`list_readable_groups` still shows which groups
existed. The offsets of :func:`list_last_commits` are only for the operator's reference.

*Unversioned* offsets are those of older releases, whose records carry no group epoch. A *later*
release is one of the upstream broker whose formats are newer than ours.
"""

from collections.abc import Set
from dataclasses import fields, replace
from typing import Any, Final

import msgspec

from cursus import layout
from cursus.catalogue import Trait, codes_with
from cursus.catalogue.findings import FormatError
from cursus.evidence.checksums import may_fail_checksum
from cursus.formats.consumer_offsets.keys import REGISTRATION, TOMBSTONE
from cursus.formats.json import canonical as canonical_json
from cursus.formats.metadata import later_manifest
from cursus.formats.metadata import manifest as topic_manifest
from cursus.formats.metadata.manifest import Policy, TopicDefinition
from cursus.formats.recovery.salvage_report import LastCommit, SavedGroup
from cursus.replay.changed_records import RECORD_CHANGED
from cursus.replay.checks.later_groups import LaterResult
from cursus.replay.checks.staged_offsets import with_staged_offsets
from cursus.replay.interfaces import Evidence
from cursus.replay.losses import concerns_salvage
from cursus.replay.partial import INCREMENTAL
from cursus.replay.plan import Plan
from cursus.replay.suspects import collect_names, find_involved_parts
from inspect_db.salvage.metadata import later_release
from inspect_db.salvage.metadata.transactions import COMMIT_STATES

_OFFSETS_DEPEND_ON: Final = frozenset({layout.INTERNAL_TOPIC, layout.JOURNAL, layout.MANIFEST})
UNDEFINED_STORAGE: Final = "topic_storage_without_definition"


class _AnyManifest(msgspec.Struct):
    """The fields that manifests of all versions share."""

    topics: list[TopicDefinition]


def read_declared_topics(evidence: Evidence, plan: Plan) -> dict[str, TopicDefinition] | None:
    """Return the topics of a manifest of any version, or ``None`` if they are unknown."""
    if not plan.manifest.present:
        return None
    if plan.manifest.definitions is not None:
        # A manifest from an older backup can have fewer partitions than the topic has now. The
        # partitions are in ascending order, so the last one gives the count.
        partition_counts = {
            topic: partition + 1
            for (topic, partition), item in plan.partitions.items()
            if item.log.segments
        }
        return {
            name: replace(item, partitions=max(item.partitions, partition_counts.get(name, 0)))
            for name, item in plan.manifest.by_name.items()
        }
    # The broker rejects this manifest. It may still be intact, in another version.
    if plan.manifest.version in {None, *later_manifest.VERSIONS}:
        # We know this version, or none is readable, so the manifest is damaged. Do not guess: a
        # damaged field would read as its default, and the default gives everyone access.
        return None
    # Another version. Read the fields that all versions share, and let invalid values raise.
    try:
        data = evidence.read(layout.MANIFEST, topic_manifest.MAX_BYTES)
        canonical_json.parse(data)  # refuses duplicate keys
        topics = msgspec.json.decode(data, type=_AnyManifest).topics
        for item in topics:
            topic_manifest.normalize_policy(later_manifest.without_later_settings(item).policy)
        if any(map(_has_damaged_name, msgspec.json.decode(data)["topics"])):
            return None
    except OSError, ValueError, FormatError, canonical_json.JsonError, msgspec.MsgspecError:
        return None
    return {item.name: item for item in topics}


def _has_damaged_name(entry: dict[str, Any]) -> bool:
    """Does a topic's entry have an unknown field in place of its access or cleanup policy?"""
    if "policy" not in entry:
        return bool(entry.keys() - {it.name for it in fields(TopicDefinition)})
    members = entry["policy"].keys()
    unknown = members - {it.name for it in fields(Policy)}
    return bool(unknown and {"auth_policy", "cleanup_policy"} - members)


def find_doubt_about_offsets(plan: Plan, parts: Set[str] = _OFFSETS_DEPEND_ON) -> str | None:
    """Return the first reason to distrust the committed offsets, or ``None``.

    ``parts`` are the files and topics whose damage counts.
    """
    consumers = plan.consumers
    is_older_release = plan.release.age == "older"
    has_unversioned = any(it.code in codes_with(Trait.UNVERSIONED_OFFSETS) for it in plan.findings)
    # ``highest_epochs`` is empty if no group has a versioned record.
    if is_older_release and (has_unversioned or not consumers.highest_epochs):
        return "the runbook forbids carrying over the unversioned offsets of an older release"
    if may_fail_checksum(plan.findings, layout.INTERNAL_TOPIC):
        return f"{layout.INTERNAL_TOPIC} differs from the checksum list of this backup"
    # A ``LaterResult`` was replayed by the rules of a later release. Its ``doubt`` sums up its
    # findings, so the loop skips them.
    replay_findings = consumers.findings if isinstance(consumers, LaterResult) else ()
    already_checked = {(item.code, item.path) for item in replay_findings}
    for item in filter(concerns_salvage, plan.findings):
        if (item.code, item.path) in already_checked or later_release.is_decoded(item, plan):
            continue
        is_about_manifest = item.path == layout.MANIFEST or item.code == UNDEFINED_STORAGE
        if is_about_manifest and layout.MANIFEST not in parts:
            continue  # a lost manifest involves every topic
        if item.code == "committed_offset_out_of_range":
            continue  # the offset is right, and the log is too short
        if item.code == INCREMENTAL:
            return item.message  # an incremental archive has only some of the files
        if collect_names(find_involved_parts([item], plan)) & parts:
            return f"{item.path}: {item.message}"
    if isinstance(consumers, LaterResult):
        return consumers.doubt
    # The replay fails on the format of older records. Any other cause has a finding of its own.
    return consumers.failure.text if consumers.failure and not is_older_release else None


def list_replayed_groups(plan: Plan) -> list[SavedGroup]:
    """The groups, with the offsets that they have after a broker has finished its commits."""
    # The transaction journal can have offsets that ``__consumer_offsets`` does not have yet.
    states = COMMIT_STATES if isinstance(plan.consumers, LaterResult) else {"committing"}
    result = with_staged_offsets(plan.consumers, plan.journal, states)
    return [
        SavedGroup(name, item.topic, item.offsets, item.partition_count)
        for name, item in sorted(result.groups.items())
    ]


def list_last_commits(plan: Plan) -> list[LastCommit]:
    """The last readable commits, even those that must not be carried over."""
    consumers = plan.consumers
    # Maps (group, topic, partition) to (offset, is versioned).
    commits = {
        commit_key: (offset, False) for commit_key, offset in consumers.unversioned_offsets.items()
    }
    # Add the commits of groups that are neither registered nor deleted. A registration can be lost,
    # or be only in the migration file of an older release.
    for (name, topic, epoch), history in sorted(consumers.snapshots.histories.items()):
        if name not in consumers.groups and epoch > consumers.deleted.get(name, 0):
            # A run is a series of commits, and ``last`` has its final offset in each partition.
            run = max((entry.run for entry in history), key=lambda run: run.last_revision)
            for partition, offset in zip(run.partitions, run.last, strict=True):
                commits[name, topic, partition] = offset, True
    versioned_groups = consumers.highest_epochs
    for group in list_replayed_groups(plan):
        for (topic, partition), offset in group.offsets_by_partition().items():
            commits[group.group, topic, partition] = offset, group.group in versioned_groups
    return [LastCommit(*commit_key, *commit) for commit_key, commit in sorted(commits.items())]


def list_readable_groups(plan: Plan) -> list[SavedGroup]:
    """The groups without offsets, also from unversioned records and from records after damage."""
    # Maps each group to its topic and its number of partitions, which is 0 if unknown.
    topics = {group: (topic, 0) for group, topic, _ in plan.consumers.unversioned_offsets}
    # A snapshot is an offset commit.
    changed = {(item.path, item.position) for item in plan.findings if item.code == RECORD_CHANGED}
    rows = (it for it in plan.consumers.non_snapshot_rows if (it.path, it.position) not in changed)
    records = [row.decoded for row in rows if row.decoded is not None]
    for record in sorted(records, key=lambda record: record.epoch):
        if record.type == REGISTRATION:
            topics[record.group] = record.topic, record.partition_count
        elif record.type == TOMBSTONE:
            topics.pop(record.group, None)
    return [SavedGroup(name, topic, {}, count) for name, (topic, count) in sorted(topics.items())]
