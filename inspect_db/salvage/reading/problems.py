"""Collect the signs of a data loss that gaps in the offsets do not show.

A *salvage* exports the readable records of a damaged log directory, and reports a partition as
complete only if it has no gaps and no *problems*. A problem is a sentence for the operator, for
example that the transaction journal is damaged.

Most problems come from ``plan.findings``, the observations of the broker's startup check. Every
finding that concerns records becomes one, unless the salvage is known to account for it in another
way. So a new kind of finding makes a salvage incomplete, not wrong.

A log that has lost its end shows no gap either. :func:`list_known_ends` finds the other files that
still show how long it was.
"""

from collections.abc import Collection, Iterator
from typing import Final, NamedTuple

from cursus import layout
from cursus.catalogue import Trait, codes_with
from cursus.catalogue.findings import Finding
from cursus.evidence.checksums import find_backup_change
from cursus.layout import FileKind
from cursus.replay.checks.lost_end import KnownEnd, list_ends_in_indexes
from cursus.replay.interfaces import Evidence
from cursus.replay.losses import may_hide_loss
from cursus.replay.older_generations import has_manifest
from cursus.replay.plan import Plan
from cursus.replay.survey.partition_files import SurveyedPartition
from cursus.replay.suspects import StoragePart, find_involved_parts
from inspect_db.salvage.metadata import later_release

#: Maximum number of findings that are quoted for the directory, a topic or a partition.
_MAX_QUOTED: Final = 5
_WHOLE_DIRECTORY: Final = ""


def predates_manifests(plan: Plan) -> bool:
    """Was the directory written by a release from before manifests, so none is lost?"""
    older = plan.release.age == "older" and not has_manifest(plan.release.formats)
    return older and not plan.manifest.present


def list_unknowable(evidence: Evidence) -> Iterator[str]:
    """What nobody can know about a directory for which :func:`predates_manifests` is true."""
    yield (
        "the old release kept no list of topics, so their settings are unknown, and a lost topic "
        "or partition leaves no trace"
    )
    if not any(entry.kind is FileKind.HWM for entry in evidence.entries):
        yield (
            "the old release kept no checkpoints, so records that a segment has lost at its end, "
            "or corrupt bytes inside a value, leave no trace"
        )


class _Problem(NamedTuple):
    text: str
    #: The problem is dropped if backups fill all gaps of its partition.
    follows_from_gap: bool = False


class Problems:
    """The problems of a directory, by the partitions that they concern.

    A finding about a directory outside the known ``topics`` may mean that a whole topic is
    unreadable. With ``include_unknown_topics``, it counts against every partition.
    """

    def __init__(
        self,
        evidence: Evidence,
        plan: Plan,
        topics: Collection[str],
        *,
        include_unknown_topics: bool,
    ) -> None:
        #: A scope is a topic and a partition, where ``None`` stands for all.
        self._by_scope: dict[tuple[object, object], list[_Problem]] = {}
        # The findings about the bytes of segments. The salvage examines these itself.
        segment_findings = {
            (item.path, item.code)
            for partition in plan.partitions.values()
            for scan in (*partition.log.segments, *partition.log.deleted)
            for item in scan.findings
        }
        for item in filter(may_hide_loss, plan.findings):
            if (item.path, item.code) in segment_findings:
                continue
            if later_release.is_decoded(item, plan):
                continue  # another release's format, which the salvage can read
            text = quote_finding(item)
            # A part is a topic, a partition or a top-level file that the finding puts in doubt.
            parts = find_involved_parts([item], plan)
            if StoragePart(layout.JOURNAL) in parts:
                parts = {StoragePart(layout.JOURNAL)}  # it has records of any partition
            for part in parts:
                if part.name in {layout.INTERNAL_TOPIC, layout.MANIFEST, layout.LOG_DIR_LOCK}:
                    continue  # they hold no records; see ``definitions``
                if part.name in topics:
                    follows_from_gap = item.code in codes_with(Trait.SALVAGE_UNTIL_FILLED)
                    self._by_scope.setdefault(part, []).append(_Problem(text, follows_from_gap))
                elif part.name in {_WHOLE_DIRECTORY, layout.JOURNAL} or (
                    include_unknown_topics and _may_hold_topics(item, part.name)
                ):
                    self.add(text)
        if changed := find_backup_change(plan.findings):
            self.add(f"{changed.path}: {changed.message}, so records of this backup may be wrong")
        if plan.release.age == "later":
            for reason in later_release.list_unknowns(evidence, plan):
                self.add(*reason)

    def add(self, text: str, topic: str | None = None, partition: object = None) -> None:
        """Add a problem of a partition, a topic or the whole directory."""
        self._by_scope.setdefault((topic, partition), []).append(_Problem(text))

    def list_for_partition(self, topic: str, partition: int, *, filled: bool) -> Iterator[str]:
        """The problems of a partition. ``filled`` means that backups have filled all its gaps."""
        for scope in ((None, None), (topic, None), (topic, partition)):
            gaps_are_filled = filled and scope == (topic, partition)
            texts = [
                text
                for text, follows_from_gap in self._by_scope.get(scope, [])
                if not (gaps_are_filled and follows_from_gap)
            ]
            yield from texts[:_MAX_QUOTED]
            if len(texts) > _MAX_QUOTED:
                yield "`inspect-db verdict` lists more problems"


def quote_finding(item: Finding) -> str:
    """Return a finding as a problem."""
    return f"{item.path or '.'}: {item.message}"


def _may_hold_topics(item: Finding, name: str) -> bool:
    return layout.is_topic_name(name) or item.code == "nested_log_directory"


def list_known_ends(evidence: Evidence, plan: Plan, files: SurveyedPartition) -> Iterator[KnownEnd]:
    """The log end offsets that indexes and groups imply, each with its source.

    A broker corrects or ignores these values. But after a log and its checkpoints were replaced
    with older copies, nothing else shows the loss.
    """
    topic, partition = files.topic, files.partition
    for name, group in plan.consumers.groups.items():
        offset = group.offsets.get(topic, {}).get(partition)
        # A superseded group was deleted or registered again later, so its offsets prove nothing.
        if offset and name not in plan.consumers.superseded:
            yield KnownEnd(f'the committed offset of group "{name}"', offset, of_group=True)
    for (name, *partition_key), offset in plan.consumers.unversioned_offsets.items():
        if partition_key == [topic, partition] and plan.release.age == "older":
            yield KnownEnd(f'the committed offset of group "{name}"', offset, of_group=True)
    yield from list_ends_in_indexes(evidence, files)
