"""The generations of storage before ``CDM2``, and how a directory shows which of them wrote it.

Source: docs/spec/older-generations.md.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Final

import msgspec

from cursus import layout
from cursus.findings import Finding, FormatError
from cursus.formats import consumer_metadata, topic_manifest
from cursus.formats.consumer_keys import SNAPSHOT
from cursus.formats.consumer_metadata import ConsumerRecord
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
    "A": Generation("release 0.1.0 of December 2025, or a build of that time", (_DELETIONS,)),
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


def has_manifest(generations: Collection[str]) -> bool:
    """Did the last of these generations write a manifest?"""
    return any(_ORDER.index(name) >= _ORDER.index("manifest 1") for name in generations)


def never_stored(generations: Collection[str]) -> tuple[str, ...]:
    """What the files of these generations cannot tell. Each item is a noun phrase."""
    lacks = [text for name in generations for text in GENERATIONS[name].never_stored]
    return tuple(dict.fromkeys(lacks if has_manifest(generations) else [_SETTINGS, *lacks]))
