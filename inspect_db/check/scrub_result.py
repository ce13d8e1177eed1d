"""The result of comparing every record with the named backups, and the words for it."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field

import msgspec

from cursus.console.terminal import counted
from cursus.formats.recovery.salvage_report import Difference, LostKeys, Salvaged
from cursus.replay.changes.storage_state import PartitionKey


class Compared(msgspec.Struct, frozen=True):
    """The number of application records that one backup has checked, and of all others."""

    copy: str
    compared: int
    unchecked: int


@dataclass(slots=True)
class Scrub:
    """What the backups show about all partitions. ``inspect_db.salvage.scrub`` finds it."""

    comparisons: list[Compared] = field(default_factory=list)
    differences: list[Difference] = field(default_factory=list)
    lost_keys: list[LostKeys] = field(default_factory=list)
    #: The offsets of the lost records that a recovery restores, by partition and backup.
    restored: dict[PartitionKey, dict[str, list[int]]] = field(default_factory=dict)

    @property
    def has_findings(self) -> bool:
        """Does a record differ, or is a key lost?"""
        return bool(self.differences or self.lost_keys)

    @property
    def repaired(self) -> set[PartitionKey]:
        """The partitions in which a recovery takes a record from a backup."""
        replaced = {(it.topic, it.partition) for it in self.differences if it.replaced}
        return replaced | self.restored.keys()

    def describe_changes(self) -> Iterator[str]:
        """One sentence without its full stop, if the directory has damaged records."""
        if found := [item for item in self.differences if item.replaced]:
            item, more = found[0], len(found) - 1
            text = (
                f"The record at offset {item.offset} of {item.topic}/{item.partition} has changed "
                f"since {item.copy} was made"
            )
            yield text + f" (and {counted(more, 'more record')} like it)" * bool(more)

    def describe_lost_keys(self) -> Iterator[str]:
        """One sentence without its full stop, if a recovery restores keys."""
        if found := [item for item in self.lost_keys if item.restored]:
            item, more = found[0], len(self.restored) - 1
            text = (
                f"{item.topic}/{item.partition} is missing {describe_loss(item)}, "
                "and compaction cannot "
                "be the reason"
            )
            yield text + f" (and {counted(more, 'more partition')} like it)" * bool(more)


def describe_loss(item: LostKeys) -> str:
    """What a log lacks, such as ``the last values of 8 keys that /backup has``."""
    parts = []
    if item.keys:
        parts.append(f"the last value{'s' * (item.keys > 1)} of {counted(item.keys, 'key')}")
    if others := item.records - item.keys:
        parts.append(counted(others, "other record" if item.keys else "record"))
    return f"{' and '.join(parts)} that {item.copy} has"


def describe_difference(item: Difference) -> str:
    """Where a record differs."""
    return f"offset {item.offset} differs from {item.copy}, at byte {item.position} of {item.path}"


def describe_choice(item: Difference, file: str | None) -> str:
    """Where a record differs, and which one a salvage has. ``file`` has the other one."""
    if item.replaced:
        text, other = "The backup's record was taken", "directory's"
    else:
        text, other = f"The directory's record was kept, because {item.reason}", "backup's"
    return f"{describe_difference(item)}. {text}" + f". The {other} is in {file}" * bool(file)


def describe_repairs(saved: Salvaged) -> Iterator[str]:
    """What a salvage has taken from the backups after the comparison."""
    replaced = (item for item in saved.differences if item.replaced)
    yield from (describe_choice(item, saved.replaced_file) for item in replaced)
    yield from (f"restored {describe_loss(item)}" for item in saved.lost_keys if item.restored)
