"""Commands about topics: create, alter, delete, truncate, list, describe.

In responses, ``leo`` is the log end offset and ``hwm`` is the high watermark.

Source: docs/spec/wire-v2.md, section 8.1; docs/spec/broker.md, section 7; docs/spec/README.md,
decisions 45, 52 and 53.
"""

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import Any, Final, NamedTuple

from cursus import layout
from cursus.broker.partition.partition import Key
from cursus.broker.topics import Topics
from cursus.catalogue.findings import FormatError
from cursus.formats.consumer_offsets.keys import DEFAULT_GROUP
from cursus.formats.json import canonical as canonical_json
from cursus.formats.json.schema import to_json_object
from cursus.formats.metadata import manifest
from cursus.formats.metadata.manifest import TopicDefinition
from cursus.formats.metadata.topic_changes import Intent
from cursus.server.context.auth import may_use
from cursus.server.context.request import Call
from cursus.server.context.responses import (
    Outcome,
    RefusalError,
    describe_later_feature,
    ok,
    refuse,
)
from cursus.storage.errors import StoreError
from cursus.storage.log.partition_log import PartitionLog
from cursus.storage.log.time_search import TimeSearch
from cursus.wire.arguments import (
    EXISTING_TOPIC_FIELD,
    NEW_TOPIC_FIELD,
    STORED_FIELD,
    parse_signed,
    parse_unsigned,
)
from cursus.wire.reasons import INVALID_FIELD

_USAGE: Final = {
    "CREATE": "CREATE topic=<name> [partitions=<N>]",
    "DELETE": "DELETE topic=<name>",
    "TRUNCATE": "TRUNCATE topic=<name> expected_revision=<N>",
    "DESCRIBE": "DESCRIBE topic=<name>",
}
#: This broker has one copy of each partition.
_REPLICAS: Final = 1


# -- parsing a request ---------------------------------------------------------------------


def _require_topic(call: Call) -> str:
    name = call.get("topic")
    if not name:
        raise refuse("missing_topic", expected=_USAGE[call.command.name])
    return name


def _require_valid_name(name: str) -> str:
    try:
        manifest.check_topic_name(name)
    except FormatError as error:
        raise refuse("invalid_topic_name", topic=name, reason=error.message) from None
    return name


def _parse_positive(text: str) -> int:
    value = parse_signed(text)
    if value is None or value <= 0:
        raise ValueError("must be a positive integer")
    return value


def _parse_boolean(text: str) -> bool:
    value = {"true": True, "false": False}.get(text.strip().lower())
    if value is None:
        raise ValueError(text)
    return value


def _parse_number(text: str) -> int:
    value = parse_signed(text)
    if value is None:
        raise ValueError(text)
    return value


def _make_choice_parser(setting_name: str, *allowed: str) -> Callable[[str], str]:
    def parse(text: str) -> str:
        value = text.strip().lower()
        if value not in allowed:
            raise ValueError(f"invalid {setting_name} {text}")
        return value

    return parse


def _parse_cleanup_policy(text: str) -> str:
    try:
        return manifest.normalize_cleanup_policy(text)
    except FormatError:
        raise ValueError(f"invalid cleanup policy {text}") from None


def _parse_names(text: str) -> tuple[str, ...]:
    return tuple(name for item in text.split(",") if (name := item.strip()))


class _Field(NamedTuple):
    """How to parse a field of CREATE, and how to refuse it if ``parse`` raises ``ValueError``."""

    parse: Callable[[str], Any]
    error_code: str = ""
    #: Whether the refusal has the message of the error, instead of the invalid value.
    gives_reason: bool = False


_parse_partitioner = _make_choice_parser("partitioner", "hash_key", "round_robin")
_parse_auth_policy = _make_choice_parser("auth policy", "open", "deny_write", "deny_read", "acl")
#: The fields of CREATE, in the order in which they are checked.
_FIELDS: Final = {
    "partitions": _Field(_parse_positive, "invalid_partitions", gives_reason=True),
    "replication_factor": _Field(_parse_positive, "invalid_replication_factor", gives_reason=True),
    "idempotent": _Field(_parse_boolean, "invalid_idempotent"),
    "event_sourcing": _Field(_parse_boolean, "invalid_event_sourcing"),
    "min_in_sync_replicas": _Field(_parse_positive, "invalid_min_in_sync_replicas"),
    "cleanup_policy": _Field(_parse_cleanup_policy, "invalid_topic_policy", gives_reason=True),
    "retention_hours": _Field(_parse_number, "invalid_retention_hours"),
    "retention_bytes": _Field(_parse_number, "invalid_retention_bytes"),
    "partitioner": _Field(_parse_partitioner, "invalid_topic_policy", gives_reason=True),
    "auth_policy": _Field(_parse_auth_policy, "invalid_topic_policy", gives_reason=True),
    "read_acl": _Field(_parse_names),
    "write_acl": _Field(_parse_names),
}


def _refuse_later_settings(arguments: Mapping[str, str]) -> None:
    """Refuse a setting of later upstream releases. Clients may always send its default."""
    for name, text in arguments.items():
        match name, text.lower():
            case ("snapshot_retention", "" | "off") | ("aggregate_replay", "" | "false"):
                continue
            case ("snapshot_retention" | "aggregate_replay", _) | ("partitioner", "fixed_hash_key"):
                reason = describe_later_feature(f"the setting {name}={text}")
                raise refuse("invalid_topic_policy", field=name, reason=reason)


def _parse_settings(arguments: Mapping[str, str]) -> dict[str, Any]:
    """Return the topic settings from the request."""
    _refuse_later_settings(arguments)
    settings: dict[str, Any] = {}
    for name, field in _FIELDS.items():
        if name not in arguments:
            continue
        text = arguments[name]
        try:
            settings[name] = field.parse(text)
        except ValueError as error:
            details = {"reason": str(error)} if field.gives_reason else {"value": text}
            if field.error_code == "invalid_topic_policy":
                details["field"] = name
            raise refuse(field.error_code, **details) from None
    _check_min_replicas(settings.get("min_in_sync_replicas"))
    return settings


def _check_min_replicas(requested: int | None) -> None:
    if requested is not None and requested > _REPLICAS:
        raise refuse("invalid_min_in_sync_replicas", value=requested, replication_factor=_REPLICAS)


# -- create and alter ----------------------------------------------------------------------


def _parse_intent(call: Call) -> tuple[str, Intent]:
    """Return the topic of a CREATE, and what the field that names it allows."""
    if name := call.get(NEW_TOPIC_FIELD):
        return name, "create"
    if name := call.get(EXISTING_TOPIC_FIELD):
        return name, "alter"
    return _require_topic(call), "create_or_alter"


async def create(call: Call) -> bytes:
    """Create a topic, or change the given settings of an existing topic."""
    name, intent = _parse_intent(call)
    call.services.refuse_if_unavailable(_require_valid_name(name))
    settings = _parse_settings(call.arguments)
    stored = call.get(STORED_FIELD) == "true"
    lifecycle = call.services.storage.lifecycle
    try:
        change = await lifecycle.define_topic(
            name, settings, intent, stored=stored, by=call.session.actor
        )
    except (FormatError, StoreError) as error:
        raise _create_error(name, error) from error
    if change.created:
        # It is not an error if the default group is already registered for a different topic.
        with suppress(StoreError):
            await lifecycle.register_group(DEFAULT_GROUP, name)
    definition = change.definition
    min_replicas = definition.policy.min_in_sync_replicas
    return ok(
        topic=name,
        partitions=definition.partitions,
        **_policy_fields(definition),
        **_definition_fields(definition),
        min_in_sync_replicas=min_replicas or "default",
        effective_min_in_sync_replicas=min_replicas or call.services.config.min_insync_replicas,
    )


#: Error codes of the storage for invalid policies, each with the name of the invalid field.
_POLICY_REFUSALS: Final = {
    "auth_policy_invalid": "",
    "event_topic_compaction_forbidden": "cleanup_policy",
    "internal_topic_contract_mismatch": "",
    "retention_hours_negative": "",
    "retention_bytes_negative": "",
}


def _create_error(name: str, error: FormatError | StoreError) -> RefusalError:
    if error.code == "topic_not_found":
        return refuse(error.code, topic=name)
    if error.code == "topic_exists":
        return refuse(error.code, topic=name, reason=error.detail["conflict"])
    if error.code == "event_topic_retention_forbidden":
        feature = "retention_hours or retention_bytes on an event-sourcing topic"
        return refuse("invalid_topic_policy", reason=describe_later_feature(feature))
    if error.code in _POLICY_REFUSALS:
        field = _POLICY_REFUSALS[error.code]
        extra_fields = {"field": field} if field else {}
        return refuse("invalid_topic_policy", reason=error.message, **extra_fields)
    is_invalid = error.code in {"topic_name_reserved_by_broker", "topic_capacity_exceeded"}
    extra_fields = {INVALID_FIELD: "true"} if is_invalid else {}
    return refuse("create_topic_failed", topic=name, reason=error.message, **extra_fields)


async def alter(call: Call) -> bytes:
    """Set how many replicas ``acks=all`` needs, or restore the broker's default."""
    name = _require_valid_name(call.require("topic"))
    _refuse_later_settings(call.arguments)
    text = call.require("min_in_sync_replicas")
    requested = None
    if text.strip().lower() != "default":
        requested = parse_signed(text)
        if requested is None or requested < 1:
            raise refuse("invalid_min_in_sync_replicas", value=text)
    call.services.require_topic(name)
    _check_min_replicas(requested)
    settings = {"min_in_sync_replicas": requested}
    try:
        await call.services.storage.lifecycle.alter_topic(name, settings, by=call.session.actor)
    except (FormatError, StoreError) as error:
        raise refuse("alter_topic_config_failed", reason=error.message) from error
    return ok(
        topic=name,
        min_in_sync_replicas=requested or "default",
        effective_min_in_sync_replicas=requested or call.services.config.min_insync_replicas,
    )


# -- delete and truncate -------------------------------------------------------------------


async def delete(call: Call) -> bytes:
    """Delete a topic with its records and its groups."""
    name = _require_valid_name(_require_topic(call))
    if name == layout.INTERNAL_TOPIC:
        raise refuse("internal_topic_delete_forbidden", topic=name)
    try:
        if_exists = _parse_boolean(call.arguments.get("if_exists", "false"))
    except ValueError:
        raise refuse("invalid_if_exists", value=call.get("if_exists")) from None
    services = call.services
    existed = services.has_topic(name)
    if not existed and not services.storage.lifecycle.is_partly_deleted(name):
        return _respond_to_missing_topic(name, if_exists)
    try:
        with services.lifecycle_operation(name, "delete"):
            cleaned_up = await services.storage.lifecycle.delete_topic(name, by=call.session.actor)
    except StoreError as error:
        if error.code == "topic_not_found":  # a concurrent request has deleted the topic
            return _respond_to_missing_topic(name, if_exists)
        if not existed or services.has_topic(name):
            code = (
                "topic_delete_blocked"
                if error.code in _TOPIC_IN_USE_CODES
                else "delete_topic_failed"
            )
            raise refuse(code, topic=name, reason=error.message) from error
        cleaned_up = False  # the topic is deleted, but its directory or one of its groups remains
    return ok(topic=name, deleted=existed) + (b"" if cleaned_up else b" cleanup_pending=true")


def _respond_to_missing_topic(name: str, if_exists: bool) -> bytes:
    if not if_exists:
        raise refuse("topic_not_found", topic=name)
    return ok(topic=name, deleted=False)


#: Error codes for a topic that a transaction, a group or another operation is using.
_TOPIC_IN_USE_CODES: Final = frozenset(
    {"topic_referenced", "group_has_active_members", "topic_lifecycle_in_progress"}
)


async def truncate(call: Call) -> bytes:
    """Remove every record of a topic. Its partitions start again at offset 0."""
    name = _require_valid_name(_require_topic(call))
    if name == layout.INTERNAL_TOPIC:
        raise refuse("internal_topic_truncate_forbidden", topic=name)
    text = call.require("expected_revision")
    revision = parse_unsigned(text)
    if not revision:
        raise refuse("invalid_expected_revision", value=text)
    services = call.services
    try:
        with services.lifecycle_operation(name, "truncate"):
            definition = await services.storage.lifecycle.truncate_topic(
                name, revision, by=call.session.actor
            )
    except StoreError as error:
        if error.code == "topic_not_found":
            raise refuse("topic_not_found", topic=name) from error
        reason = error.message
        if error.code == "topic_revision_conflict":
            raise refuse(error.code, topic=name, expected=revision, reason=reason) from error
        code = (
            "topic_truncate_blocked"
            if error.code in _TOPIC_IN_USE_CODES
            else "truncate_topic_failed"
        )
        raise refuse(code, topic=name, reason=reason) from error
    return ok(
        topic=name,
        truncated=True,
        revision=definition.revision,
        lifecycle_epoch=definition.lifecycle_epoch,
        leo=0,
        hwm=0,
    )


# -- queries -------------------------------------------------------------------------------


def list_topics(call: Call) -> bytes:
    """Return the names of the topics that the sender may read."""
    definitions = call.services.storage.topics.definitions
    principal = call.session.principal
    names = sorted(
        name for name, definition in definitions.items() if may_use(definition, principal, "read")
    )
    return ok(count=len(names), topics=",".join(names))


def describe(call: Call) -> bytes:
    """Return a topic with its partitions, as JSON.

    The policy of a topic guards its records, not its definition (docs/spec/README.md, decision 92).
    """
    name = _require_topic(call)
    definition = call.services.require_topic(name)
    partitions = [
        {"id": number, "leader": "", "replicas": None, "isr": None, "leo": log.next, "hwm": log.hwm}
        for number, log in enumerate(call.services.partition_logs(definition))
    ]
    document: dict[str, Any] = {
        "status": "OK",
        "topic": name,
        "definition": to_json_object(definition, manifest.DEFINITION),
        "partitions": partitions,
        "policy": to_json_object(definition.policy, manifest.POLICY),
    }
    return canonical_json.encode_pretty(document)


def metadata(call: Call) -> bytes:
    """Return the partitions of a topic, each with the address of its broker."""
    name = call.require("topic")
    definition = call.services.require_topic(name)
    host, port = call.services.address
    count = definition.partitions
    return ok(
        topic=name,
        partitions=count,
        leaders=",".join([f"{host}:{port}"] * count),
        epochs=",".join(["0"] * count),
        **_definition_fields(definition),
        **_policy_fields(definition),
    )


def list_offsets(call: Call) -> Outcome:
    """Return the first offset, high watermark and log end offset of each partition of a topic.

    With ``count_from``, also count the offsets from there on that are not transaction markers, up
    to ``count_to`` or the high watermark. With ``since``, also find where the records from that
    second on begin. Upstream Cursus ignores these three fields.
    """
    name = call.require("topic")
    definition = call.services.require_readable_topic(name, call.session)
    logs = dict(enumerate(call.services.partition_logs(definition)))
    text = call.get("partition")
    if text:
        partition = parse_signed(text)
        if partition is None:
            raise refuse("invalid_partition", command=call.command.name)
        if partition not in logs:
            raise refuse("partition_not_found", partition=partition)
        logs = {partition: logs[partition]}
    if not call.get("since"):
        return _encode_offsets(call, name, logs)
    if (since := parse_unsigned(call.get("since"))) is None:
        raise refuse("invalid_since", command=call.command.name)
    return _list_offsets_since(call, name, logs, since)


async def _list_offsets_since(
    call: Call, name: str, logs: Mapping[int, PartitionLog], since: int
) -> bytes:
    """Search each log for a second (docs/spec/README.md, decision 108)."""
    services, entries = call.services, []
    try:
        searches = [await services.time_searcher.search(log, since) for log in logs.values()]
    except OSError as error:
        problem = f"topic '{name}' cannot be read: {error.strerror or error}"
        raise refuse("command_failed", reason=problem) from error
    for (number, log), found in zip(logs.items(), searches, strict=True):
        if log.closed:  # in a new log, the offset would skip records
            raise refuse("command_failed", reason=f"topic '{name}' was deleted or truncated")
        untimed = _count_untimed_records(services.storage.topics, (name, number), found)
        entries.append(f"{number}:{max(found.start, log.log_start)}:{untimed}")
    return _encode_offsets(call, name, logs, since=",".join(entries))


def _count_untimed_records(topics: Topics, key: Key, found: TimeSearch) -> int:
    """The search has counted markers and loss records too, but not every lost offset has one."""
    without_record = topics.markers_between(key, found.start, found.next)
    markers = without_record - topics.count_lost(key, found.start, found.next)
    return max(min(found.untimed - markers, found.next - found.start - without_record), 0)


def _encode_offsets(
    call: Call, name: str, logs: Mapping[int, PartitionLog], **extra_fields: object
) -> bytes:
    entries = [
        f"P{number}:earliest={log.log_start}:latest={log.hwm}:leo={log.next}:hwm={log.hwm}"
        for number, log in logs.items()
    ]
    if call.get("count_from"):
        extra_fields |= _count_records(call, name, logs)
    return ok(topic=name, partitions=len(logs), offsets=",".join(entries), **extra_fields)


def _count_records(call: Call, topic: str, partitions: Iterable[int]) -> dict[str, int]:
    """Count the ``records`` between ``count_from`` and ``count_to``, and any ``lost`` offsets."""
    first = parse_unsigned(call.get("count_from"))
    end = parse_unsigned(call.get("count_to") or str(2**64 - 1))
    if first is None or end is None:
        raise refuse("invalid_offset", command=call.command.name)
    topics = call.services.storage.topics
    total = lost = 0
    for partition in partitions:
        log_start, high_watermark, _ = topics.offsets((topic, partition))
        span = range(max(first, log_start), min(end, high_watermark))
        if span:
            markers = topics.markers_between((topic, partition), span.start, span.stop)
            total += span.stop - span.start - markers
            lost += topics.count_lost((topic, partition), span.start, span.stop)
    return {"records": total} | ({"lost": lost} if lost else {})


def _policy_fields(definition: TopicDefinition) -> dict[str, object]:
    policy = definition.policy
    return {
        "cleanup_policy": policy.cleanup_policy,
        "partitioner": policy.partitioner,
        "auth_policy": policy.auth_policy,
        "read_acl": ",".join(policy.read_acl),
        "write_acl": ",".join(policy.write_acl),
        "retention_hours": policy.retention_hours,
        "retention_bytes": policy.retention_bytes,
    }


def _definition_fields(definition: TopicDefinition) -> dict[str, object]:
    return {
        "revision": definition.revision,
        "replication_factor": definition.replication_factor,
        "idempotent": definition.idempotent,
        "event_sourcing": definition.event_sourcing,
        "lifecycle_epoch": definition.lifecycle_epoch,
    }
