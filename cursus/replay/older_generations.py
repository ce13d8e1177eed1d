"""Recognise a log directory that an older release of upstream Cursus wrote.

A *generation* is one of the storage formats that came before the current record format, ``CDM2``.
This broker cannot start on them. ``startup`` identifies them, so that the inspector can say when
the directory was written and what its files never stored.

No file names its generation, so :func:`detect_generations` collects clues. They are the keys of
:data:`GENERATIONS`, and a directory that was upgraded in place has several::

    undecoded, numbered    file names without a base offset; "undecoded" files cannot be read
    A, B                   the first two record layouts
    unversioned 0 to 3     the next layout, to which builds added groups of fields
    manifest 1, 2          earlier versions of the topic manifest
    consumer metadata 1    current records of consumer groups, together with another clue

Source: docs/spec/older-generations.md.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Final

import msgspec

from cursus import layout
from cursus.catalogue.findings import Finding, FormatError, finding
from cursus.formats.consumer_offsets import records as consumer_metadata
from cursus.formats.consumer_offsets.keys import SNAPSHOT
from cursus.formats.consumer_offsets.records import ConsumerRecord, quote_name
from cursus.formats.metadata import manifest as topic_manifest
from cursus.formats.segment.older_records import OlderLayout
from cursus.replay.checks.segments import CheckedLog
from cursus.replay.interfaces import Evidence, UnreadableError
from cursus.replay.survey.manifest import ManifestReplay
from cursus.replay.verdicts import TOPICS_STEP

_SETTINGS: Final = (
    "the settings of topics, such as retention, compaction, event sourcing and access lists"
)
_DELETIONS: Final = "the deletion of a topic, so a deleted topic looks like any other"
_KEYS: Final = "the keys of records that were written by the builds of 8 January to 5 May 2026"
_EVENTS: Final = (
    "the key, type and version of events that were written by the builds of 18 April to 5 May 2026"
)


@dataclass(frozen=True, slots=True)
class Generation:
    """An older storage format.

    ``built`` completes the words "An older release of Cursus wrote this directory:".
    ``never_stored`` lists the facts that cannot be recovered from its files.
    """

    built: str
    never_stored: tuple[str, ...] = ()


#: From old to new. An unversioned record is named by its number of optional groups of fields.
GENERATIONS: Final = {
    "undecoded": Generation("a build from before 15 December 2025", (_DELETIONS,)),
    "numbered": Generation("a build from before 20 January 2026", (_DELETIONS,)),
    "A": Generation(
        "upstream release 0.1.0 of December 2025, or a build of that time", (_DELETIONS,)
    ),
    "B": Generation("a build of January 2026", (_DELETIONS, _KEYS)),
    "unversioned 0": Generation("a build of January to April 2026", (_DELETIONS, _KEYS)),
    "unversioned 1": Generation("a build of April or May 2026", (_DELETIONS, _KEYS, _EVENTS)),
    "unversioned 2": Generation("a build of May to July 2026", (_DELETIONS,)),
    "unversioned 3": Generation("a build of July or August 2026"),
    "manifest 1": Generation("a build of July or August 2026"),
    "consumer metadata 1": Generation("a build of August 2026"),
    "manifest 2": Generation("a build of August 2026"),
}
_ORDER: Final = tuple(GENERATIONS)


def detect_generations(
    evidence: Evidence,
    manifest: ManifestReplay,
    logs: Collection[CheckedLog],
    findings: Iterable[Finding],
    *,
    versioned_groups: bool,
) -> tuple[str, ...]:
    """Name the generations that wrote a directory, from old to new.

    The result is empty unless something is older and nothing is current. So a current directory
    with a damaged version number, or with a file of an older one in it, is not called older.
    """
    if manifest.definitions or any(log.has_versioned_records for log in logs):
        return ()
    generations = {_name_generation(item) for log in logs for item in log.layouts}
    generations |= {
        str(item.detail["older_name"]) for item in findings if "older_name" in item.detail
    }
    if manifest.version in {1, 2} and (generations or not _has_epochs(evidence)):
        generations.add(f"manifest {manifest.version}")
    if generations and versioned_groups:
        generations.add("consumer metadata 1")
    # These layouts occur in numbered files, and date them more exactly than the name does.
    if generations & {"A", "B"}:
        generations.discard("numbered")
    return tuple(sorted(generations, key=_ORDER.index))


def _name_generation(record_layout: OlderLayout) -> str:
    """Return the key in :data:`GENERATIONS` for a record layout."""
    if record_layout.name in GENERATIONS:
        return record_layout.name
    return f"{record_layout.name} {min(record_layout.groups, 3)}"


def _has_epochs(evidence: Evidence) -> bool:
    """Does the manifest have the field ``lifecycle_epoch``, which version 3 introduced?

    One changed bit turns the version 3 into 1 or 2, but does not remove this field.
    """
    try:
        return b'"lifecycle_epoch"' in evidence.read(layout.MANIFEST, topic_manifest.MAX_BYTES)
    except UnreadableError:
        return True


class _Migration(msgspec.Struct):
    records: list[msgspec.Raw]


def read_migrated_groups(
    evidence: Evidence, manifest: ManifestReplay
) -> tuple[ConsumerRecord, ...]:
    """The registrations and tombstones that builds of August 2026 read from their migration file.

    Their logs do not repeat these records. No current broker reads the file, so it counts only
    beside an older manifest. A file that cannot be decoded has no records.
    """
    if manifest.version not in {1, 2}:
        return ()
    candidates = (
        child
        for child in evidence.children("")
        if child.kind is layout.FileKind.MIGRATION_AUTHORITY
    )
    entry = next(candidates, None)
    if entry is None or entry.type != "file":
        return ()
    try:
        data = evidence.read(entry.path, topic_manifest.MAX_BYTES)
        raw_records = msgspec.json.decode(data, type=_Migration).records
        records = [consumer_metadata.decode(bytes(item)) for item in raw_records]
    except UnreadableError, FormatError, msgspec.MsgspecError, RecursionError:
        return ()
    return tuple(item for item in records if item.type != SNAPSHOT)


def report_lost_logs(
    generations: Collection[str],
    manifest: ManifestReplay,
    logs: Mapping[tuple[str, int], CheckedLog],
    committed: Mapping[tuple[str, str, int], int],
) -> Iterator[Finding]:
    """Report the logs of an older directory that are missing or too short.

    The usual checks need a current manifest. Here, a topic must have existed if the older manifest
    names it, or if a group has committed an offset in it. ``committed`` has the highest offset of
    each (group, topic, partition).
    """
    topics_with_logs = {topic for topic, _ in logs}
    # Each topic that must have existed, with the proof.
    missing_topics = dict.fromkeys(manifest.names_in_rejected_manifest, "the manifest declares it")
    # Early generations kept the files of a deleted topic, so a commit without its record proves a
    # loss. In the others, the topic may simply have been deleted, and perhaps created again.
    deletions_kept_files = all(_DELETIONS in GENERATIONS[name].never_stored for name in generations)
    reliable_commits = committed if deletions_kept_files else {}
    for (group, topic, partition), offset in sorted(reliable_commits.items()):
        log = logs.get((topic, partition))
        subject = f"group {quote_name(group)} has committed"
        if topic not in topics_with_logs and offset:
            missing_topics.setdefault(topic, f"{subject} offsets for it")
        elif offset and (log is None or (log.has_full_history and offset > log.log_end)):
            text = f"{subject} offset {offset} in partition {partition}, which has no such record"
            yield _report_loss(topic, text, partition=partition)
    for topic, proof in sorted(missing_topics.items()):
        if topic not in topics_with_logs and layout.is_topic_name(topic):
            yield _report_loss(topic, f"topic {quote_name(topic)} has no logs, but {proof}")


def _report_loss(topic: str, text: str, partition: int | None = None) -> Finding:
    detail = {"topic": topic} | ({} if partition is None else {"partition": partition})
    item = finding(
        "partition_log_missing", topic, message=text, effect="data_missing", step=TOPICS_STEP
    )
    return replace(item, detail=detail)


def has_manifest(generations: Collection[str]) -> bool:
    """Did the last of these generations write a manifest?"""
    return any(_ORDER.index(name) >= _ORDER.index("manifest 1") for name in generations)


def never_stored(generations: Collection[str]) -> tuple[str, ...]:
    """What the files of these generations cannot tell. Each item is a noun phrase."""
    missing = [text for name in generations for text in GENERATIONS[name].never_stored]
    return tuple(dict.fromkeys(missing if has_manifest(generations) else [_SETTINGS, *missing]))
