"""Decode the topic manifest of later upstream releases, for the startup check and the inspector.

Such a manifest has version 4, or version 3 with the members of version 4.

It adds these members to :mod:`cursus.formats.metadata.manifest`. Each is omitted if it is zero::

    retention_time       top level   true if the broker stores append times
    instance_id          topic       16-64 characters of A-Z a-z 0-9 _ -
    truncate_revision    topic       revision at the last truncation of this instance
    truncate_epoch       topic       lifecycle epoch that this truncation began
    aggregate_replay     policy      true only with event_sourcing

*Upstream* is the original Cursus broker, which is written in Go. A topic's *revision* increases
with each change of its definition, and its *lifecycle epoch* with each truncation.

Source: docs/spec/later-generations.md, section 2.
"""

import re
from dataclasses import dataclass
from typing import Any, Final

from cursus.catalogue.findings import FormatError
from cursus.formats.json import canonical as canonical_json
from cursus.formats.json.schema import Member, Reader, Table
from cursus.formats.metadata import manifest as topic_manifest
from cursus.formats.metadata.manifest import Policy, TopicDefinition

VERSIONS: Final = (3, 4)
_INSTANCE_ID: Final = re.compile("[A-Za-z0-9_-]{16,64}")


@dataclass(frozen=True, slots=True)
class LaterTopic:
    """A topic definition, and the members that later releases add to it."""

    definition: TopicDefinition
    instance_id: str = ""
    truncate_revision: int = 0
    truncate_epoch: int = 0
    aggregate_replay: bool = False

    def additions(self) -> dict[str, Any]:
        """The added members that are not zero, by name."""
        names = ("instance_id", "truncate_revision", "truncate_epoch", "aggregate_replay")
        return {name: getattr(self, name) for name in names if getattr(self, name)}


@dataclass(frozen=True, slots=True)
class LaterManifest:
    """A decoded manifest. The topics are sorted by name."""

    version: int
    retention_time: bool
    topics: dict[str, LaterTopic]


def _build_topic(
    policy: dict[str, Any],
    instance_id: str,
    truncate_revision: int,
    truncate_epoch: int,
    **rest: Any,
) -> LaterTopic:
    aggregate_replay = policy.pop("aggregate_replay")
    definition = TopicDefinition(policy=Policy(**policy), **rest)
    return LaterTopic(definition, instance_id, truncate_revision, truncate_epoch, aggregate_replay)


_READER: Final = Reader("manifest_json_invalid", topic_manifest.unknown_field_error)
_POLICY: Final = Table("a policy", **topic_manifest.POLICY.members, aggregate_replay="bool")
_TOPIC: Final = Table(
    "a topic",
    _build_topic,
    **{**topic_manifest.DEFINITION.members, "policy": Member(_POLICY)},
    instance_id="string",
    truncate_revision="u64",
    truncate_epoch="u64",
)
_ROOT: Final = Table("the manifest", retention_time="bool", version="i64", topics="any")


def decode(data: bytes) -> LaterManifest:
    """Decode and check a manifest. Raises :class:`FormatError`."""
    if len(data) > topic_manifest.MAX_BYTES:
        raise FormatError("manifest_too_large", "the manifest is too large")
    try:
        root = _READER.read_object(canonical_json.parse(data), _ROOT)
    except canonical_json.JsonError as error:
        raise error.with_code("manifest_json_invalid") from None
    if root["version"] not in VERSIONS:
        raise FormatError("manifest_version_unsupported", f"version {root['version']} is unknown")
    definitions: dict[str, TopicDefinition] = {}
    topics = {}
    for item in _READER.read_array(root["topics"], "topics"):
        topic: LaterTopic = _READER.read_object(item, _TOPIC)
        topic_manifest.validate_and_add(topic.definition, definitions, whole_definition_rules=False)
        _check_additions(topic)
        name = topic.definition.name
        topics[name] = LaterTopic(definitions[name], **topic.additions())
    return LaterManifest(root["version"], root["retention_time"], dict(sorted(topics.items())))


def _check_additions(topic: LaterTopic) -> None:
    """Raise :class:`FormatError` if the added members of a topic are invalid."""
    definition, revision, epoch = topic.definition, topic.truncate_revision, topic.truncate_epoch
    # Both numbers start at 1, and a truncation increases both, so each is at least 2 after one.
    truncation_fits = (
        2 <= revision <= definition.revision and epoch >= 2 and epoch == definition.lifecycle_epoch
    )
    if topic.instance_id and not _INSTANCE_ID.fullmatch(topic.instance_id):
        problem = "an invalid instance_id"
    elif (revision or epoch) and not (topic.instance_id and truncation_fits):
        problem = "a truncate_revision and truncate_epoch that do not fit its other members"
    elif topic.aggregate_replay and not definition.event_sourcing:
        problem = "aggregate_replay without event_sourcing"
    else:
        return
    raise FormatError("manifest_json_invalid", f'topic "{definition.name}" has {problem}')
