"""List the topics, partitions and segments in a log directory, before the logs are scanned.

This *survey* is the first phase of the startup check. It tells the next phase which segments to
scan.

``evidence`` gives read-only access to the log directory. A *finding* is a reported problem or fact.
The *manifest* declares the topics. A partition is ``live`` if the broker opens it at startup.

Source: docs/spec/manifest.md, sections 3 and 4; docs/spec/README.md, decisions 22 and 33.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace

from cursus import layout
from cursus.replay.interfaces import Evidence
from cursus.replay.survey.guard import find_interrupted_replace
from cursus.replay.survey.manifest import ManifestReplay, replay_manifest
from cursus.replay.survey.partition_files import SegmentFiles, SurveyedPartition, survey_partition
from cursus.replay.survey.topics import TopicsReplay, TopicStorage, check_topics
from cursus.replay.unwritten_blocks import find_marked_tail


@dataclass(frozen=True, slots=True)
class Survey:
    """The topics, partitions and segments in a log directory.

    ``partitions`` are in the order in which a broker reads them. The partitions of
    ``__consumer_offsets`` are last.
    """

    manifest: ManifestReplay
    topics: TopicsReplay
    partitions: tuple[SurveyedPartition, ...]

    @property
    def segments(self) -> Iterator[SegmentFiles]:
        """All segments, in the order in which they must be scanned."""
        for partition in self.partitions:
            yield from partition.segments

    @property
    def marked_tails(self) -> dict[str, int]:
        """Where the marked tails begin, by the path of their segment. See ``unwritten_blocks``."""
        refs = (files.ref for files in self.segments)
        return {ref.path: ref.marked_tail for ref in refs if ref.marked_tail is not None}

    def with_marked_tails(self, tails: Mapping[str, int]) -> Survey:
        """Return the survey with exactly these marked tails."""

        def mark(files: SegmentFiles) -> SegmentFiles:
            return replace(files, ref=replace(files.ref, marked_tail=tails.get(files.ref.path)))

        marked = (replace(it, segments=tuple(map(mark, it.segments))) for it in self.partitions)
        return replace(self, partitions=tuple(marked))


def survey(evidence: Evidence) -> Survey:
    """Read the manifest, and compare it with the names in the log directory."""
    manifest = replay_manifest(evidence)
    topics = check_topics(evidence, manifest)
    # The guard is the directory that marks an unfinished ``cursus replace``.
    if (guard := find_interrupted_replace(evidence)) and layout.GUARD not in manifest.by_name:
        # An unfinished `cursus replace` explains whatever else is wrong, so it is reported first.
        manifest = replace(manifest, findings=(guard, *manifest.findings))
        others = (
            problem for problem in topics.findings if problem.path.partition("/")[0] != layout.GUARD
        )
        topics = replace(topics, findings=tuple(others))
    ordered = sorted(topics.topics.values(), key=lambda item: item.name == layout.INTERNAL_TOPIC)
    partitions = [item for topic in ordered for item in _survey_topic(evidence, topic)]
    result = Survey(manifest, topics, tuple(partitions))
    tails = {
        files.ref.path: position
        for partition in partitions
        if partition.is_opened_by_broker
        for files in partition.segments
        if (position := find_marked_tail(evidence, files.ref)) is not None
    }
    return result.with_marked_tails(tails) if tails else result


def _survey_topic(evidence: Evidence, topic: TopicStorage) -> Iterator[SurveyedPartition]:
    declared = topic.definition.partitions if topic.definition else None
    for partition, files in sorted(topic.partitions.items()):
        yield survey_partition(
            evidence,
            topic.name,
            partition,
            files,
            internal=topic.name == layout.INTERNAL_TOPIC,
            live=topic.state == "live" and (declared is None or partition < declared),
            aggregates=_is_event_sourcing(evidence, topic, partition),
        )


def _is_event_sourcing(evidence: Evidence, topic: TopicStorage, partition: int) -> bool:
    if topic.definition is not None:
        return topic.definition.event_sourcing
    # Without a readable manifest, a directory for aggregate files means that the topic uses event
    # sourcing.
    directory = layout.topic_file(topic.name, layout.aggregate_directory(partition))
    return evidence.get(directory) is not None
