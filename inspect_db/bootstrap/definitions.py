"""The topics and groups of old storage, which have to be created again on a new broker."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from types import MappingProxyType
from typing import Any, Final

import msgspec

from cursus import layout
from cursus.formats import canonical_json
from cursus.formats.expectations import Expectations, ExpectedGroup, ExpectedTopic
from cursus.formats.topic_manifest import TopicDefinition
from cursus.formats.topic_pattern import is_pattern
from cursus.replay.interfaces import Evidence, RecordBatch, UnreadableError
from cursus.replay.survey.survey import survey

_MANIFEST_BYTES: Final = 64 << 20
#: Exceptions for documents that cannot be decoded or that lack an expected field.
_UNREADABLE: Final = (
    KeyError,
    RecursionError,
    TypeError,
    UnicodeDecodeError,
    UnreadableError,
    canonical_json.JsonError,
    msgspec.MsgspecError,
)
_DEFAULT_GROUP: Final = "default-group"
#: Which record describes a group, among those of one epoch. A snapshot names only one of the topics
#: that match the pattern of its group, so it counts only if the registration is lost.
_RANK: Final = {"group_registration": 1, "group_tombstone": 2}


def expectations_of(
    evidence: Evidence,
    doubts: list[str],
    *,
    with_groups: bool = True,
    known: Mapping[str, TopicDefinition] = MappingProxyType({}),
) -> Expectations:
    """The topics and groups. The topic of the default group is first.

    When the first topic is created, the broker registers the default group for it. ``known``
    has the settings that a salvage has found, also in copies.
    """
    groups = tuple(_groups(evidence)) if with_groups else ()
    first = next((item.topic for item in groups if item.group == _DEFAULT_GROUP), None)
    topics = sorted(_topics(evidence, doubts, known), key=lambda item: item.topic != first)
    return Expectations(tuple(topics), groups)


def _topics(
    evidence: Evidence, doubts: list[str], saved: Mapping[str, TopicDefinition]
) -> Iterator[ExpectedTopic]:
    """The topics in a manifest of any version, and all other topics that have files.

    If the manifest has no valid definition of a topic, the partitions are derived from the file
    names.
    """
    stored = {item.topic: item for item in _topics_by_name(evidence)}
    unknown = []
    written = {it.get("name"): it for it in _definitions(evidence, doubts) if _is_named(it)}
    for name, definition in saved.items():
        if name not in written or written[name].get("revision", 0) not in (0, definition.revision):
            written[name] = msgspec.to_builtins(definition)
    for name, item in written.items():
        if name == layout.INTERNAL_TOPIC:
            continue
        by_name = stored.pop(name, None)
        policy = item.get("policy")
        given = {"topic": name, **item, **(policy if isinstance(policy, dict) else {})}
        if given.get("min_in_sync_replicas", 0) is None:
            del given["min_in_sync_replicas"]
        known = {name: given[name] for name in ExpectedTopic.__struct_fields__ if name in given}
        try:
            found = msgspec.convert(known, ExpectedTopic)
        except msgspec.ValidationError:
            unknown.append(name)
            if by_name is not None:
                yield by_name
            continue
        if by_name is not None and by_name.partitions > found.partitions:
            doubts.append(f"{name} has files of more partitions than the manifest declares")
            found = msgspec.structs.replace(found, partitions=by_name.partitions)
        yield found
    yield from stored.values()
    unknown += stored
    if unknown:
        lack = "the manifest has no valid settings"
        if evidence.get(layout.MANIFEST) is None:
            lack = "without a manifest, there are no settings"
        doubts.append(f"{lack} for {', '.join(unknown)}; the default settings give everyone access")


def _is_named(item: object) -> bool:
    return isinstance(item, dict) and isinstance(item.get("name"), str)


def _definitions(evidence: Evidence, doubts: list[str]) -> list[Any]:
    """The topics in the manifest. Text after the end of the manifest is ignored, with a doubt."""
    try:
        data = evidence.read(layout.MANIFEST, _MANIFEST_BYTES)
        _, end = canonical_json.parse_prefix(data)
        listed = msgspec.json.decode(data[:end])["topics"]
    except _UNREADABLE:
        return []
    if end < len(data):
        doubts.append("the manifest has extra text after its end, so its settings may be outdated")
    return listed if isinstance(listed, list) else []


def _topics_by_name(evidence: Evidence) -> tuple[ExpectedTopic, ...]:
    """Derive the topics, their partitions and event sourcing from the file names."""
    counts: dict[str, int] = {}
    with_events = set()
    for item in survey(evidence).partitions:
        if not item.internal:
            counts[item.topic] = max(counts.get(item.topic, 0), item.partition + 1)
            if item.aggregates:
                with_events.add(item.topic)
    return tuple(
        ExpectedTopic(name, count, event_sourcing=name in with_events)
        for name, count in sorted(counts.items())
    )


def _groups(evidence: Evidence) -> Iterator[ExpectedGroup]:
    """The groups in the records of the internal topic. Deleted groups and offsets are omitted."""
    found: dict[str, tuple[tuple[int, int], str | None, object]] = {}

    def visit(batch: RecordBatch) -> None:
        for item in batch:
            try:
                document = msgspec.json.decode(item.record.payload)
                group = document["group"]
            except _UNREADABLE:
                continue
            kind, epoch = str(document.get("type")), document.get("epoch")
            deleted = kind == "group_tombstone"
            topic = None if deleted else document.get("topic")
            if not isinstance(group, str) or not (deleted or isinstance(topic, str)):
                continue
            order = (epoch if isinstance(epoch, int) else 0, _RANK.get(kind, 0))
            if group not in found or order >= found[group][0]:
                found[group] = order, topic, document.get("partition_count")

    for partition in survey(evidence).partitions:
        if partition.internal:
            for segment in partition.segments:
                evidence.scan(segment.ref, visit)
    for group, (_, topic, count) in sorted(found.items()):
        if topic is not None:
            known = count if is_pattern(topic) and isinstance(count, int) else msgspec.UNSET
            yield ExpectedGroup(group, topic, known)
