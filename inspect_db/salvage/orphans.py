"""Compare an *orphan*, a topic directory that the manifest does not declare, with the live log.

The verdict, the salvage and the database loader use the result to say whether the orphan is only a
copy that may be deleted, or has data that exists nowhere else.

Only equal contents prove a copy: a name, a size and an offset do not. So a record is shared if the
live log of the topic that it names has the same bytes at the same place, or, since compaction moves
records, an equal record at the same offset.

``evidence`` reads the directory's files, and ``plan`` is the result of the startup check on them.
``rows`` and ``log.good`` are arrays of *extents*: runs of ``size`` records with consecutive
offsets, in ``length`` bytes.
"""

from __future__ import annotations

import os
from array import array
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain, islice
from typing import Final, Literal

import numpy as np

from cursus import layout
from cursus.console.terminal import counted
from cursus.formats.record import Record
from cursus.layout import FileClass, FileKind
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.interfaces import Entry, Evidence
from cursus.replay.losses import select_faults
from cursus.replay.plan import Plan
from cursus.replay.suspects import collect_suspects, names
from inspect_db.salvage import extents
from inspect_db.salvage.copies import Backup
from inspect_db.salvage.extents import Extents
from inspect_db.salvage.log import Log

DeletionAdvice = Literal["only a copy", "empty", "keep", "unknown"]
#: A partition, and a first and last offset in it.
OffsetRange = tuple[int, int, int]
#: A reason names at most this many places.
_MAX_RANGES: Final = 4
_CHUNK: Final = 1 << 20
#: No broker can rebuild these files from a log.
_IRREPLACEABLE: Final = frozenset({FileClass.CLIENT_DATA, FileClass.FOREIGN})
_LOGS: Final = frozenset({FileKind.SEGMENT_LOG, FileKind.DELETED_LOG})


@dataclass(frozen=True, slots=True)
class Orphan:
    """An undeclared directory whose records name ``topic``. ``records`` does not count markers.

    ``unshared`` has, for each partition, the records that the live log lacks. ``markers``, the
    ``unread_bytes`` outside sound records, and ``other_files`` than logs also count only what the
    live directory lacks. ``caveat`` says why no live log can be relied on for the records.
    ``places`` has the first ranges of offsets with records that the live log lacks.
    """

    folder: str
    topic: str
    records: int
    unshared: Mapping[int, int]
    markers: int
    unread_bytes: int
    other_files: int
    caveat: str | None
    places: tuple[OffsetRange, ...]

    @property
    def only_here(self) -> int:
        """The number of records that the live log lacks."""
        return sum(self.unshared.values())

    @property
    def has_more(self) -> bool:
        """Has the directory anything that the live directory lacks?"""
        return bool(self.only_here or self.markers or self.unread_bytes or self.other_files)

    @property
    def answer(self) -> DeletionAdvice:
        """May it be deleted? Only ``only a copy`` and ``empty`` mean yes."""
        if self.only_here or self.markers or self.other_files or (self.records and self.caveat):
            return "keep"
        if self.unread_bytes:
            return "unknown"
        return "only a copy" if self.records else "empty"

    @property
    def whereabouts(self) -> str:
        """A sentence with the offsets that exist only here, or nothing."""
        ranges = [
            (f"{first:,}" if first == last else f"{first:,} to {last:,}")
            + f" of partition {partition}"
            for partition, first, last in self.places[:_MAX_RANGES]
        ]
        more = ", and more" * (len(self.places) > _MAX_RANGES)
        return f"Offsets only here: {', '.join(ranges)}{more}." if ranges else ""

    @property
    def reason(self) -> str:
        """The grounds for the answer, as sentences."""
        records = counted(self.records, "record")
        if self.only_here:
            verb = "exists" if self.only_here == 1 else "exist"
            part = f"{self.only_here:,} of its" if self.only_here < self.records else "Its"
            sentences = [f"{part} {records} {verb} only here."]
        elif self.records:
            sentences = [f'The live log of "{self.topic}" has its {records} too.']
        else:
            sentences = [f"It has no{' readable' * bool(self.unread_bytes)} records."]
        if self.records and self.caveat:
            sentences.append(self.caveat)
        if self.markers and not self.only_here:
            sentences.append(
                f"It has {counted(self.markers, 'transaction marker')} that no live log has."
            )
        if self.unread_bytes:
            unread = counted(self.unread_bytes, "byte")
            sentences.append(f"Its logs have {unread} that cannot be read or compared.")
        if self.other_files:
            files = counted(self.other_files, "other file")
            sentences.append(
                f"It has {files}, such as snapshots, with contents that exist only here."
            )
        return " ".join(sentences)


def compare_orphan(
    evidence: Evidence,
    plan: Plan,
    folder: str,
    copy: Backup | None,
    live_log: Callable[[PartitionKey], Log] | None = None,
) -> Orphan:
    """Read a directory and the live log. Raises ``Failure`` or ``OSError`` if a file changes.

    ``copy`` is the directory under the name in its records, or ``None`` if that is its own name.
    ``live_log`` can add the records that a salvage takes from copies.
    """
    orphan_view = copy or Backup(folder, evidence, plan)
    topic = orphan_view.topic or folder
    storage = plan.topics.topics.get(topic)
    is_served = copy is not None and storage is not None and storage.state == "live"
    definition = storage.definition if storage else None

    def is_in_live_log(path: str, start: int, length: int) -> bool:
        return is_served and _has_same_bytes(evidence, orphan_view.evidence, path, start, length)

    records, markers, unread, unshared, scanned = 0, 0, 0, {}, set()
    offset_ranges: list[OffsetRange] = []
    for key in sorted(key for key in orphan_view.plan.partitions if key[0] == topic):
        log = orphan_view.log(key)
        paths = [segment.ref.path for segment in log.own]
        scanned.update(paths)
        spans = log.good[["segment", "position", "length"]].tolist()
        unmatched = log.good[
            np.array([not is_in_live_log(paths[n], *span) for n, *span in spans], np.bool_)
        ]
        # Counts the equal markers under True, and the other equal records under False.
        equal: Counter[bool] = Counter()
        shared = array("Q")
        if len(unmatched) and is_served:
            live = live_log(key) if live_log else Log(evidence, plan, key, definition)
            for record in _equal_records(log, unmatched, live):
                equal[bool(record.transaction_marker)] += 1
                shared.append(record.offset)
        records += int((log.good["size"] - log.good["markers"]).sum())
        unshared[key[1]] = int((unmatched["size"] - unmatched["markers"]).sum()) - equal[False]
        if unshared[key[1]]:
            ranges = islice(
                _ranges_without(unmatched, shared), _MAX_RANGES + 1 - len(offset_ranges)
            )
            offset_ranges += [(key[1], *it) for it in ranges]
        markers += int(unmatched["markers"].sum()) - equal[True]
        holes = ((it.ref.path, hole) for it in log.own for hole in it.holes())
        unread += sum(
            it.length for path, it in holes if not is_in_live_log(path, it.position, it.length)
        )
    other_files = sum(
        not is_in_live_log(it.path, 0, it.size)
        for it in _list_irreplaceable_files(orphan_view.evidence, topic)
        if it.path not in scanned
    )
    # A directory that cannot be listed may have anything.
    hidden = (it.path for it in evidence.walk_findings if it.code == "file_unreadable")
    other_files += sum(path.partition("/")[0] == folder for path in hidden)
    caveat = _find_caveat(plan, folder, topic)
    return Orphan(
        folder, topic, records, unshared, markers, unread, other_files, caveat, tuple(offset_ranges)
    )


def _ranges_without(rows: Extents, shared: Sequence[int]) -> Iterator[tuple[int, int]]:
    """Yield the offsets of ``rows`` that are not in ``shared``, as inclusive ranges.

    Both are ordered by offset.
    """
    joined: list[list[int]] = []
    for first, size in rows[["offset", "size"]].tolist():
        if joined and first <= joined[-1][1]:
            joined[-1][1] = max(joined[-1][1], first + size)
        else:
            joined.append([first, first + size])
    for start, end in joined:
        first = start
        for offset in chain(shared[bisect_left(shared, start) : bisect_left(shared, end)], [end]):
            if first < offset:
                yield first, offset - 1
            first = offset + 1


def _find_caveat(plan: Plan, folder: str, topic: str) -> str | None:
    """Return why the live log cannot be relied on for the orphan's records, or ``None``."""
    storage = plan.topics.topics.get(topic)
    if topic == folder:
        return "Somebody has deleted the topic, or the manifest is older than the topic."
    if storage is None or storage.state == "undeclared":
        return f'They belong to "{topic}", which the manifest does not declare.'
    if not storage.directory:
        return f'The topic "{topic}" has no directory, so this one was probably renamed.'
    if storage.state != "live":
        return f'A truncation of "{topic}" is unfinished.'
    if topic in names(collect_suspects(select_faults(plan.findings), plan)):
        return f'The live log of "{topic}" is damaged or incomplete.'
    return None


def _list_irreplaceable_files(evidence: Evidence, folder: str) -> Iterator[Entry]:
    """Yield the files below ``folder`` that no broker can rebuild."""
    for entry in evidence.children(folder):
        is_irreplaceable = entry.kind in _LOGS or layout.file_class(entry.kind) in _IRREPLACEABLE
        is_ignored = layout.is_litter(os.path.basename(entry.path), directory=False)
        if entry.type == "directory":
            yield from _list_irreplaceable_files(evidence, entry.path)
        elif entry.size and is_irreplaceable and not is_ignored:
            yield entry


def _has_same_bytes(live: Evidence, orphan: Evidence, path: str, start: int, length: int) -> bool:
    """Does the live directory have the same bytes as the orphan in this range of a file?

    A segment that is marked as deleted does not count, because a broker removes it.
    """
    entry = live.get(path)
    if entry is None or entry.type != "file" or entry.kind is FileKind.DELETED_LOG:
        return False
    with suppress(OSError), live.open(path) as one, orphan.open(path) as other:
        for position in range(start, start + length, _CHUNK):
            size = min(_CHUNK, start + length - position)
            if len(data := one.pread(size, position)) < size or data != other.pread(size, position):
                return False
        return True
    return False


def _equal_records(log: Log, rows: Extents, live: Log) -> Iterator[Record]:
    """The records in ``rows`` that ``live`` has at the same offset."""
    kept = np.array([not segment.ref.deleted for segment in live.segments], np.bool_)
    live_rows = _select_overlapping(live.good[kept[live.good["segment"]]], rows)
    candidates = (record for _, record in live.records(live_rows))
    candidate = next(candidates, None)
    for _, record in log.records(_select_overlapping(rows, live_rows)):
        while candidate is not None and candidate.offset < record.offset:
            candidate = next(candidates, None)
        if candidate == record:
            yield record


def _select_overlapping(rows: Extents, others: Extents) -> Extents:
    """The extents that share an offset with one of ``others``. Both are ordered by offset."""
    if not len(others):
        return rows[:0]
    after = np.searchsorted(others["offset"], extents.last_offsets(rows), "right")
    # The highest offset in each of ``others`` and all before it.
    reach = np.maximum.accumulate(extents.last_offsets(others))
    return rows[(after > 0) & (reach[after - 1] >= rows["offset"])]
