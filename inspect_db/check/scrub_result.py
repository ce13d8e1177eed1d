"""The result of a scrub, and the sentences that describe it.

A scrub compares every record of a directory with the backups that the user has passed. Only a scrub
finds changes in records without a checksum, and keys that are missing from a compacted log.

A *salvage* saves the readable records for a recovery. A difference is ``replaced`` if the salvage
takes the backup's record instead of the directory's.
"""

import os
from collections.abc import Iterator
from dataclasses import dataclass, field

import msgspec

from cursus.catalogue.findings import Finding
from cursus.console.name_lists import join_first
from cursus.console.terminal import format_quantity
from cursus.formats.recovery.salvage_report import Difference, FilledRange, LostKeys, Salvaged
from cursus.replay.changes.storage_state import PartitionKey


class Compared(msgspec.Struct, frozen=True):
    """How many application records or snapshots were compared with a backup, and how many not."""

    backup_path: str = msgspec.field(name="copy")
    compared: int
    unchecked: int


class Divergence(msgspec.Struct, frozen=True):
    """From ``offset`` on, a backup's log has another history, whose records are no differences."""

    topic: str
    partition: int
    offset: int
    backup_path: str = msgspec.field(name="copy")


class SnapshotDifference(msgspec.Struct, frozen=True):
    """A snapshot that a backup shows to be wrong. ``aggregate`` and ``version`` are the backup's.

    The snapshot begins at ``position`` of ``path``. If it is ``withdrawn``, its bytes are equal,
    but only the backup has the withdrawal that follows it.
    """

    topic: str
    partition: int
    aggregate: str
    version: int
    path: str
    position: int
    backup_path: str = msgspec.field(name="copy")
    withdrawn: bool

    @property
    def key(self) -> bytes:
        """The key of the aggregate."""
        return os.fsencode(self.aggregate)

    def describe(self) -> str:
        """Return one sentence without its full stop."""
        verb = "is withdrawn in" if self.withdrawn else "differs from"
        return (
            f"The snapshot of {self.aggregate} at version {self.version} in "
            f"{self.topic}/{self.partition} {verb} {self.backup_path}"
        )


@dataclass(slots=True)
class Scrub:
    """What the backups show about all partitions. ``salvage.backups.scrub`` finds it."""

    comparisons: list[Compared] = field(default_factory=list)
    differences: list[Difference] = field(default_factory=list)
    divergences: list[Divergence] = field(default_factory=list)
    lost_keys: list[LostKeys] = field(default_factory=list)
    #: The offsets of the lost records that a recovery restores, by partition and backup.
    restored: dict[PartitionKey, dict[str, list[int]]] = field(default_factory=dict)
    #: The records that an earlier rebuild has given up, and that the next one puts back.
    put_back: dict[PartitionKey, list[FilledRange]] = field(default_factory=dict)
    snapshot_comparisons: list[Compared] = field(default_factory=list)
    snapshot_differences: list[SnapshotDifference] = field(default_factory=list)
    #: The aggregates with a withdrawn snapshot on any side, whose versions were used twice.
    withdrawn_keys: dict[PartitionKey, set[bytes]] = field(default_factory=dict)
    #: The backups that match their checksum lists.
    verified_backups: list[str] = field(default_factory=list)
    #: For each backup that no longer matches its checksum list, the finding that says where.
    backup_changes: dict[str, Finding] = field(default_factory=dict)
    #: The topics that were deleted or truncated since a backup. Only an assessment lists them.
    removed_topics: tuple[str, ...] = ()

    @property
    def has_findings(self) -> bool:
        """Does a record or snapshot differ, or is a key lost?"""
        return bool(self.differences or self.lost_keys or self.snapshot_differences)

    @property
    def doubts_directory(self) -> bool:
        """Is there a finding for which no checksum blames the backup?"""
        differs = any(not item.backup_is_wrong for item in self.differences)
        return bool(differs or self.lost_keys or self.put_back or self.snapshot_differences)

    @property
    def repaired(self) -> set[PartitionKey]:
        """The partitions in which a recovery takes a record from a backup."""
        replaced = {(item.topic, item.partition) for item in self.differences if item.replaced}
        return replaced | self.restored.keys() | self.put_back.keys()

    def describe_changes(self) -> Iterator[str]:
        """Yield a sentence without its full stop for damaged records, and one for snapshots."""
        if replaced := [item for item in self.differences if item.replaced]:
            item = replaced[0]
            text = (
                f"The record at offset {item.offset} of {item.topic}/{item.partition} is corrupt: "
                f"it has changed since {item.backup_path} was made"
            )
            yield text + _describe_more(len(replaced) - 1, "more record")
        if snapshots := self.snapshot_differences:
            yield snapshots[0].describe() + _describe_more(len(snapshots) - 1, "more snapshot")

    def describe_count(self, item: Compared) -> str:
        """Say how many records were compared with a backup, and with what result."""
        places = [
            f"{it.topic}/{it.partition} from offset {it.offset}"
            for it in self.divergences
            if it.backup_path == item.backup_path
        ]
        result = ", and none differs" if item.compared and not self.differences else ""
        if places:
            result = f", which has other records in {join_first(places)}"
        count = format_quantity(item.compared, "application record")
        return f"Compared {count} with {item.backup_path}{result}."

    def describe_snapshot_counts(self) -> Iterator[str]:
        """Say how many snapshots were compared with each backup, if the directory has any."""
        for item in self.snapshot_comparisons:
            if item.compared or item.unchecked:
                equal = (
                    ", and none differs" if item.compared and not self.snapshot_differences else ""
                )
                count = format_quantity(item.compared, "snapshot")
                yield f"Compared {count} with {item.backup_path}{equal}."
            if item.unchecked:
                count = format_quantity(item.unchecked, "snapshot")
                yield f"Not compared: {count}, which may have been saved since this backup."

    def describe_lost_keys(self) -> Iterator[str]:
        """Yield one sentence without its full stop, if a recovery restores keys."""
        if restored := [item for item in self.lost_keys if item.restored]:
            item = restored[0]
            text = (
                f"{item.topic}/{item.partition} is missing {describe_loss(item)}, "
                "and compaction cannot be the reason"
            )
            yield text + _describe_more(len(self.restored) - 1, "more partition")

    def describe_put_back(self) -> Iterator[str]:
        """Yield one sentence without its full stop, if a backup has records that were given up."""
        for (topic, partition), ranges in list(self.put_back.items())[:1]:
            count = format_quantity(sum(it.records for it in ranges), "record")
            text = (
                f"An earlier repair has given up {count} of {topic}/{partition} that "
                f"{ranges[0].origin} has"
            )
            yield text + _describe_more(len(self.put_back) - 1, "more partition")


def _describe_more(count: int, noun: str) -> str:
    return f" (and {format_quantity(count, noun)} like it)" if count else ""


def describe_loss(item: LostKeys) -> str:
    """Say what a log is missing, such as ``the last values of 8 keys that /backup has``."""
    parts = []
    if item.keys:
        noun = "values" if item.keys > 1 else "value"
        parts.append(f"the last {noun} of {format_quantity(item.keys, 'key')}")
    if others := item.records - item.keys:
        parts.append(format_quantity(others, "other record" if item.keys else "record"))
    return f"{' and '.join(parts)} that {item.backup_path} has"


def describe_difference(item: Difference) -> str:
    """Say where a record differs from a backup."""
    location = f"byte {item.position} of {item.path}"
    return f"offset {item.offset} differs from {item.backup_path}, at {location}"


def describe_choice(item: Difference, file: str | None) -> str:
    """Say where a record differs, and which version was salvaged. ``file`` has the other one."""
    if item.replaced:
        choice = "The backup's record was taken"
        other_version = "directory's"
    else:
        choice = f"The directory's record was kept, because {item.reason}"
        other_version = "backup's"
    text = f"{describe_difference(item)}. {choice}"
    return f"{text}. The {other_version} is in {file}" if file else text


def describe_repairs(saved: Salvaged) -> Iterator[str]:
    """Say what a salvage has taken from the backups after the scrub."""
    replaced = (item for item in saved.differences if item.replaced)
    yield from (describe_choice(item, saved.replaced_file) for item in replaced)
    yield from (f"restored {describe_loss(item)}" for item in saved.lost_keys if item.restored)
