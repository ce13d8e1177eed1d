"""The sentences in which ``cursus topic`` tells a person what it has changed."""

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

lazy import msgspec

from cursus.console.name_lists import join_first
from cursus.console.terminal import format_quantity
lazy from cursus.client import TopicDefinition

#: Settings that are mentioned only if they have another value than this one.
_USUAL_SETTINGS: Final = {
    "cleanup_policy": "delete",
    "idempotent": False,
    "event_sourcing": False,
    "partitioner": "hash_key",
    "auth_policy": "open",
    "read_acl": (),
    "write_acl": (),
}


class Content(NamedTuple):
    """What a deletion removes. ``records`` includes those that compaction has already removed.

    A group that reads the topic through a pattern is deleted only if it has offsets in the topic.
    """

    records: int
    groups: Sequence[str]
    pattern_groups: Sequence[str]


def describe_definition(verb: str, definition: TopicDefinition) -> str:
    """Return a sentence such as "Created topic bills: 1 partition, a retention of 12 hours."."""
    limits = []
    if definition.retention_hours:
        limits.append(format_quantity(definition.retention_hours, "hour"))
    if definition.retention_bytes:
        limits.append(f"{format_quantity(definition.retention_bytes, 'byte')} per partition")
        if not definition.retention_hours:
            limits.append("the broker's default time")
    parts = [format_quantity(definition.partitions, "partition")]
    if "delete" in definition.cleanup_policy:
        parts.append(
            f"a retention of {' or '.join(limits)}" if limits else "the broker's default retention"
        )
    parts += [
        _describe_setting(name, value)
        for name, usual in _USUAL_SETTINGS.items()
        if (value := getattr(definition, name)) != usual
    ]
    return f"{verb} topic {definition.topic}: {', '.join(parts)}."


def _describe_setting(name: str, value: Any) -> str:
    words = name.replace("_", " ").replace("acl", "ACL")
    if value is True:
        return words
    return f"{words} {','.join(value) if isinstance(value, tuple) else value}"


def explain_settings(definition: TopicDefinition) -> dict[str, Any]:
    """Return the settings of a topic, with a remark on each value that would mislead a person."""
    settings = msgspec.structs.asdict(definition)
    if definition.replication_factor > 1:
        settings["replication_factor"] = (
            f"{definition.replication_factor} (a standalone broker keeps only 1 copy)"
        )
    has_retention = "delete" in definition.cleanup_policy and not definition.event_sourcing
    for name in ("retention_hours", "retention_bytes"):
        if not has_retention:
            settings[name] = f"{settings[name]} (retention does not apply to this topic)"
        elif not settings[name]:
            settings[name] = f"0 (the broker's log_{name} applies)"
    return settings


def describe_removal(opening: str, content: Content) -> str:
    """Complete ``opening``, such as "This deletes", with the records and groups of a topic."""
    records = (
        f"up to {format_quantity(content.records, 'record')}" if content.records else "no records"
    )
    text = f"{opening} {records}"
    if content.groups:
        text += (
            f" and {format_quantity(len(content.groups), 'group')} ({', '.join(content.groups)})"
        )
    if content.pattern_groups:
        text += (
            ", and each group with a pattern that has committed offsets in the topic "
            f"(possibly {join_first(content.pattern_groups)})"
        )
    return f"{text}."
