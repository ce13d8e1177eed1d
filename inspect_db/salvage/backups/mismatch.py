"""Let the backups decide whether the log or the checksums of an unmatched segment are right.

In an *unmatched* segment, records fail their checksums and none passes. A backup confirms

* the *checksums* if it has a record that matches one of them, and
* the *log* if it has one of the accused records, and nothing speaks against its copy.

A backup from after the accident confirms neither, because its records fail the same checksums.

Source: docs/spec/segments.md, section 24.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import groupby
from operator import attrgetter

import numpy as np

from cursus import layout
from cursus.console.name_lists import join_first
from cursus.console.terminal import format_quantity
from cursus.evidence.checksums import may_fail_checksum
from cursus.formats.segment.record_checksums import INTACT
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.interfaces import Evidence
from cursus.replay.plan import Plan
from cursus.replay.unmatched_segments import (
    UnmatchedSegment,
    find_unmatched_segments,
    suggest_mismatch,
)
from inspect_db.salvage.backups.copies import Backup
from inspect_db.salvage.backups.originals import check_copies
from inspect_db.salvage.reading.extents import EXTENT_DTYPE
from inspect_db.salvage.reading.log import Log


@dataclass(frozen=True)
class Mismatch:
    """The unmatched segments of a directory, and a backup that confirms either side of each."""

    segments: Sequence[UnmatchedSegment] = ()
    confirmed_logs: Mapping[UnmatchedSegment, str] = field(default_factory=dict)
    confirmed_checksums: Mapping[UnmatchedSegment, str] = field(default_factory=dict)
    #: Has a backup that confirms a log checksums of its own for it?
    has_checked_copy: bool = False

    @property
    def has_foreign_checksums(self) -> bool:
        """Do the backups show that all these checksum files belong to other logs?

        The segments that would raise no suspicion on their own share the fate of the others.
        """
        others = [it for it in self.segments if it not in self.confirmed_logs]
        has_doubt = any(it.changed and it.failed > 1 for it in others) or suggest_mismatch(
            [it for it in others if it.changed]
        )
        return bool(self.confirmed_logs) and not (self.confirmed_checksums or has_doubt)

    @property
    def undecided(self) -> list[UnmatchedSegment]:
        """The segments about which the operator must decide."""
        wrong_logs = self.confirmed_checksums.keys() - self.confirmed_logs.keys()
        segments = [it for it in self.segments if it not in wrong_logs]
        is_open = suggest_mismatch(segments) or not self.confirmed_checksums.keys() <= wrong_logs
        return segments if is_open and not self.has_foreign_checksums else []

    @property
    def wrong_partitions(self) -> set[PartitionKey]:
        """The partitions with a segment whose checksums a backup confirms."""
        return {it.key for it in self.confirmed_checksums}

    def describe(self) -> str:
        """Say what is known about the segments. There must be some."""
        if self.has_foreign_checksums:
            return (
                f"The checksums of {_name_segments(self.segments)} belong to other logs. Records "
                f"that fail them are the same in {_name_backups(self.confirmed_logs)}"
            )
        if segments := self.undecided:
            return (
                f"The logs and the checksums of {_name_segments(segments)} may not belong "
                f"together: {sum(it.failed for it in segments):,} well-formed records fail their "
                "checksums, and none passes"
            )
        return (
            f"The logs of {_name_segments(list(self.confirmed_checksums))} were edited or "
            "replaced. None of their records passes its checksum, but records of "
            f"{_name_backups(self.confirmed_checksums)} do"
        )

    def list_caveats(self) -> Iterator[str]:
        """Yield what the reader of a salvage or a recovery must know before using the result."""
        if self.has_foreign_checksums:
            yield ". ".join(
                [f"{self.describe()}, so the checksums were ignored", *self.warn_of_keeping()]
            )
        elif self.undecided:
            yield (
                f"{self.describe()}. If the .crc files are left from other logs, the records that "
                "were left out or replaced are intact, so do not use this result before you have "
                "decided. `inspect-db verdict` explains the choice"
            )
        elif self.segments:
            yield ". ".join([self.describe(), *self.warn_of_replacing()])

    def warn_of_keeping(self) -> Iterator[str]:
        """Yield what the files cannot rule out although a backup confirms the logs."""
        if not (self.has_checked_copy or any(it.resized for it in self.segments)):
            yield (
                "A backup proves nothing if it was copied from this directory without its .crc "
                "files. In that case, first run `inspect-db verdict` without it"
            )

    def warn_of_replacing(self) -> Iterator[str]:
        """Yield the sentences for a recovery that sides with the checksums, without full stops."""
        if not (segments := self.confirmed_checksums):
            return
        yield (
            "If you have put the logs that fail their checksums there on purpose, do not recover, "
            f"but run `inspect-db verdict` without {_name_backups(segments)}"
        )
        if count := sum(it.without_slot for it in segments):
            yield (
                f"A recovery keeps {format_quantity(count, 'record')} of these logs without a "
                "checksum, which may be wrong too"
            )


def _name_backups(confirmed: Mapping[UnmatchedSegment, str]) -> str:
    return join_first(list(dict.fromkeys(confirmed.values())))


def _name_segments(segments: Sequence[UnmatchedSegment]) -> str:
    keys = sorted({it.key for it in segments}, key=lambda it: (it[0] == layout.INTERNAL_TOPIC, it))
    names = join_first([f"{topic}/{partition}" for topic, partition in keys])
    return f"{format_quantity(len(segments), 'segment')} ({names})"


def examine_mismatch(evidence: Evidence, plan: Plan, backups: Sequence[Backup]) -> Mismatch:
    """Find the unmatched segments, and compare them with the backups.

    The journal has no vote, because it can be left from the same logs as the checksums.
    """
    segments = find_unmatched_segments(evidence, plan)
    logs: dict[UnmatchedSegment, str] = {}
    checksums: dict[UnmatchedSegment, str] = {}
    has_checked_copy = False
    for backup in backups if segments else ():
        is_stripped = _lacks_checksum_files(backup, plan, segments)
        for key, of_partition in groupby(segments, attrgetter("key")):
            if key not in backup.plan.partitions:
                continue
            ours = Log(evidence, plan, key, plan.manifest.by_name.get(key[0]))
            theirs = backup.read_log(key)
            for segment in of_partition:
                offsets = range(segment.ref.base, segment.ref.following or layout.MAX_OFFSET)
                copies = theirs.slice_extents(offsets.start, offsets.stop)
                if len(check_copies(ours, theirs.segments, copies)[INTACT]):
                    checksums.setdefault(segment, backup.name)
                elif not (
                    is_stripped or may_fail_checksum(backup.plan.findings, segment.ref.path)
                ) and _has_accused_records(theirs, ours, offsets):
                    logs.setdefault(segment, backup.name)
                    has_checked_copy |= bool(copies["checked"].any())
    return Mismatch(segments, logs, checksums, has_checked_copy)


def _has_accused_records(theirs: Log, ours: Log, offsets: range) -> bool:
    """Has the backup some of our changed records as trusted ones, and no other in their place?"""
    copies = theirs.find_records([it for it in ours.changed if it in offsets])
    extents = np.array([ours.changed[it].extent for it in sorted(copies)], EXTENT_DTYPE)
    records = (record for _, record in ours.read_records(extents))
    return bool(copies) and all(copies.get(it.offset) == it for it in records)


def _lacks_checksum_files(
    backup: Backup, plan: Plan, unmatched: Sequence[UnmatchedSegment]
) -> bool:
    """Was the backup copied without its checksum files? Then it may be from after an edit.

    It was if it has a whole log without the checksums that this log passes in the directory.
    """
    paths = {it.ref.path for it in unmatched}
    scans = (scan for it in plan.partitions.values() for scan in it.log.segments)
    for ref in (it.segment for it in scans if it.checked_records and it.segment.path not in paths):
        copy = backup.evidence.get(ref.path)
        if copy and copy.size == ref.size and not backup.evidence.get(ref.checksums_path):
            return True
    return False
