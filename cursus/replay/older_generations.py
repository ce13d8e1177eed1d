"""The generations of storage before ``CDM2``, and how a directory shows which of them wrote it.

Source: docs/spec/older-generations.md.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Final

import msgspec

from cursus import layout
from cursus.findings import Finding, FormatError, finding
from cursus.formats.consumer_offsets import records as consumer_metadata
from cursus.formats.consumer_offsets.keys import SNAPSHOT
from cursus.formats.consumer_offsets.records import ConsumerRecord, quoted
from cursus.formats.metadata import manifest as topic_manifest
from cursus.replay.checks.segments import CheckedLog
from cursus.replay.interfaces import Evidence, UnreadableError
from cursus.replay.survey.manifest import ManifestReplay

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
    """``built`` completes the words "An older release of Cursus wrote this directory:"."""

    built: str
    never_stored: tuple[str, ...] = ()


#: From old to new. An unversioned record is named by its number of optional groups of fields.
GENERATIONS: Final = {
    "undecoded": Generation("a build from before 15 December 2025", (_DELETIONS,)),
    "numbered": Generation("a build from before 20 January 2026", (_DELETIONS,)),
    "A": Generation(
        "the original's 0.1.0 of December 2025, or a build of that time", (_DELETIONS,)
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


def recognise(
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
    found = {
        item.name if item.name in GENERATIONS else f"{item.name} {min(item.groups, 3)}"
        for log in logs
        for item in log.layouts
    }
    found |= {str(item.detail["older_name"]) for item in findings if "older_name" in item.detail}
    if manifest.version in {1, 2} and (found or not _has_epochs(evidence)):
        found.add(f"manifest {manifest.version}")
    if found and versioned_groups:
        found.add("consumer metadata 1")
    if found & {"A", "B"}:
        found.discard("numbered")
    return tuple(sorted(found, key=_ORDER.index))


def _has_epochs(evidence: Evidence) -> bool:
    """One changed bit turns the version 3 into 1 or 2, but does not remove this member."""
    try:
        return b'"lifecycle_epoch"' in evidence.read(layout.MANIFEST, topic_manifest.MAX_BYTES)
    except UnreadableError:
        return True


class _Migration(msgspec.Struct):
    records: list[msgspec.Raw]


def migrated_groups(evidence: Evidence, manifest: ManifestReplay) -> tuple[ConsumerRecord, ...]:
    """The registrations and tombstones that builds of August 2026 read from their migration file.

    Their logs do not repeat these records. No current broker reads the file, so it counts only
    beside an older manifest. A file that cannot be decoded has no records.
    """
    if manifest.version not in {1, 2}:
        return ()
    named = (it for it in evidence.children("") if it.kind is layout.FileKind.MIGRATION_AUTHORITY)
    entry = next(named, None)
    if entry is None or entry.type != "file":
        return ()
    try:
        data = evidence.read(entry.path, topic_manifest.MAX_BYTES)
        listed = msgspec.json.decode(data, type=_Migration).records
        records = [consumer_metadata.decode(bytes(item)) for item in listed]
    except (UnreadableError, FormatError, msgspec.MsgspecError, RecursionError):
        return ()
    return tuple(item for item in records if item.type != SNAPSHOT)


def losses(
    generations: Collection[str],
    manifest: ManifestReplay,
    logs: Mapping[tuple[str, int], CheckedLog],
    committed: Mapping[tuple[str, str, int], int],
) -> Iterator[Finding]:
    """Report the logs that an older manifest or unversioned commits prove to be lost or cut."""
    topics = {topic for topic, _ in logs}
    gone = dict.fromkeys(manifest.names_as_evidence, "the manifest declares it")
    # Where a deletion removed the files, a commit may be from an earlier topic of the same name.
    kept_all = all(_DELETIONS in GENERATIONS[name].never_stored for name in generations)
    for (group, topic, partition), offset in sorted(committed.items()) if kept_all else ():
        log, has = logs.get((topic, partition)), f"group {quoted(group)} has committed"
        if topic not in topics and offset:
            gone.setdefault(topic, f"{has} offsets for it")
        elif offset and (log is None or (log.is_whole and offset > log.log_end)):
            text = f"{has} offset {offset} in partition {partition}, which has no such record"
            yield _loss(topic, text, partition=partition)
    for topic, proof in sorted(gone.items()):
        if topic not in topics and layout.is_topic_name(topic):
            yield _loss(topic, f"topic {quoted(topic)} has no logs, but {proof}")


def _loss(topic: str, text: str, partition: int | None = None) -> Finding:
    where = {"topic": topic} | ({} if partition is None else {"partition": partition})
    found = finding("partition_log_missing", topic, message=text, effect="data_missing", step=2)
    return replace(found, detail=where)


def has_manifest(generations: Collection[str]) -> bool:
    """Did the last of these generations write a manifest?"""
    return any(_ORDER.index(name) >= _ORDER.index("manifest 1") for name in generations)


def never_stored(generations: Collection[str]) -> tuple[str, ...]:
    """What the files of these generations cannot tell. Each item is a noun phrase."""
    lacks = [text for name in generations for text in GENERATIONS[name].never_stored]
    return tuple(dict.fromkeys(lacks if has_manifest(generations) else [_SETTINGS, *lacks]))
