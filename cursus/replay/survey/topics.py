"""Compare the topic manifest with the topic directories (step 2 of the startup check).

This step reports undeclared directories with logs, declared topics without files, missing and
additional partitions, invalid file names, and wrong lifecycle markers.
``survey`` calls it, and ``cursus.replay.checks.segments`` checks the contents of segments.

A truncation, which empties a topic, raises the topic's *lifecycle epoch*. That number is stored in
the manifest and in the *lifecycle marker*, a hidden file in the topic directory. The broker writes
the new marker under a temporary name, updates the manifest, removes the records, and finally
renames the marker. So the files show how far it came::

    marker equals the manifest            no truncation is under way
    marker is behind, temporary exists    interrupted: the broker finishes it at startup
    marker is behind, no temporary        nothing proves the intent: the broker refuses to start
    marker is ahead                       the manifest is outdated

A broker checks undeclared directories first and then declared topics, both in order of their names.
It stops at the first problem, but the inspector reports all problems.

The files are read through ``evidence``, a read-only view of the log directory, whose *walk* has
already listed them. Each problem becomes a ``Finding``, whose ``effect`` says what a broker does
about it. ``effect=None`` selects the default for the code.

Source: docs/spec/manifest.md, sections 3.2, 4 and 5.4; docs/spec/README.md, decisions 9, 26 and 33.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from itertools import islice
from typing import Final

from cursus import layout
from cursus.catalogue import FINDINGS
from cursus.catalogue.findings import Finding, FormatError, finding
from cursus.console.terminal import format_quantity
from cursus.formats.metadata import checkpoints
from cursus.formats.metadata.manifest import TopicDefinition
from cursus.layout import FileClass, FileKind
from cursus.replay.finding_limits import describe_wrong_type
from cursus.replay.interfaces import Entry, Evidence, UnreadableError
from cursus.replay.survey.manifest import ManifestReplay, list_topics_with_logs
from cursus.replay.survey.numbered import classify_older_logs, segment_number
from cursus.replay.survey.partition_files import PartitionListing
from cursus.replay.survey.strays import report_nested_logs, report_vanished_log
from cursus.replay.verdicts import CONSUMERS_STEP

#: Maximum number of missing partitions to report for one topic. After :data:`MAX_MISSING_IN_ALL`
#: findings, only the lowest missing partition of each topic is reported.
MAX_MISSING: Final = 100
MAX_MISSING_IN_ALL: Final = 1000
_LEFTOVER_KINDS: Final = {FileKind.COMPACTION_TEMP, FileKind.DELETED_LOG, FileKind.DELETED_INDEX}
#: Kinds of files that show that a partition exists.
_PARTITION_KINDS: Final = {
    *_LEFTOVER_KINDS,
    FileKind.SEGMENT_LOG,
    FileKind.SEGMENT_INDEX,
    FileKind.COMPACTION_MARKER,
    FileKind.HWM,
    FileKind.PRODUCERS,
    FileKind.PARTITION_LOCK,
    FileKind.AGGREGATE_DIRECTORY,
}
#: Classes of files that are useless without their logs.
_REMOVABLE: Final = frozenset({FileClass.DERIVED, FileClass.TEMPORARY, FileClass.LOCK})


@dataclass(slots=True)
class TopicStorage:
    """A topic and the files in its directory.

    ``marker_epoch`` is the epoch in the lifecycle marker. ``state`` is one of these values:

    * ``live``: the topic is declared, or the manifest cannot be read.
    * ``undeclared``: the broker ignores the directory.
    * ``resumable``: a truncation is unfinished, and the broker can complete it
      (docs/spec/README.md, decision 33).
    * ``reset_pending``: a truncation is unfinished, and the broker refuses to start
      (docs/spec/README.md, decision 9).
    """

    name: str
    definition: TopicDefinition | None
    directory: bool
    state: str
    partitions: dict[int, PartitionListing] = field(default_factory=dict)
    marker_epoch: int | None = None
    #: The logs that an older release has named. See :func:`classify_older_logs`.
    older_names: dict[str, str] = field(default_factory=dict)

    @property
    def lifecycle_epoch(self) -> int:
        """The lifecycle epoch to which the records belong.

        Epochs begin at 1. Both the manifest and a marker file in the topic's directory store the
        epoch. During an unfinished truncation they differ, and the records belong to the marker's.
        """
        # A directory that is gone has no marker, which looks like an unfinished truncation.
        if self.definition is not None and (self.state == "live" or not self.directory):
            return self.definition.lifecycle_epoch
        return self.marker_epoch or 1


@dataclass(frozen=True, slots=True)
class TopicsReplay:
    """The result of checking the file names in step 2. ``topics`` is sorted by name."""

    topics: dict[str, TopicStorage]
    findings: tuple[Finding, ...]
    undeclared: tuple[str, ...]

    def adapt_advice_if_undeclared(self, item: Finding) -> Finding:
        """Replace the advice of a finding that is about a file of an undeclared topic.

        The usual advice is for declared topics.
        """
        name, _, _ = item.path.partition("/")
        if "/" not in item.path or item.severity == "info" or item.effect == "unknown":
            return item
        if name not in self.undeclared:
            return item
        action = FINDINGS["undeclared_persisted_topic"].action
        return replace(item, action=f"The manifest does not declare this topic. {action}")


def check_topics(evidence: Evidence, manifest: ManifestReplay) -> TopicsReplay:
    """Compare the manifest with the topic directories (docs/spec/manifest.md, section 4)."""
    findings: list[Finding] = []
    topics: dict[str, TopicStorage] = {}
    declared = manifest.by_name
    readable = manifest.present and manifest.definitions is not None
    persisted = set(list_topics_with_logs(evidence))
    # If the directory has neither a manifest nor topic logs, no topics are declared.
    declarations_known = readable or (not manifest.present and not persisted)
    undeclared = tuple(sorted(persisted - set(declared))) if readable else ()
    findings.extend(map(_report_undeclared_topic, undeclared))
    # The logs that an older upstream release has named: "numbered" if they can be read, otherwise
    # "undecoded".
    older_name_forms = classify_older_logs(evidence)
    for entry in evidence.children(""):
        if entry.type == "symlink" and layout.is_topic_name(entry.path):
            if entry.path not in declared and entry.kind is FileKind.UNKNOWN:
                findings.append(finding("topic_entry_symlink", entry.path))
            continue
        if entry.type != "directory" or not layout.is_topic_name(entry.path):
            continue
        name = entry.path
        state = "undeclared" if declarations_known and name not in declared else "live"
        topic = TopicStorage(name, declared.get(name), directory=True, state=state)
        _collect_files(evidence, topic, older_name_forms)
        # Without the declarations, only the marker shows that an emptied topic was once truncated.
        marker = layout.topic_file(name, layout.LIFECYCLE_EPOCH)
        shows_epoch = not declarations_known and evidence.get(marker)
        if name in declared or topic.partitions or topic.older_names or shows_epoch:
            topics[name] = topic
    unreadable_paths = find_unreadable_entries(evidence)
    for name in sorted(declared):
        max_reported = MAX_MISSING if len(findings) < MAX_MISSING_IN_ALL else 1
        check = _DeclaredTopicCheck(
            evidence,
            declared[name],
            topics,
            is_listed=name not in unreadable_paths,
            max_missing_partitions=max_reported,
        )
        findings.extend(check.run())
    for name in sorted(set(topics) - set(declared)):
        findings += _check_topic_without_definition(
            evidence, manifest, topics[name], is_listed=name not in unreadable_paths
        )
    findings.extend(report_nested_logs(evidence, manifest))
    return TopicsReplay(dict(sorted(topics.items())), tuple(findings), undeclared)


def _report_undeclared_topic(name: str) -> Finding:
    text = f'directory "{name}" holds topic logs, but the manifest does not declare the topic'
    return finding("undeclared_persisted_topic", name, message=text, topic=name)


def _check_topic_without_definition(
    evidence: Evidence, manifest: ManifestReplay, topic: TopicStorage, *, is_listed: bool
) -> Iterable[Finding]:
    """Check a directory that is undeclared, or for which there is no readable manifest."""
    _load_marker_epoch(evidence, topic)
    for item in _check_file_names(evidence, topic):
        yield downgrade(item, "undeclared") if topic.state == "undeclared" else item
    if topic.state == "undeclared" and is_listed:
        for partition, files in sorted(topic.partitions.items()):
            yield from report_vanished_log(evidence, manifest, topic.name, partition, files)


def find_unreadable_entries(evidence: Evidence) -> dict[str, str]:
    """Return the paths that the walk could not read or list, each with the reason.

    A directory also counts if only the names in it could be read, as with mode 444.
    """
    reasons = {}
    for item in evidence.walk_findings:
        if item.code == "file_unreadable":
            reasons[item.path] = item.message
            if evidence.get(item.path) is None and "/" in item.path:
                reasons.setdefault(item.path.rpartition("/")[0], item.message)
    return reasons


def is_leftover(kind: FileKind, type: str, inside: Iterable[FileKind] = ()) -> bool:
    """Can the broker remove this entry when it creates a topic with the same name?

    It can remove derived files, temporary files, locks and lifecycle markers. All other files are
    data. ``inside`` contains the kinds of the files in an aggregate directory.
    """
    if kind is FileKind.AGGREGATE_DIRECTORY:
        return all(layout.file_class(item) is FileClass.DERIVED for item in inside)
    if type != "file" or kind in {FileKind.DELETED_LOG, FileKind.DELETED_INDEX}:
        return False
    return kind is FileKind.LIFECYCLE_EPOCH or layout.file_class(kind) in _REMOVABLE


def find_leftovers(
    evidence: Evidence, name: str, partitions: range | None = None
) -> tuple[list[Entry], Entry | None]:
    """Return the files to remove before creating partitions of topic ``name``.

    The second result is a file that prevents the creation, or ``None``.

    ``partitions`` contains the new partitions, or is ``None`` if the topic itself is new.
    """
    directory = evidence.get(name)
    if directory is None:
        return [], None
    if directory.type != "directory":
        return [], directory
    removable = []
    for item in evidence.children(name):
        if partitions is not None and item.partition not in partitions:
            continue
        inside = (each.kind for each in evidence.children(item.path))
        if not is_leftover(item.kind, item.type, inside):
            return [], item
        removable.append(item)
    return removable, None


def report_blocking_file(
    evidence: Evidence, name: str, partitions: range | None = None
) -> Iterable[Finding]:
    """Report a file that prevents the broker from creating partitions of topic ``name``."""
    _, blocking = find_leftovers(evidence, name, partitions)
    if blocking is not None:
        text = f"it is in the place where the broker has to create topic {name}"
        if partitions is not None:
            text = f"it is in the place where the broker has to create a partition of {name}"
        yield finding(
            "topic_storage_without_definition",
            blocking.path,
            message=text,
            effect="refuses",
            step=CONSUMERS_STEP,
        )


def downgrade(item: Finding, topic_state: str) -> Finding:
    """Adjust a finding about files that the broker does not open."""
    if topic_state == "resumable":
        # The broker empties this directory at startup, so nothing in it can stop the broker.
        return replace(item, effect="ignores", severity="info")
    # The broker neither checks nor repairs an undeclared topic. It also does not repair the extra
    # partitions of a declared topic, but they can still prevent startup.
    if topic_state == "undeclared" or item.effect in {"recovers", "repairs"}:
        severity = "warning" if item.severity == "error" else item.severity
        return replace(item, effect="ignores", severity=severity)
    return item


def _collect_files(
    evidence: Evidence, topic: TopicStorage, older_name_forms: Mapping[str, str]
) -> None:
    """Sort the files of a topic directory into ``topic.partitions``."""
    older_logs = [
        entry for entry in evidence.children(topic.name) if entry.path in older_name_forms
    ]
    for entry in sorted(older_logs, key=lambda item: segment_number(item) or 0):
        topic.older_names[entry.path] = older_name_forms[entry.path]
        if older_name_forms[entry.path] == "numbered":
            topic.partitions.setdefault(entry.partition or 0, PartitionListing()).logs.append(entry)
    for entry in evidence.children(topic.name):
        kind = entry.kind
        if entry.partition is None or entry.partition > layout.MAX_PARTITION:
            continue
        if entry.base is not None and entry.base > layout.MAX_OFFSET:
            continue
        if kind not in _PARTITION_KINDS or (kind is FileKind.SEGMENT_LOG and entry.type != "file"):
            continue
        files = topic.partitions.setdefault(entry.partition, PartitionListing())
        if kind is FileKind.SEGMENT_LOG:
            files.logs.append(entry)
        elif kind is FileKind.SEGMENT_INDEX:
            files.indexes[entry.base or 0] = entry
        elif kind is FileKind.COMPACTION_MARKER:
            files.markers.append(entry)
        elif kind in _LEFTOVER_KINDS:
            files.leftovers.append(entry)
            if kind is FileKind.DELETED_LOG and entry.type == "file":
                files.deleted.append(entry)
    # A checksum file does not show that a partition exists, because it must raise no alarm.
    for entry in evidence.children(topic.name):
        if entry.kind is FileKind.SEGMENT_CHECKSUMS and entry.partition in topic.partitions:
            topic.partitions[entry.partition].checksums[entry.base or 0] = entry


@dataclass(frozen=True, slots=True)
class _DeclaredTopicCheck:
    """Compares a declared topic with its directory.

    ``is_listed`` is False if the directory could not be listed. Missing files are then not
    reported.
    """

    evidence: Evidence
    definition: TopicDefinition
    topics: dict[str, TopicStorage]
    is_listed: bool
    max_missing_partitions: int

    def run(self) -> Iterable[Finding]:
        """Return the findings, in the order of docs/spec/manifest.md, section 4.2."""
        definition, name = self.definition, self.definition.name
        topic = self.topics.get(name)
        entry = self.evidence.get(name)
        if topic is None:
            topic = self.topics[name] = TopicStorage(
                name, definition, directory=False, state="live"
            )
        # Epoch 1 means that the topic was never truncated.
        if definition.lifecycle_epoch >= 2 and self.is_listed:
            yield from _check_marker(self.evidence, definition, topic)
            if topic.state == "resumable" or (topic.state == "reset_pending" and entry is None):
                return
        elif self.is_listed:
            yield from _check_unexpected_marker(self.evidence, topic)
        if entry is None:
            yield finding(
                "declared_topic_storage_missing",
                name,
                message=f'the manifest declares topic "{name}" with '
                f"{format_quantity(definition.partitions, 'partition')}, "
                "but its directory is missing",
                topic=name,
            )
            return
        if entry.type != "directory":
            yield finding(
                "declared_topic_storage_not_directory",
                name,
                message=f'the entry for topic "{name}" is a {entry.type}, not a directory',
                topic=name,
            )
            return
        yield from _check_file_names(self.evidence, topic)
        present = {
            partition
            for partition, files in topic.partitions.items()
            if files.logs and partition < definition.partitions
        }
        if len(present) < definition.partitions and self.is_listed:
            yield from _report_missing_partitions(
                name, definition.partitions, present, self.max_missing_partitions
            )


def _report_missing_partitions(
    name: str, count: int, present: set[int], max_reported: int
) -> Iterable[Finding]:
    """Report the lowest missing partitions.

    The loop is limited, because a manifest can declare up to 2^63-1 partitions
    (docs/spec/README.md, decision 19).
    """
    missing = count - len(present)
    lowest = islice((p for p in range(count) if p not in present), min(missing, max_reported))
    for number, partition in enumerate(lowest, 1):
        tail = (
            f", and {missing - number} more" if number == max_reported and missing > number else ""
        )
        yield finding(
            "declared_topic_partition_missing",
            name,
            message=f'partition {partition} of topic "{name}" has no active log{tail}',
            topic=name,
            partition=partition,
            missing=missing,
        )


def _check_file_names(evidence: Evidence, topic: TopicStorage) -> Iterable[Finding]:
    """Check the names and types of the files in a topic directory, in order of their names.

    Source: docs/spec/manifest.md, section 4.2, item 4.
    """
    declared_partitions = topic.definition.partitions if topic.definition else None
    # Findings about a partition number or base offset that is too large. They come last, because
    # the broker checks these numbers later, when it opens the partition.
    out_of_range = []
    for entry in evidence.children(topic.name):
        if entry.path in topic.older_names:
            form = topic.older_names[entry.path]
            yield finding(
                "segment_name_not_canonical",
                entry.path,
                message="an older release named this log"
                + ("" if form == "numbered" else ", and its records cannot be decoded"),
                topic=topic.name,
                older_name=form,
                older_format=f"{form} segments",
            )
        elif entry.kind is FileKind.NONCANONICAL_LOG:
            deleted = layout.is_deleted_name(entry.path)
            yield finding(
                "segment_name_not_canonical",
                entry.path,
                effect="ignores" if deleted else None,
                severity="warning" if deleted else None,
                topic=topic.name,
            )
        elif entry.kind in {FileKind.SEGMENT_LOG, FileKind.DELETED_LOG}:
            for item in _check_log_file(entry, topic.name, declared_partitions):
                if item.code == "segment_id_out_of_range":
                    out_of_range.append(item)
                else:
                    yield item
        elif entry.kind is FileKind.PARTITION_LOCK and entry.type != "file":
            yield finding(
                "not_regular_file",
                entry.path,
                message=describe_wrong_type("the lock file of the partition", entry.type),
                topic=topic.name,
                partition=entry.partition,
            )
    yield from out_of_range


def _check_log_file(entry: Entry, topic: str, declared_partitions: int | None) -> Iterable[Finding]:
    """Report a log file that has the wrong type, or a number that is out of range."""
    deleted = entry.kind is FileKind.DELETED_LOG
    partition = entry.partition if entry.partition is not None else 0
    facts: dict[str, object] = {"topic": topic, "partition": partition}
    out_of_range = partition > layout.MAX_PARTITION or (entry.base or 0) > layout.MAX_OFFSET
    if entry.type != "file":
        yield finding(
            "not_regular_file",
            entry.path,
            message=describe_wrong_type("the log of the partition", entry.type),
            effect="ignores" if deleted else None,
            severity="warning" if deleted else None,
            **facts,  # type: ignore[arg-type]
        )
    elif declared_partitions is not None and partition >= declared_partitions and not deleted:
        yield finding(
            "declared_topic_partition_out_of_range",
            entry.path,
            message=f"the manifest declares {format_quantity(declared_partitions, 'partition')} "
            f'for topic "{topic}", so partition {partition} should not exist',
            **facts,  # type: ignore[arg-type]
        )
    elif out_of_range:
        yield finding(
            "segment_id_out_of_range",
            entry.path,
            effect="ignores" if deleted else None,
            severity="warning" if deleted else None,
            **facts,  # type: ignore[arg-type]
        )


# -- the lifecycle marker ------------------------------------------------------------


def _load_marker_epoch(evidence: Evidence, topic: TopicStorage) -> None:
    """Read a lifecycle marker that startup does not need. An invalid one is no problem."""
    path = layout.topic_file(topic.name, layout.LIFECYCLE_EPOCH)
    topic.marker_epoch, _ = _read_epoch(evidence, path)


def _check_unexpected_marker(evidence: Evidence, topic: TopicStorage) -> Iterable[Finding]:
    """Report a truncation of a topic that, according to the manifest, was never truncated.

    The marker of such a topic never prevents startup (docs/spec/manifest.md, section 5.4). But it
    proves that a later manifest is lost, so the directory is not clean.
    """
    _load_marker_epoch(evidence, topic)
    if topic.marker_epoch is not None and topic.marker_epoch > 1:
        ahead = finding(
            "lifecycle_marker_ahead",
            layout.topic_file(topic.name, layout.LIFECYCLE_EPOCH),
            message=f"the lifecycle marker says epoch {topic.marker_epoch}, but the manifest says "
            "1, so the manifest is from before a truncation of the topic",
            severity="warning",
            effect="data_missing",
            topic=topic.name,
            epoch=1,
            found=topic.marker_epoch,
        )
        yield replace(
            ahead,
            action="A broker starts, but with the topic settings of the older manifest. Check the "
            "retention and access settings of all topics before you start the broker.",
        )


def _check_marker(
    evidence: Evidence, definition: TopicDefinition, topic: TopicStorage
) -> Iterable[Finding]:
    """Check the lifecycle marker, and set the state of ``topic`` if a truncation is unfinished."""
    name, epoch = definition.name, definition.lifecycle_epoch
    marker_epoch, problem = _read_epoch(evidence, layout.topic_file(name, layout.LIFECYCLE_EPOCH))
    if problem is not None:
        yield problem
        return
    topic.marker_epoch = marker_epoch
    if marker_epoch == epoch:
        return
    facts: dict[str, object] = {"topic": name, "epoch": epoch, "found": marker_epoch}
    if marker_epoch is not None and marker_epoch > epoch:
        yield finding(
            "lifecycle_marker_ahead",
            layout.topic_file(name, layout.LIFECYCLE_EPOCH),
            message=f"the lifecycle marker says epoch {marker_epoch}, "
            f"but the manifest says {epoch}",
            **facts,  # type: ignore[arg-type]
        )
        return
    marker_text = f"says epoch {marker_epoch}" if marker_epoch is not None else "is missing"
    # The broker writes and syncs the temporary marker before the manifest. So the temporary marker
    # proves that the broker had decided to truncate the topic.
    truncation_was_decided, no_permission = _check_temporary_marker(evidence, definition)
    # A truncation also raises the revision of the topic, so revision 1 contradicts it.
    if truncation_was_decided and definition.revision > 1:
        topic.state = "resumable"
        yield finding(
            "truncation_resumable",
            name,
            message=f"the truncation to lifecycle epoch {epoch} is unfinished: the lifecycle "
            f"marker {marker_text}",
            **facts,  # type: ignore[arg-type]
        )
        return
    topic.state = "reset_pending"
    if truncation_was_decided:
        yield finding(
            "lifecycle_pending_revision_invalid",
            name,
            message=f"the truncation to lifecycle epoch {epoch} is unfinished, but the topic is "
            "still at revision 1",
            **facts,  # type: ignore[arg-type]
        )
        return
    yield finding(
        "lifecycle_reset_pending",
        name,
        message=f"the manifest says lifecycle epoch {epoch}, but the lifecycle marker "
        f"{name}/{layout.LIFECYCLE_EPOCH} {marker_text}",
        effect="unknown" if no_permission else None,
        **facts,  # type: ignore[arg-type]
    )


def _check_temporary_marker(evidence: Evidence, definition: TopicDefinition) -> tuple[bool, bool]:
    """Return (the temporary marker proves the truncation, permission to read it was denied).

    With this proof, the broker deletes all records of the topic. The marker must therefore have
    exactly the expected bytes. It is ignored in ``__consumer_offsets``, which cannot be truncated.
    If permission was denied, the outcome is unknown, because a broker may be able to read the file.

    Source: docs/spec/README.md, decision 33.
    """
    path = layout.topic_file(definition.name, layout.LIFECYCLE_EPOCH_TEMP)
    entry = evidence.get(path)
    if entry is None or entry.type != "file" or definition.name == layout.INTERNAL_TOPIC:
        return False, False
    try:
        data = evidence.read(path, checkpoints.MAX_NUMBER_BYTES)
    except UnreadableError as error:
        return False, error.finding.detail.get("errno") in {"EACCES", "EPERM"}
    return data == checkpoints.encode_lifecycle_epoch(definition.lifecycle_epoch), False


def _read_epoch(evidence: Evidence, path: str) -> tuple[int | None, Finding | None]:
    """Return the epoch in a lifecycle marker, or a finding. Both are ``None`` if it is absent."""
    entry = evidence.get(path)
    if entry is None:
        return None, None
    if entry.type != "file":
        return None, finding(
            "lifecycle_marker_invalid",
            path,
            message=describe_wrong_type("the lifecycle marker", entry.type),
        )
    try:
        data = evidence.read(path, checkpoints.MAX_NUMBER_BYTES)
        return checkpoints.decode_lifecycle_epoch(data), None
    except UnreadableError as error:
        return None, error.finding
    except FormatError as error:
        return None, finding(error.code, path, position=error.position, message=error.message)
