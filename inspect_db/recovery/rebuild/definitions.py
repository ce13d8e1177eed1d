"""Choose the topic definitions of a rebuilt directory.

A topic keeps its revision and its lifecycle epoch, so that backups and the live copy recognise it.
Only files from before a truncation get a new epoch, because their offsets belong to no other one.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from cursus import layout
from cursus.catalogue.findings import FormatError
from cursus.console.terminal import format_quantity
from cursus.formats.consumer_offsets.keys import INTERNAL_PARTITIONS
from cursus.formats.metadata import access_risks, manifest
from cursus.formats.metadata.manifest import TopicDefinition
from cursus.formats.metadata.topic_changes import settings_of
from cursus.formats.recovery.expectations import Expectations, ExpectedTopic
from cursus.formats.recovery.salvage_report import Salvaged
from cursus.settings.table import DEFAULTS
from inspect_db.bootstrap.definitions import close_topic, infer_topics
from inspect_db.failure import Failure
from inspect_db.salvage.directory import DirectorySalvage


class Topics(NamedTuple):
    """The application topics by name, and the definition of ``__consumer_offsets``.

    ``renewed`` topics get a new lifecycle epoch. The rebuild finishes the truncation of the
    ``emptied`` ones.
    """

    by_name: Mapping[str, TopicDefinition]
    internal: TopicDefinition
    renewed: tuple[str, ...]
    emptied: frozenset[str]
    left_out: tuple[str, ...]


def choose_topics(
    directory: DirectorySalvage,
    saved: Sequence[Salvaged],
    expected: Expectations,
    settings: Mapping[str, Any],
) -> Topics:
    """Define each topic that is saved or expected. Raises :class:`Failure`."""
    given = {it.topic: it for it in expected.topics}
    mentioned = {it.topic for it in saved} | given.keys()
    names = {it for it in mentioned if layout.is_topic_name(it) and it != layout.INTERNAL_TOPIC}
    known = directory.settings_of_topics
    inferred = {
        it.topic: _detect_events(directory, it)
        for it in infer_topics(directory.evidence, saved, names - known.keys() - given.keys())
    }
    used_counts = {it.topic: it.partition + 1 for it in saved if it.records or it.gaps}
    with_snapshots = {it.topic for it in saved if it.snapshots}
    by_name, renewed = {}, []
    for name in sorted(names):
        topic = _define(name, known.get(name), given.get(name) or inferred.get(name))
        if name in directory.topics_with_lost_compaction and name not in given:
            # Under its old settings, retention would delete the live keys.
            topic = replace(topic, policy=access_risks.closed_policy(), revision=topic.revision + 1)
        if name in with_snapshots and name in given and not topic.event_sourcing:
            raise Failure(f"{name} holds events; set event_sourcing in the file of --expect")
        _require_partitions(directory, topic, used_counts.get(name, 0), settings)
        epoch = max(topic.lifecycle_epoch, _find_epoch_of_files(directory, name))
        if _may_predate_truncation(directory, topic):
            epoch = max([epoch, *_list_epochs_in_backups(directory, name)]) + 1
            renewed.append(name)
        if epoch != topic.lifecycle_epoch:  # each truncation also raises the revision
            revision = topic.revision + epoch - topic.lifecycle_epoch
            topic = replace(topic, lifecycle_epoch=epoch, revision=revision)
        by_name[name] = topic
    return Topics(
        by_name,
        _define_internal_topic(directory),
        renewed=tuple(renewed),
        emptied=frozenset(it for it in names if _is_being_truncated(directory, it)),
        left_out=tuple(
            f"{it}: no client can create a topic with this name" for it in sorted(mentioned - names)
        ),
    )


def _detect_events(directory: DirectorySalvage, topic: ExpectedTopic) -> ExpectedTopic:
    """Without the files of its aggregates, only its records show that a topic has events."""
    if topic.event_sourcing or not access_risks.is_closed(topic.policy):
        return topic
    for number in range(topic.partitions):
        log = directory.read_log((topic.topic, number))
        first = next((it for _, it in log.read_records(log.trusted_extents[:1])), None)
        if first and first.key and first.aggregate_version == 1:
            return close_topic(topic.topic, topic.partitions, event_sourcing=True)
    return topic


def _define(
    name: str, known: TopicDefinition | None, entry: ExpectedTopic | None
) -> TopicDefinition:
    """Apply the settings of ``entry``. Unlike a request, it can change those that are fixed."""
    values = (settings_of(known) if known else {}) | (entry.definition() if entry else {})
    if not values.get("replication_factor"):
        values.pop("replication_factor", None)
    try:
        topic, _ = manifest.patch(None, name, values)
    except FormatError as error:
        raise Failure(f"{name} has invalid settings: {error.message}") from None
    if known is None:
        return topic
    if known.event_sourcing and (topic.partitions, True) != (
        known.partitions,
        topic.event_sourcing,
    ):
        raise Failure(
            f"{name} holds events, so it must keep event sourcing and its "
            f"{format_quantity(known.partitions, 'partition')}; correct the file of --expect"
        )
    revision = (known.revision or 1) + (
        entry is not None and settings_of(topic) != settings_of(known)
    )
    return replace(topic, revision=revision, lifecycle_epoch=known.lifecycle_epoch or 1)


def _require_partitions(
    directory: DirectorySalvage, topic: TopicDefinition, used: int, settings: Mapping[str, Any]
) -> None:
    """Refuse to drop a partition, and to create as many as a damaged number can ask for."""
    text = f"{topic.name} would have {format_quantity(topic.partitions, 'partition')}"
    advice = "pass the right number to `inspect-db recover` with --expect"
    if topic.partitions < used:
        raise Failure(f"{text}, but partition {used - 1} has had records; {advice}")
    storage = directory.plan.topics.topics.get(topic.name)
    limit = settings.get("max_partitions_per_topic", DEFAULTS.max_partitions_per_topic)
    if topic.partitions > max(limit, len(storage.partitions) if storage else 0):
        raise Failure(f"{text}, but max_partitions_per_topic is {limit:,}; raise it, or {advice}")


def _is_being_truncated(directory: DirectorySalvage, name: str) -> bool:
    storage = directory.plan.topics.topics.get(name)
    return storage is not None and storage.state == "resumable"


def _find_epoch_of_files(directory: DirectorySalvage, name: str) -> int:
    """Return the lifecycle epoch of a topic's files. An outdated manifest has a lower one."""
    storage = directory.plan.topics.topics.get(name)
    return max(storage.lifecycle_epoch, storage.marker_epoch or 1) if storage else 1


def _may_predate_truncation(directory: DirectorySalvage, topic: TopicDefinition) -> bool:
    """Are the files from an earlier epoch? A backup can show that only their marker is lost."""
    name = topic.name
    storage = directory.plan.topics.topics.get(name)
    if storage is None or not storage.directory or _is_being_truncated(directory, name):
        return False
    is_marker_behind = _find_epoch_of_files(directory, name) < topic.lifecycle_epoch
    return is_marker_behind and not any(
        it.backup.plan.find_lifecycle_epoch(name) == topic.lifecycle_epoch
        and it.shares_records(name)
        for it in directory.backup_comparisons
    )


def _list_epochs_in_backups(directory: DirectorySalvage, name: str) -> Iterator[int]:
    return (it.backup.plan.find_lifecycle_epoch(name) for it in directory.backup_comparisons)


def _define_internal_topic(directory: DirectorySalvage) -> TopicDefinition:
    """The manifest may be lost or outdated, so the files can show more partitions."""
    name = layout.INTERNAL_TOPIC
    plans = (directory.plan, *(it.backup.plan for it in directory.backup_comparisons))
    declared = next(filter(None, (it.manifest.by_name.get(name) for it in plans)), None)
    counts = (number + 1 for topic, number in directory.plan.partitions if topic == name)
    topic = declared or TopicDefinition(name, partitions=INTERNAL_PARTITIONS)
    return manifest.normalize(
        TopicDefinition(
            name,
            revision=topic.revision,
            partitions=max([topic.partitions, *counts]),
            replication_factor=topic.replication_factor,
            policy=manifest.INTERNAL_POLICY,
        )
    )
