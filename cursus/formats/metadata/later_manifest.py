"""Decode the topic manifest of later upstream releases, for the startup check and the inspector.

Such a manifest has version 4, or version 3 with the members of version 4.

It adds these members to :mod:`cursus.formats.metadata.manifest`. Each is omitted if it is zero::

    retention_time       top level   true if the broker stores append times
    instance_id          topic       16-64 characters of A-Z a-z 0-9 _ -
    truncate_revision    topic       revision at the last truncation of this instance
    truncate_epoch       topic       lifecycle epoch that this truncation began
    aggregate_replay     policy      true only with event_sourcing
    snapshot_retention   policy      off | state: retention may remove events that a snapshot covers

An event-sourcing topic may have retention limits. The partitioner may be ``fixed_hash_key``, which
routes like ``hash_key``, and forbids changing the partitioner and the number of partitions.

*Upstream* is the original Cursus broker, which is written in Go. A topic's *revision* increases
with each change of its definition, and its *lifecycle epoch* with each truncation.

Source: docs/spec/later-generations.md, section 2.
"""

import operator
import re
from dataclasses import dataclass, replace
from typing import Any, Final

from cursus.catalogue.findings import FormatError
from cursus.console.display import shorten
from cursus.formats.json import canonical as canonical_json
from cursus.formats.json.canonical import JsonValue
from cursus.formats.json.schema import Member, Reader, Table
from cursus.formats.metadata import manifest as topic_manifest
from cursus.formats.metadata.manifest import Policy, TopicDefinition

VERSIONS: Final = (3, 4)
FIXED_HASH_KEY: Final = "fixed_hash_key"
_INSTANCE_ID: Final = re.compile("[A-Za-z0-9_-]{16,64}")


@dataclass(frozen=True, slots=True)
class LaterTopic:
    """A topic definition, and the members that later releases add to it."""

    definition: TopicDefinition
    instance_id: str = ""
    truncate_revision: int = 0
    truncate_epoch: int = 0
    aggregate_replay: bool = False
    snapshot_retention: str = ""

    def additions(self) -> dict[str, Any]:
        """The added members that are not zero, by name."""
        names = ("instance_id", "truncate_revision", "truncate_epoch", *_POLICY_ADDITIONS)
        return {name: getattr(self, name) for name in names if getattr(self, name)}


@dataclass(frozen=True, slots=True)
class LaterManifest:
    """A decoded manifest. The topics are sorted by name.

    Upstream adds members without a new version. ``unknown_members`` has the topic and the name of
    each one that this release does not know. At the top level, the topic is empty.
    """

    version: int
    retention_time: bool
    topics: dict[str, LaterTopic]
    unknown_members: tuple[tuple[str, str], ...] = ()


def _build_topic(
    policy: dict[str, Any],
    instance_id: str,
    truncate_revision: int,
    truncate_epoch: int,
    **rest: Any,
) -> LaterTopic:
    additions = {name: policy.pop(name) for name in _POLICY_ADDITIONS}
    definition = TopicDefinition(policy=Policy(**policy), **rest)
    return LaterTopic(definition, instance_id, truncate_revision, truncate_epoch, **additions)


_READER: Final = Reader("manifest_json_invalid")
_POLICY_ADDITIONS: Final = {
    "aggregate_replay": Member("bool", omit_empty=True),
    "snapshot_retention": Member("string", omit_empty=True),
}
_POLICY: Final = Table("a policy", **topic_manifest.POLICY.members, **_POLICY_ADDITIONS)
_TOPIC: Final = Table(
    "a topic",
    _build_topic,
    **{**topic_manifest.DEFINITION.members, "policy": Member(_POLICY)},
    instance_id=Member("string", omit_empty=True),
    truncate_revision=Member("u64", omit_empty=True),
    truncate_epoch=Member("u64", omit_empty=True),
)
_ROOT: Final = Table(
    "the manifest", retention_time=Member("bool", omit_empty=True), version="i64", topics="any"
)


def decode(data: bytes) -> LaterManifest:
    """Decode and check a manifest. Raises :class:`FormatError`."""
    if len(data) > topic_manifest.MAX_BYTES:
        raise FormatError("manifest_too_large", "the manifest is too large")
    try:
        document = canonical_json.parse(data)
    except canonical_json.JsonError as error:
        raise error.with_code("manifest_json_invalid") from None
    root = _READER.read_object(document, _ROOT)
    unknown = [("", member) for member in _list_unknown_members(document, _ROOT)]
    if (version := root["version"]) not in VERSIONS:
        text = f"version {version} is unknown"
        raise FormatError("manifest_version_unsupported", text, version=version)
    topics: dict[str, LaterTopic] = {}
    for item in _READER.read_array(root["topics"], "topics"):
        topic: LaterTopic = _READER.read_object(item, _TOPIC)
        name = topic.definition.name
        try:
            unknown += [(name, member) for member in _list_unknown_members(item, _TOPIC)]
            topic = _normalize(topic)
        except FormatError as error:
            text = f'topic "{shorten(name)}": {error.message}'
            raise FormatError(error.code, text, position=None, **error.detail) from None
        _check_additions(topic)
        if name in topics:
            raise FormatError("topic_duplicate", f'topic "{name}" is declared twice')
        topics[name] = topic
    sorted_topics = dict(sorted(topics.items()))
    return LaterManifest(version, root["retention_time"], sorted_topics, tuple(unknown))


def _list_unknown_members(value: JsonValue, table: Table) -> list[str]:
    """Return the names that ``table`` lacks. Raises :class:`FormatError` for a damaged name.

    A name is damaged if it stands in place of a member that upstream always writes, or of one that
    differs from it in one character. Read as absent, an access list would silently be empty.
    """
    members = _READER.read_mapping(value, table.description)
    unknown = [name for name in members if name not in table.members]
    for name in unknown:
        for known, member in table.members.items():
            if known not in members and (not member.omit_empty or _is_misspelling(name, known)):
                text = f'{table.description} has the field "{shorten(name)}" instead of "{known}"'
                raise FormatError("manifest_unknown_field", text, field=name)
    if table is _TOPIC:
        unknown += _list_unknown_members(members.get("policy"), _POLICY)
    return unknown


def _is_misspelling(name: str, known: str) -> bool:
    return len(name) == len(known) and sum(map(operator.ne, name.lower(), known)) <= 1


def without_later_settings(definition: TopicDefinition) -> TopicDefinition:
    """Return the nearest definition that this broker accepts.

    It routes every key to the same partition, and it lets no event expire.
    """
    policy = definition.policy
    if topic_manifest.trim(policy.partitioner).lower() == FIXED_HASH_KEY:
        policy = replace(policy, partitioner="hash_key")
    if definition.event_sourcing:
        # A negative limit stays, because it is invalid in every release.
        hours, size = min(policy.retention_hours, 0), min(policy.retention_bytes, 0)
        policy = replace(policy, retention_hours=hours, retention_bytes=size)
    return replace(definition, policy=policy)


def _normalize(topic: LaterTopic) -> LaterTopic:
    """Apply this broker's rules to all but the later settings. Raises :class:`FormatError`."""
    written = topic.definition.policy
    nearest = without_later_settings(topic.definition)
    topic_manifest.check_required(nearest)
    checked = topic_manifest.normalize(nearest)
    is_fixed = nearest.policy.partitioner != written.partitioner
    policy = replace(
        checked.policy,
        partitioner=FIXED_HASH_KEY if is_fixed else checked.policy.partitioner,
        retention_hours=written.retention_hours,
        retention_bytes=written.retention_bytes,
    )
    retention = topic_manifest.trim(topic.snapshot_retention).lower()
    return replace(
        topic,
        definition=replace(checked, policy=policy),
        snapshot_retention="" if retention == "off" else retention,
    )


def _check_additions(topic: LaterTopic) -> None:
    """Raise :class:`FormatError` if the added members of a topic are invalid."""
    definition, revision, epoch = topic.definition, topic.truncate_revision, topic.truncate_epoch
    # Both numbers start at 1, and a truncation increases both, so each is at least 2 after one.
    truncation_fits = (
        2 <= revision <= definition.revision and epoch >= 2 and epoch == definition.lifecycle_epoch
    )
    may_reclaim_events = (
        definition.event_sourcing
        and definition.policy.cleanup_policy == "delete"
        and not topic.aggregate_replay
    )
    if topic.instance_id and not _INSTANCE_ID.fullmatch(topic.instance_id):
        problem = "an invalid instance_id"
    elif (revision or epoch) and not (topic.instance_id and truncation_fits):
        problem = "a truncate_revision and truncate_epoch that do not fit its other members"
    elif topic.aggregate_replay and not definition.event_sourcing:
        problem = "aggregate_replay without event_sourcing"
    elif topic.snapshot_retention not in {"", "state"}:
        problem = f'the invalid snapshot_retention "{shorten(topic.snapshot_retention)}"'
    elif topic.snapshot_retention and not may_reclaim_events:
        problem = "a snapshot_retention that does not fit its other members"
    else:
        return
    raise FormatError("manifest_json_invalid", f'topic "{definition.name}" has {problem}')
