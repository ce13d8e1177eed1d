"""Work out which topics and groups must be created on a new broker, from possibly damaged storage.

``bootstrap-plan`` and ``recover`` write the result to ``expected.json``. The settings of each topic
come from the first of these sources that has them:

1. The salvage, an earlier step that reads what is intact in the old log directory and its backups.
2. The topic's entry in the damaged manifest, if its whole policy is still valid.
3. The names of the topic's files, which show only its partitions and whether it is event-sourced.
   Such a topic is *closed*: it admits nobody and deletes nothing.

The last two can be wrong, so they add a *doubt*: a sentence that tells the operator which settings
to check. The groups come from the readable records of ``__consumer_offsets``.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, Literal, NamedTuple

import msgspec

from cursus import layout
from cursus.formats.consumer_offsets.keys import DEFAULT_GROUP
from cursus.formats.metadata.access_risks import closed_settings
from cursus.formats.metadata.manifest import TopicDefinition
from cursus.formats.recovery.expectations import Expectations, ExpectedGroup, ExpectedTopic
from cursus.formats.recovery.salvage_report import Salvaged, SavedGroup
from cursus.formats.topic_pattern import is_pattern
from cursus.replay.interfaces import Evidence, RecordBatch
from cursus.replay.survey.survey import survey
from inspect_db.salvage.backups.policies import (
    UNREADABLE,
    read_raw_manifest_entries,
    salvage_policy,
)

#: Of a group's records with the same epoch, the one with the highest rank describes the group. A
#: tombstone deletes it. Offset commits have rank 0, because a commit names a single topic, even if
#: the group has registered for a pattern.
_RANK: Final = {"group_registration": 1, "group_tombstone": 2}

_Source = Literal["salvage", "damaged manifest", "nowhere"]


class _TopicChoice(NamedTuple):
    """The settings chosen for a topic, and their source. ``topic`` is ``None`` if none is valid."""

    topic: ExpectedTopic | None
    source: _Source
    has_undeclared_partitions: bool


class _GroupRecord(NamedTuple):
    """A record about a group. ``topic`` is ``None`` if the record deletes the group."""

    epoch_and_rank: tuple[int, int]
    topic: str | None
    partition_count: object


def derive_expectations(
    evidence: Evidence,
    doubts: list[str],
    *,
    with_groups: bool = True,
    known_settings: Mapping[str, TopicDefinition] = frozendict(),
    groups_from_backups: Iterable[SavedGroup] = (),
) -> Expectations:
    """Return the topics and groups, and append to ``doubts`` what is uncertain.

    ``evidence`` reads the files of the old log directory. ``known_settings`` and
    ``groups_from_backups`` are what the salvage has found.

    The topic of the default group is first, because the broker registers that group for the first
    topic that is created.
    """
    by_name = {
        item.group: _make_group(item.group, item.topic, item.partitions or None)
        for item in groups_from_backups
    }
    if with_groups:
        by_name |= {item.group: item for item in _list_groups(evidence)}
    groups = tuple(by_name[name] for name in sorted(by_name))
    default_group_topic = next((item.topic for item in groups if item.group == DEFAULT_GROUP), None)

    manifest_entries, has_trailing_text = read_raw_manifest_entries(evidence)
    on_disk = {item.topic: item for item in _list_topics_from_file_names(evidence)}
    choices = {
        name: _choose_settings(
            known_settings.get(name), manifest_entries.get(name), on_disk.get(name)
        )
        for name in dict.fromkeys([*manifest_entries, *known_settings, *on_disk])
        if name != layout.INTERNAL_TOPIC
    }
    doubts.extend(_list_doubts(evidence, choices, has_trailing_text=has_trailing_text))
    topics = [choice.topic for choice in choices.values() if choice.topic is not None]
    topics.sort(key=lambda item: item.topic != default_group_topic)
    return Expectations(tuple(topics), groups)


def infer_topics(
    evidence: Evidence, saved: Sequence[Salvaged], names: Collection[str]
) -> Iterator[ExpectedTopic]:
    """Yield what a damaged manifest and the ``saved`` partitions show of the topics ``names``."""
    if not names:
        return
    derived = {it.topic: it for it in derive_expectations(evidence, [], with_groups=False).topics}
    counts = {item.topic: item.partition + 1 for item in saved}
    with_snapshots = {item.topic for item in saved if item.snapshots}
    for name in sorted(names):
        topic = derived.get(name) or close_topic(name, 1)
        if name in with_snapshots and not topic.event_sourcing:
            topic = close_topic(name, topic.partitions, event_sourcing=True)
        yield msgspec.structs.replace(topic, partitions=max(topic.partitions, counts.get(name, 1)))


def close_topic(name: str, partitions: int, *, event_sourcing: bool = False) -> ExpectedTopic:
    """Return the entry for a topic whose settings are lost."""
    return ExpectedTopic(name, partitions, **closed_settings(event_sourcing=event_sourcing))


def _choose_settings(
    salvaged: TopicDefinition | None, entry: Mapping[str, Any] | None, on_disk: ExpectedTopic | None
) -> _TopicChoice:
    """Take a topic's settings from the salvage, its manifest ``entry``, or its file names."""
    declared = None if entry is None else _parse_manifest_entry(entry)
    source: _Source
    if salvaged is not None:
        topic, source = _parse_manifest_entry(msgspec.to_builtins(salvaged)), "salvage"
    else:
        topic, source = declared if _has_whole_policy(entry or {}) else None, "damaged manifest"
    if topic is None:
        source = "nowhere"
        if (shown := declared or on_disk) is None:
            return _TopicChoice(None, source, has_undeclared_partitions=False)
        has_events = shown.event_sourcing or bool(on_disk and on_disk.event_sourcing)
        topic = close_topic(shown.topic, shown.partitions, event_sourcing=has_events)
        topic = msgspec.structs.replace(topic, idempotent=shown.idempotent)
    if topic.event_sourcing:  # only later releases allow limits for such a topic
        topic = msgspec.structs.replace(topic, retention_hours=0, retention_bytes=0)
    # Whatever the source says, the topic needs every partition that has files.
    partitions_on_disk = on_disk.partitions if on_disk else 0
    return _TopicChoice(
        msgspec.structs.replace(topic, partitions=max(topic.partitions, partitions_on_disk)),
        source,
        has_undeclared_partitions=declared is not None and partitions_on_disk > declared.partitions,
    )


def _list_doubts(
    evidence: Evidence, choices: Mapping[str, _TopicChoice], *, has_trailing_text: bool
) -> Iterator[str]:
    """Yield the sentences that tell the operator which of the chosen settings may be wrong."""
    for name, choice in choices.items():
        if choice.has_undeclared_partitions:
            yield f"{name} has files of more partitions than the manifest declares"
    from_damaged_manifest = [
        name for name, it in choices.items() if it.source == "damaged manifest"
    ]
    closed = [name for name, it in choices.items() if it.source == "nowhere"]
    if from_damaged_manifest:
        names = ", ".join(from_damaged_manifest)
        fault = "has extra text after its end" if has_trailing_text else "is damaged"
        yield (
            f"the manifest {fault}, so the settings of {names} may be wrong or "
            "outdated, including who has access"
        )
    if closed:
        reason = "the manifest has no valid settings"
        if evidence.get(layout.MANIFEST) is None:
            reason = "without a manifest, there are no settings"
        names = ", ".join(closed)
        yield f"{reason} for {names}; such a topic admits nobody and deletes nothing"


def _has_whole_policy(entry: Mapping[str, Any]) -> bool:
    """Is every field of the entry's policy valid? A damaged one would read as its default."""
    stored = entry.get("policy")
    if not isinstance(stored, dict) or {"auth_policy", "cleanup_policy"} - stored.keys():
        return False
    valid = msgspec.json.decode(msgspec.json.encode(salvage_policy(entry)))
    return all(name in valid and valid[name] == value for name, value in stored.items())


def _parse_manifest_entry(entry: Mapping[str, Any]) -> ExpectedTopic | None:
    """The topic of a manifest's entry, or ``None`` if the entry is invalid."""
    # The manifest nests the policy, whereas ``ExpectedTopic`` has all fields at one level.
    values = {**entry, **msgspec.to_builtins(salvage_policy(entry)), "topic": entry["name"]}
    fields = ExpectedTopic.__struct_fields__
    try:
        return msgspec.convert(
            {name: values[name] for name in fields if values.get(name) is not None}, ExpectedTopic
        )
    except msgspec.ValidationError:
        return None


def _list_topics_from_file_names(evidence: Evidence) -> tuple[ExpectedTopic, ...]:
    """Derive the topics, their partitions and event sourcing from the file names."""
    counts: dict[str, int] = {}
    with_events = set()
    for item in survey(evidence).partitions:
        if not item.internal:
            counts[item.topic] = max(counts.get(item.topic, 0), item.partition + 1)
            if item.is_event_sourced:  # only event-sourced topics have these files
                with_events.add(item.topic)
    return tuple(
        ExpectedTopic(name, count, event_sourcing=name in with_events)
        for name, count in sorted(counts.items())
    )


def _list_groups(evidence: Evidence) -> Iterator[ExpectedGroup]:
    """Yield the groups in ``__consumer_offsets`` that are not deleted, without their offsets.

    A group's epoch rises when it registers again after a deletion, so the highest epoch counts.
    """
    latest: dict[str, _GroupRecord] = {}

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
            epoch_and_rank = (epoch if isinstance(epoch, int) else 0, _RANK.get(kind, 0))
            if group not in latest or epoch_and_rank >= latest[group].epoch_and_rank:
                latest[group] = _GroupRecord(epoch_and_rank, topic, document.get("partition_count"))

    for partition in survey(evidence).partitions:
        if partition.internal:
            for segment in partition.segments:
                evidence.scan(segment.ref, visit)
    for group, (_, topic, count) in sorted(latest.items()):
        if topic is not None:
            yield _make_group(group, topic, count)


def _make_group(name: str, topic: str, partitions: object) -> ExpectedGroup:
    # Only a group that subscribes to a pattern needs its own partition count.
    partition_count = (
        partitions if is_pattern(topic) and isinstance(partitions, int) else msgspec.UNSET
    )
    return ExpectedGroup(name, topic, partition_count)
