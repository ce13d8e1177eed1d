"""The topics and groups of old storage, which have to be created again on a new broker."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from types import MappingProxyType
from typing import Any, Final

import msgspec

from cursus import layout
from cursus.formats.consumer_offsets.keys import DEFAULT_GROUP
from cursus.formats.metadata.manifest import TopicDefinition
from cursus.formats.recovery.expectations import Expectations, ExpectedGroup, ExpectedTopic
from cursus.formats.recovery.salvage_report import SavedGroup
from cursus.formats.topic_pattern import is_pattern
from cursus.replay.interfaces import Evidence, RecordBatch
from cursus.replay.survey.survey import survey
from inspect_db.salvage.policies import UNREADABLE, remaining_policy, written_topics

#: Which record describes a group, among those of one epoch. A snapshot names only one of the topics
#: that match the pattern of its group, so it counts only if the registration is lost.
_RANK: Final = {"group_registration": 1, "group_tombstone": 2}


def expectations_of(
    evidence: Evidence,
    doubts: list[str],
    *,
    with_groups: bool = True,
    known: Mapping[str, TopicDefinition] = MappingProxyType({}),
    borrowed_groups: Iterable[SavedGroup] = (),
) -> Expectations:
    """The topics and groups. The topic of the default group is first.

    When the first topic is created, the broker registers the default group for it. ``known``
    has the settings that a salvage has found, also in copies. All other topics get a doubt.
    ``borrowed_groups`` are those that the salvage takes from copies.
    """
    by_name = {
        it.group: _group(it.group, it.topic, it.partitions or None) for it in borrowed_groups
    }
    by_name |= {item.group: item for item in (_groups(evidence) if with_groups else ())}
    groups = tuple(by_name[name] for name in sorted(by_name))
    first = next((item.topic for item in groups if item.group == DEFAULT_GROUP), None)
    topics = sorted(_topics(evidence, doubts, known), key=lambda item: item.topic != first)
    return Expectations(tuple(topics), groups)


def _topics(
    evidence: Evidence, doubts: list[str], saved: Mapping[str, TopicDefinition]
) -> Iterator[ExpectedTopic]:
    """The topics that the salvage, a damaged manifest or file names show, in this precedence."""
    stored = {item.topic: item for item in _topics_by_name(evidence)}
    written, has_tail = written_topics(evidence)
    from_damaged: list[str] = []
    by_default: list[str] = []
    for name in dict.fromkeys([*written, *saved, *stored]):
        if name == layout.INTERNAL_TOPIC:
            continue
        declared = _expected(written[name]) if name in written else None
        found = _expected(msgspec.to_builtins(saved[name])) if name in saved else declared
        if found is None:
            found = _from_files(stored.get(name), written.get(name, {}))
            is_open = found is None or found.auth_policy == "open"
            (by_default if is_open else from_damaged).append(name)
        elif name not in saved:
            from_damaged.append(name)
        if found is None:
            continue
        count = stored[name].partitions if name in stored else 0
        if declared is not None and count > declared.partitions:
            doubts.append(f"{name} has files of more partitions than the manifest declares")
        yield msgspec.structs.replace(found, partitions=max(found.partitions, count))
    if from_damaged:
        fault = "has extra text after its end" if has_tail else "is damaged"
        doubts.append(
            f"the manifest {fault}, so the settings of {', '.join(from_damaged)} may be wrong or "
            "outdated, including who has access"
        )
    if by_default:
        lack = "the manifest has no valid settings"
        if evidence.get(layout.MANIFEST) is None:
            lack = "without a manifest, there are no settings"
        names = ", ".join(by_default)
        doubts.append(f"{lack} for {names}; the default settings give everyone access")


def _from_files(stored: ExpectedTopic | None, entry: Mapping[str, Any]) -> ExpectedTopic | None:
    """The topic that file names show. An invalid ``entry`` may still have a valid policy."""
    if stored is None:
        return None
    return _expected({**stored.definition(), "name": stored.topic, "policy": entry.get("policy")})


def _expected(entry: Mapping[str, Any]) -> ExpectedTopic | None:
    """The topic of a manifest's entry, or ``None`` if the entry is invalid."""
    given = {**entry, **msgspec.to_builtins(remaining_policy(entry)), "topic": entry["name"]}
    fields = ExpectedTopic.__struct_fields__
    try:
        return msgspec.convert(
            {name: given[name] for name in fields if given.get(name) is not None}, ExpectedTopic
        )
    except msgspec.ValidationError:
        return None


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
            except UNREADABLE:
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
            yield _group(group, topic, count)


def _group(name: str, topic: str, partitions: object) -> ExpectedGroup:
    known = partitions if is_pattern(topic) and isinstance(partitions, int) else msgspec.UNSET
    return ExpectedGroup(name, topic, known)
