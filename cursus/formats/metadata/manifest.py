"""Decode, check and encode the topic manifest, ``__topic_metadata.json``, version 3.

The manifest lists every topic of a log directory with its settings.

The file contains one JSON object in UTF-8, with two-space indentation and one newline at the end::

    {
      "version": 3,
      "topics": [                       sorted by name, byte order; [] when empty
        {
          "name": "orders",             1-249 bytes of A-Z a-z 0-9 . _ - =
          "revision": 1,                u64, at least 1: increases with each definition change
          "lifecycle_epoch": 1,         u64, at least 1: increases when the data is truncated
          "partitions": 1,              i64, at least 1
          "replication_factor": 1,      i64, at least 1
          "idempotent": false,
          "event_sourcing": false,
          "policy": {
            "retention_hours": 24,          only when not 0 (0 = broker default)
            "retention_bytes": 1073741824,  only when not 0
            "cleanup_policy": "delete",     delete | compact | delete,compact
            "partitioner": "hash_key",      hash_key | round_robin
            "auth_policy": "open",          open | deny_write | deny_read | acl
            "read_acl": ["alice"],          only when not empty
            "write_acl": ["alice"],         only when not empty
            "min_in_sync_replicas": 1       only when present
          }
        }
      ]
    }

The maximum size is 16 MiB. A broker refuses unknown fields, known fields with different
capitalisation, duplicate keys, numbers with a fraction, and content after the object. If a
manifest has version 1 or 2, only its topic names can be read
(:func:`read_version_and_topic_names`).

In an *event-sourcing* topic, the records of each key are numbered events, which are all kept. The
*internal topic* is ``__consumer_offsets``. *Upstream* Cursus is the original broker in Go.

Source: docs/spec/manifest.md, sections 2, 3, 5.1 and 6; docs/spec/README.md, decisions 16 and 30.
"""

import json
import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import islice
from typing import Any, Final

from cursus import layout
from cursus.catalogue.findings import FormatError
from cursus.console.display import shorten
from cursus.formats.json import canonical as canonical_json
from cursus.formats.json.canonical import INT64, UINT64, JsonError, JsonValue, Number
from cursus.formats.json.schema import Member, Reader, Table, to_json_object
from cursus.formats.metadata.checkpoints import WHITE_SPACE

VERSION: Final = 3
MAX_BYTES: Final = 16_777_216
DEFAULT_PARTITIONS: Final = 4
DEFAULT_REPLICATION_FACTOR: Final = 3

_NAME: Final = re.compile("[A-Za-z0-9._=-]*")
_PARTITIONERS: Final = ("hash_key", "round_robin")
_AUTH_POLICIES: Final = ("open", "deny_write", "deny_read", "acl")
#: Names that the broker uses for its own files. CREATE refuses these names, but an existing
#: manifest can contain them.
RESERVED_NAMES: Final = frozenset(
    {
        layout.MANIFEST,
        layout.MANIFEST_TEMP,
        layout.JOURNAL,
        layout.LOG_DIR_LOCK,
        layout.RAFT,
    }
)


@dataclass(frozen=True, slots=True)
class Policy:
    """The policy of a topic. ``min_in_sync_replicas`` is optional."""

    retention_hours: int = 0
    retention_bytes: int = 0
    cleanup_policy: str = "delete"
    partitioner: str = "hash_key"
    auth_policy: str = "open"
    read_acl: tuple[str, ...] = ()
    write_acl: tuple[str, ...] = ()
    min_in_sync_replicas: int | None = None


INTERNAL_POLICY: Final = Policy(cleanup_policy="compact")


@dataclass(frozen=True, slots=True)
class TopicDefinition:
    """The definition of one topic.

    In a definition that has not been normalised, zero means "not given".
    """

    name: str = ""
    revision: int = 0
    lifecycle_epoch: int = 0
    partitions: int = 0
    replication_factor: int = 0
    idempotent: bool = False
    event_sourcing: bool = False
    policy: Policy = field(default_factory=Policy)


@dataclass(frozen=True, slots=True)
class Manifest:
    """A decoded manifest. The topics are sorted by name."""

    definitions: tuple[TopicDefinition, ...]


def trim(text: str) -> str:
    """Remove whitespace from both ends of ``text``, with the same rules as upstream Cursus."""
    return text.strip(WHITE_SPACE)


# -- rules ---------------------------------------------------------------------


def check_topic_name(name: str) -> None:
    """Check a topic name.

    Raises :class:`FormatError` with the codes of docs/spec/manifest.md, section 2.1.
    """
    if not name:
        raise FormatError("topic_name_empty", "topic name is empty")
    if len(name.encode("utf-8", "surrogateescape")) > 249:
        raise FormatError("topic_name_too_long", "topic name has more than 249 bytes")
    if name in {".", ".."}:
        raise FormatError("topic_name_reserved", f'topic name "{name}" is reserved')
    if not _NAME.fullmatch(name):
        raise FormatError(
            "topic_name_invalid_character",
            "topic name holds a character outside A-Z a-z 0-9 . _ - =",
        )


def normalize_cleanup_policy(value: str) -> str:
    """Return the canonical cleanup policy.

    Raises :class:`FormatError` ``cleanup_policy_invalid``.
    """
    parts = {trim(part) for part in trim(value).lower().split(",")}
    if not parts <= {"delete", "compact"}:
        raise FormatError(
            "cleanup_policy_invalid",
            f'cleanup policy "{shorten(value)}" is not delete, compact or both',
        )
    return ",".join(name for name in ("delete", "compact") if name in parts)


def _normalize_choice(value: str, allowed: tuple[str, ...], code: str) -> str:
    """Normalise ``value`` and check that it is allowed. An empty value means the first choice."""
    if value == "":
        return allowed[0]
    choice = trim(value).lower()
    if choice not in allowed:
        raise FormatError(code, f'"{shorten(value)}" is not one of {allowed}')
    return choice


def normalize_policy(policy: Policy) -> Policy:
    """Check a policy, and return it in canonical form.

    Source: docs/spec/manifest.md, section 2.2, item 5.
    """
    cleanup = normalize_cleanup_policy(policy.cleanup_policy) if policy.cleanup_policy else "delete"
    partitioner = _normalize_choice(policy.partitioner, _PARTITIONERS, "partitioner_invalid")
    auth = _normalize_choice(policy.auth_policy, _AUTH_POLICIES, "auth_policy_invalid")
    if policy.retention_hours < 0:
        raise FormatError("retention_hours_negative", "retention_hours is negative")
    if policy.retention_bytes < 0:
        raise FormatError("retention_bytes_negative", "retention_bytes is negative")
    if policy.min_in_sync_replicas is not None and policy.min_in_sync_replicas < 1:
        raise FormatError("min_in_sync_replicas_invalid", "min_in_sync_replicas is below 1")
    return replace(policy, cleanup_policy=cleanup, partitioner=partitioner, auth_policy=auth)


def normalize(definition: TopicDefinition) -> TopicDefinition:
    """Check a definition, and return it in canonical form.

    The checks are in the order of docs/spec/manifest.md, section 2.2. Raises :class:`FormatError`
    for the first violated rule.
    """
    check_topic_name(definition.name)
    if definition.partitions <= 0:
        raise FormatError(
            "partitions_invalid",
            f'topic "{definition.name}" has {definition.partitions} partitions',
        )
    if definition.replication_factor < 0:
        raise FormatError("replication_factor_invalid", "replication factor is negative")
    policy = normalize_policy(definition.policy)
    if (
        definition.event_sourcing
        and definition.name != layout.INTERNAL_TOPIC
        and (policy.retention_hours > 0 or policy.retention_bytes > 0)
    ):
        raise FormatError(
            "event_topic_retention_forbidden",
            f'event-sourcing topic "{definition.name}" has a retention limit',
        )
    return replace(
        definition,
        replication_factor=definition.replication_factor or DEFAULT_REPLICATION_FACTOR,
        revision=definition.revision or 1,
        lifecycle_epoch=definition.lifecycle_epoch or 1,
        policy=policy,
    )


def check_internal_contract(definition: TopicDefinition) -> None:
    """Check the definition of ``__consumer_offsets``, which has a fixed mode and policy.

    Source: docs/spec/manifest.md, section 2.3.
    """
    if definition.name != layout.INTERNAL_TOPIC:
        return
    if definition.idempotent or definition.event_sourcing:
        raise FormatError(
            "internal_topic_contract_mismatch",
            "internal topic must be neither idempotent nor event-sourcing",
            mode=True,
        )
    if definition.policy != INTERNAL_POLICY:
        raise FormatError(
            "internal_topic_contract_mismatch",
            "internal topic does not have its fixed policy",
            mode=False,
        )


def check_compaction(definition: TopicDefinition) -> None:
    """Refuse compaction for an event-sourcing topic, because it must retain all events.

    Raises :class:`FormatError` ``event_topic_compaction_forbidden``.
    """
    if definition.event_sourcing and "compact" in definition.policy.cleanup_policy:
        raise FormatError(
            "event_topic_compaction_forbidden",
            f'event-sourcing topic "{definition.name}" is compacted',
        )


# -- reading -------------------------------------------------------------------


def unknown_field_error(name: str, table: Table) -> FormatError:
    """Return the error for a member that ``table`` does not have."""
    message = f'unknown field "{shorten(name)}" in {table.description}'
    return FormatError("manifest_unknown_field", message, field=name)


_READER: Final = Reader("manifest_json_invalid", unknown_field_error)
#: The members in the order in which they are written.
POLICY: Final = Table(
    "a policy",
    Policy,
    retention_hours=Member("i64", omit_empty=True),
    retention_bytes=Member("i64", omit_empty=True),
    cleanup_policy="string",
    partitioner="string",
    auth_policy="string",
    read_acl=Member("string", container="tuple", omit_empty=True),
    write_acl=Member("string", container="tuple", omit_empty=True),
    min_in_sync_replicas=Member("i64", omit_empty=True, nullable=True),
)
DEFINITION: Final = Table(
    "a topic",
    TopicDefinition,
    name="string",
    revision="u64",
    lifecycle_epoch="u64",
    partitions="i64",
    replication_factor="i64",
    idempotent="bool",
    event_sourcing="bool",
    policy=POLICY,
)
_ROOT: Final = Table("the manifest", version="i64", topics="any")


def decode(data: bytes, *, whole_definition_rules: bool = True) -> Manifest:
    """Decode a manifest of version 3.

    By default, all rules are checked here, as the inspector needs. A broker applies two of them,
    :func:`check_internal_contract` and :func:`check_compaction`, only later, when it restores the
    topics. Pass ``whole_definition_rules=False`` to leave out those two, and to get the error that
    a broker would report first (docs/spec/manifest.md, sections 2.2 and 3.1).

    Raises :class:`FormatError` with the codes of docs/spec/manifest.md, section 3.1. The
    ``position`` of the error is the byte position of the problem in ``data``, or ``None`` if the
    problem is not at one position.
    """
    if len(data) > MAX_BYTES:
        raise FormatError("manifest_too_large", f"manifest is over {MAX_BYTES} bytes")
    value, end = _parse_first_value(data)
    root = _READER.read_object(value, _ROOT)
    version = root["version"]
    items = _READER.read_array(root["topics"], "topics")
    definitions = [
        _with_topic_position(data, items, index, partial(_READER.read_object, item, DEFINITION))
        for index, item in enumerate(items)
    ]
    if end != len(data):
        raise FormatError(
            "manifest_trailing_content",
            f"{len(data) - end} bytes follow the manifest",
            position=end,
            length=len(data) - end,
        )
    if version != VERSION:
        raise FormatError(
            "manifest_version_unsupported",
            f"unsupported topic metadata version {version}; clean bootstrap required",
            version=version,
        )
    # The inspector first checks the required numeric fields of all topics. A broker checks one
    # topic after another.
    if whole_definition_rules:
        for index, definition in enumerate(definitions):
            _with_topic_position(data, items, index, partial(check_required, definition))
    definitions_by_name: dict[str, TopicDefinition] = {}
    for index, definition in enumerate(definitions):
        _with_topic_position(
            data,
            items,
            index,
            partial(validate_and_add, definition, definitions_by_name, whole_definition_rules),
        )
    return Manifest(tuple(definitions_by_name[name] for name in sorted(definitions_by_name)))


def _with_topic_position[Result](
    data: bytes,
    items: list[JsonValue],
    index: int,
    check: Callable[[], Result],
) -> Result:
    """Run ``check`` for the topic ``items[index]``. Add its index and position to an error."""
    try:
        return check()
    except FormatError as error:
        position = None
        if isinstance(items[index], dict):
            earlier_objects = sum(isinstance(item, dict) for item in items[:index])
            # Topics are at nesting level 3: in the list ``topics`` of the outermost object.
            starts = canonical_json.find_object_starts(data, depth=3)
            position = next(islice(starts, earlier_objects, None), None)
        text = f"topics[{index}]: {error.message}"
        raise FormatError(error.code, text, position=position, **error.detail) from None


def check_required(definition: TopicDefinition) -> None:
    """Raise :class:`FormatError` if the revision, replication factor or lifecycle epoch is 0."""
    for code, value in (
        ("topic_revision_missing", definition.revision),
        ("topic_replication_factor_missing", definition.replication_factor),
        ("topic_lifecycle_epoch_missing", definition.lifecycle_epoch),
    ):
        if value == 0:
            problem = code.removeprefix("topic_").replace("_", " ")
            raise FormatError(code, f'topic "{shorten(definition.name)}": {problem}')


def validate_and_add(
    definition: TopicDefinition,
    definitions_by_name: dict[str, TopicDefinition],
    whole_definition_rules: bool,
) -> None:
    """Check a definition, and add it in canonical form. Raises :class:`FormatError`.

    :func:`decode` explains ``whole_definition_rules``.
    """
    # The callers that pass True do not need this check: ``decode`` has run it for all topics
    # already, and ``encode`` lets ``normalize`` replace missing numbers with their defaults.
    if not whole_definition_rules:
        check_required(definition)
    normalized = normalize(definition)
    if whole_definition_rules:
        check_internal_contract(normalized)
    if normalized.name in definitions_by_name:
        raise FormatError("topic_duplicate", f'topic "{normalized.name}" is declared twice')
    if whole_definition_rules:
        check_compaction(normalized)
    definitions_by_name[normalized.name] = normalized


def _parse_first_value(data: bytes) -> tuple[JsonValue, int]:
    try:
        return canonical_json.parse_prefix(data)
    except JsonError as error:
        raise error.with_code("manifest_json_invalid") from None


def decode_reencoded(data: bytes) -> tuple[TopicDefinition, ...] | None:
    """Return the topics of a manifest whose only fault is its encoding, or else ``None``."""
    try:
        return decode(data.decode(json.detect_encoding(data)).encode()).definitions
    except UnicodeError, FormatError:
        return None


def read_version_and_topic_names(data: bytes) -> tuple[int | None, tuple[str, ...]]:
    """Return the version and the topic names of a manifest of any version.

    Use this function for a manifest that :func:`decode` refuses. It ignores unreadable parts and
    never raises an error.
    """
    try:
        value, _ = canonical_json.parse_prefix(data[: MAX_BYTES + 1])
    except JsonError:
        return None, ()
    if not isinstance(value, dict):
        return None, ()
    version: int | None = None
    version_value = value.get("version")
    if isinstance(version_value, Number):
        try:
            version = version_value.as_int(*INT64)
        except ValueError:
            version = None
    topics = value.get("topics")
    names = {
        name
        for item in (topics if isinstance(topics, list) else [])
        if isinstance(item, dict) and isinstance(name := item.get("name"), str)
    }
    return version, tuple(sorted(names, key=layout.name_sort_key))


#: Later upstream releases also write these members under version 3.
_LATER_MEMBER: Final = re.compile(
    rb'"(retention_time|instance_id|truncate_revision|truncate_epoch|aggregate_replay'
    rb'|snapshot_retention)"\s*:'
)


def describe_later_format(data: bytes) -> str | None:
    """Say what shows that a later release wrote this manifest, or return ``None``.

    Source: docs/spec/later-generations.md, section 2.
    """
    version, _ = read_version_and_topic_names(data)
    if version is not None and version != VERSION:
        return f"manifest version {version}" if version > VERSION else None
    member = _LATER_MEMBER.search(data)
    return f"{member[1].decode()} in the manifest" if member else None


# -- writing -------------------------------------------------------------------


def encode(definitions: Iterable[TopicDefinition]) -> bytes:
    """Check all definitions, and encode them as a canonical manifest.

    Raises :class:`FormatError`.
    """
    checked: dict[str, TopicDefinition] = {}
    for definition in definitions:
        validate_and_add(definition, checked, whole_definition_rules=True)
    data = canonical_json.encode_pretty(
        {
            "version": VERSION,
            "topics": [to_json_object(checked[name], DEFINITION) for name in sorted(checked)],
        }
    )
    if len(data) > MAX_BYTES:
        raise FormatError("manifest_too_large", f"manifest is over {MAX_BYTES} bytes")
    return data


# -- patches -------------------------------------------------------------------


def patch(
    current: TopicDefinition | None, name: str, requested: Mapping[str, Any]
) -> tuple[TopicDefinition, bool]:
    """Apply a create request to a topic. Returns the definition, and whether it has changed.

    ``requested`` contains only the fields that are in the request (docs/spec/manifest.md, section
    5.1). They are applied even if they are zero, false or empty. Raises :class:`FormatError` for
    the first violated rule.
    """
    # For a new topic, ``normalize`` adds the other defaults below.
    base = normalize(current) if current else TopicDefinition(name, partitions=DEFAULT_PARTITIONS)
    changes: dict[str, Any] = {}
    if "partitions" in requested:
        if requested["partitions"] <= 0:
            raise FormatError("partitions_invalid", "the number of partitions must be positive")
        if current is not None and requested["partitions"] < base.partitions:
            raise FormatError("partitions_decrease_forbidden", "a topic cannot lose partitions")
        changes["partitions"] = requested["partitions"]
    if "replication_factor" in requested:
        if requested["replication_factor"] <= 0:
            raise FormatError("replication_factor_invalid", "replication factor must be positive")
        if current is not None and requested["replication_factor"] != base.replication_factor:
            raise FormatError("replication_factor_immutable", "replication factor cannot change")
        changes["replication_factor"] = requested["replication_factor"]
    for flag, code in (
        ("idempotent", "idempotent_immutable"),
        ("event_sourcing", "event_sourcing_immutable"),
    ):
        if flag in requested:
            if current is not None and requested[flag] != getattr(base, flag):
                raise FormatError(code, f"{flag} cannot change")
            changes[flag] = requested[flag]
    policy: dict[str, Any] = {
        key: tuple(value) if key in {"read_acl", "write_acl"} else value
        for key, value in requested.items()
        if key in POLICY.members
    }
    result = normalize(replace(base, **changes, policy=replace(base.policy, **policy)))
    check_internal_contract(result)
    check_compaction(result)
    if current is None:
        return result, True
    if result == base:
        return base, False
    if base.revision == UINT64[1]:
        raise FormatError("revision_overflow", "the revision of the topic cannot grow any more")
    return replace(result, revision=base.revision + 1), True


# -- encoding only the topics that have changed (docs/spec/manifest.md, section 2) ------

#: The text before and after the list of topics.
_HEAD, _TAIL = encode(()).split(b"[]")
_BEFORE_TOPICS: Final = _HEAD + b"[\n"
_AFTER_TOPICS: Final = b"\n  ]" + _TAIL


@dataclass(frozen=True, slots=True)
class _EncodedTopic:
    definition: TopicDefinition
    data: bytes


class ManifestEncoder:
    """Encodes the manifest repeatedly, and reuses the bytes of topics that have not changed.

    The results and errors are those of :func:`cursus.formats.metadata.manifest.encode`.
    """

    def __init__(self) -> None:
        self._entries: dict[str, _EncodedTopic] = {}

    def encode(self, definitions: Mapping[str, TopicDefinition]) -> bytes:
        """Encode definitions, which are given by name."""
        entries = self._entries
        for name, definition in definitions.items():
            if (entry := entries.get(name)) is None or entry.definition is not definition:
                data = encode([definition])[len(_BEFORE_TOPICS) : -len(_AFTER_TOPICS)]
                entries[name] = _EncodedTopic(definition, data)
        if len(entries) > len(definitions):  # some topics were deleted
            entries = self._entries = {name: entries[name] for name in definitions}
        topics = b",\n".join([entries[name].data for name in sorted(entries)])
        if not topics or len(_BEFORE_TOPICS) + len(topics) + len(_AFTER_TOPICS) > MAX_BYTES:
            return encode(definitions.values())  # writes the empty list, or raises the error
        return b"".join((_BEFORE_TOPICS, topics, _AFTER_TOPICS))
