"""Work out which topics and groups must be created on a new broker, from possibly damaged storage.

The result is the content of ``expected.json``, which ``bootstrap-plan`` and ``recover`` write. A
"doubt" is a sentence that tells the operator which settings to check in that file.

A *salvage* saves the readable data of a directory, with help from backups. A *snapshot* is a record
with a group's committed offsets, and a *tombstone* deletes a group.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from types import MappingProxyType
from typing import Any, Final, NamedTuple

import msgspec

from cursus import layout
from cursus.formats.consumer_offsets.keys import DEFAULT_GROUP
from cursus.formats.metadata.manifest import TopicDefinition
from cursus.formats.recovery.expectations import Expectations, ExpectedGroup, ExpectedTopic
from cursus.formats.recovery.salvage_report import SavedGroup
from cursus.formats.topic_pattern import is_pattern
from cursus.replay.interfaces import Evidence, RecordBatch
from cursus.replay.survey.survey import survey
from inspect_db.salvage.policies import UNREADABLE, read_raw_manifest_entries, salvage_policy

#: Within one epoch, the record with the highest rank describes a group. A snapshot has rank 0,
#: because it names only one of the topics that match the pattern of its group.
_RANK: Final = {"group_registration": 1, "group_tombstone": 2}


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
    known_settings: Mapping[str, TopicDefinition] = MappingProxyType({}),
    groups_from_backups: Iterable[SavedGroup] = (),
) -> Expectations:
    """Return the topics and groups, and append to ``doubts`` what is uncertain.

    The topic of the default group is first, because the broker registers that group for the first
    topic that is created. ``known_settings`` has the settings that a salvage has found, also in
    backups. All other topics get a doubt. ``groups_from_backups`` are the groups that the salvage
    takes from backups.
    """
    by_name = {
        item.group: _make_group(item.group, item.topic, item.partitions or None)
        for item in groups_from_backups
    }
    if with_groups:
        by_name |= {item.group: item for item in _list_groups(evidence)}
    groups = tuple(by_name[name] for name in sorted(by_name))
    default_group_topic = next((item.topic for item in groups if item.group == DEFAULT_GROUP), None)
    topics = sorted(
        _list_topics(evidence, doubts, known_settings),
        key=lambda item: item.topic != default_group_topic,
    )
    return Expectations(tuple(topics), groups)


def _list_topics(
    evidence: Evidence, doubts: list[str], salvaged: Mapping[str, TopicDefinition]
) -> Iterator[ExpectedTopic]:
    """Yield each topic from the best source: the salvage, a damaged manifest, or the file names."""
    from_file_names = {item.topic: item for item in _list_topics_from_file_names(evidence)}
    manifest_entries, has_trailing_text = read_raw_manifest_entries(evidence)
    from_damaged_manifest: list[str] = []
    with_default_settings: list[str] = []
    for name in dict.fromkeys([*manifest_entries, *salvaged, *from_file_names]):
        if name == layout.INTERNAL_TOPIC:
            continue
        entry = manifest_entries.get(name)
        declared = None if entry is None else _parse_manifest_entry(entry)
        on_disk = from_file_names.get(name)
        if name in salvaged:
            topic = _parse_manifest_entry(msgspec.to_builtins(salvaged[name]))
        else:
            topic = declared
            if topic is not None:
                from_damaged_manifest.append(name)
        if topic is None:
            topic = _guess_from_files(on_disk, entry or {})
            if topic is None or topic.auth_policy == "open":
                with_default_settings.append(name)
            else:
                from_damaged_manifest.append(name)
        if topic is None:
            continue
        partitions_on_disk = on_disk.partitions if on_disk else 0
        if declared is not None and partitions_on_disk > declared.partitions:
            doubts.append(f"{name} has files of more partitions than the manifest declares")
        yield msgspec.structs.replace(topic, partitions=max(topic.partitions, partitions_on_disk))
    if from_damaged_manifest:
        names = ", ".join(from_damaged_manifest)
        fault = "has extra text after its end" if has_trailing_text else "is damaged"
        doubts.append(
            f"the manifest {fault}, so the settings of {names} may be wrong or "
            "outdated, including who has access"
        )
    if with_default_settings:
        reason = "the manifest has no valid settings"
        if evidence.get(layout.MANIFEST) is None:
            reason = "without a manifest, there are no settings"
        names = ", ".join(with_default_settings)
        doubts.append(f"{reason} for {names}; the default settings give everyone access")


def _guess_from_files(
    on_disk: ExpectedTopic | None, entry: Mapping[str, Any]
) -> ExpectedTopic | None:
    """The topic that file names show. An invalid ``entry`` may still have a valid policy."""
    if on_disk is None:
        return None
    return _parse_manifest_entry(
        {**on_disk.definition(), "name": on_disk.topic, "policy": entry.get("policy")}
    )


def _parse_manifest_entry(entry: Mapping[str, Any]) -> ExpectedTopic | None:
    """The topic of a manifest's entry, or ``None`` if the entry is invalid."""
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
            if item.aggregates:
                with_events.add(item.topic)
    return tuple(
        ExpectedTopic(name, count, event_sourcing=name in with_events)
        for name, count in sorted(counts.items())
    )


def _list_groups(evidence: Evidence) -> Iterator[ExpectedGroup]:
    """The groups in the records of the internal topic. Deleted groups and offsets are omitted."""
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
