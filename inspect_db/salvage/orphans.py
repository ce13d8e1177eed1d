"""Compare an *orphan*, a topic directory that the manifest does not declare, with the live log.

The verdict, the salvage and the database loader use the result to say whether the orphan is only a
copy that may be deleted, or has data that exists nowhere else.

Only equal contents prove a copy: a name, a size and an offset do not. So a record is shared if the
live log of the topic that it names has the same bytes at the same place, or, since compaction moves
records, an equal record at the same offset.

``evidence`` reads the directory's files, and ``plan`` is the result of the startup check on them.
An *extent* is a byte range of a segment whose records have consecutive offsets.
"""

import os
from array import array
from bisect import bisect_left
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain, islice
from typing import Final, Literal

import numpy as np

from cursus import layout
from cursus.console.terminal import format_quantity
from cursus.formats.record import Record
from cursus.layout import FileClass, FileKind
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.interfaces import Entry, Evidence
from cursus.replay.losses import select_faults
from cursus.replay.plan import Plan
from cursus.replay.suspects import collect_names, collect_suspects
from inspect_db.salvage.backups.copies import Backup
from inspect_db.salvage.reading.extents import (
    Extents,
    get_last_offsets,
    list_offset_spans,
)
from inspect_db.salvage.reading.log import Log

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
    """The result of comparing the undeclared directory ``folder`` with the live ``topic``."""

    folder: str
    #: The topic that its records name, such as ``orders`` for the folder ``orders.bak``.
    topic: str
    #: All its records, without transaction markers.
    records: int
    #: For each partition, the number of records that the live log lacks.
    records_not_in_topic: Mapping[int, int]
    #: What else only the orphan has: transaction markers, undecodable bytes, and other files.
    markers: int
    unread_bytes: int
    other_files: int
    #: Why the live log cannot be relied on, even for the records that it shares.
    caveat: str | None
    #: The first few ranges of offsets that the live log lacks.
    unshared_ranges: tuple[OffsetRange, ...]
    #: The records that fail their checksums, and that the live log does not have in this form.
    #: They are not among ``records``, and their ``changed_bytes`` are a part of ``unread_bytes``.
    changed_records: int
    changed_bytes: int

    @property
    def unshared_records(self) -> int:
        """The number of records that the live log lacks."""
        return sum(self.records_not_in_topic.values())

    @property
    def has_unshared_data(self) -> bool:
        """Has the directory anything that the live directory lacks?"""
        return bool(self.unshared_records or self.markers or self.unread_bytes or self.other_files)

    @property
    def deletion_advice(self) -> DeletionAdvice:
        """May it be deleted? Only ``only a copy`` and ``empty`` mean yes."""
        if (
            self.unshared_records
            or self.markers
            or self.other_files
            or (self.records and self.caveat)
        ):
            return "keep"
        if self.unread_bytes:
            return "unknown"
        return "only a copy" if self.records else "empty"

    @property
    def unshared_offsets_text(self) -> str:
        """A sentence with the offsets that exist only here, or nothing."""
        ranges = [
            (f"{first:,}" if first == last else f"{first:,} to {last:,}")
            + f" of partition {partition}"
            for partition, first, last in self.unshared_ranges[:_MAX_RANGES]
        ]
        more = ", and more" if len(self.unshared_ranges) > _MAX_RANGES else ""
        return f"Offsets only here: {', '.join(ranges)}{more}." if ranges else ""

    @property
    def reason(self) -> str:
        """The sentences that explain ``deletion_advice``."""
        records = format_quantity(
            self.records, "other record" if self.changed_records else "record"
        )
        if self.unshared_records:
            verb = "exists" if self.unshared_records == 1 else "exist"
            part = (
                f"{self.unshared_records:,} of its"
                if self.unshared_records < self.records
                else "Its"
            )
            sentences = [f"{part} {records} {verb} only here."]
        elif self.records:
            sentences = [f'The live log of "{self.topic}" has its {records} too.']
        else:
            kind = "intact " if self.changed_records else "readable " if self.unread_bytes else ""
            sentences = [f"It has no {kind}records."]
        if self.records and self.caveat:
            sentences.append(self.caveat)
        if self.markers and not self.unshared_records:
            sentences.append(
                f"It has {format_quantity(self.markers, 'transaction marker')} "
                "that no live log has."
            )
        if self.changed_records:
            changed = format_quantity(self.changed_records, "corrupt record")
            sentences.insert(0, f"It has {changed}, which the table findings names.")
        if self.unread_bytes > self.changed_bytes:
            unread_bytes = format_quantity(self.unread_bytes - self.changed_bytes, "byte")
            sentences.append(f"Its logs have {unread_bytes} that cannot be read or compared.")
        if self.other_files:
            files = format_quantity(self.other_files, "other file")
            sentences.append(
                f"It has {files}, such as snapshots, with contents that exist only here."
            )
        return " ".join(sentences)


def compare_orphan(
    evidence: Evidence,
    plan: Plan,
    folder: str,
    backup: Backup | None,
    read_live_log: Callable[[PartitionKey], Log] | None = None,
) -> Orphan:
    """Count what the orphan ``folder`` holds, and how much of it the live topic lacks.

    If ``orders.bak`` has records that name ``orders``, then ``backup`` is a view that shows it as
    ``orders``, so that both sides have the same paths. If the records name ``folder`` itself,
    ``backup`` is ``None``: there is no live topic, and nothing is shared.

    ``read_live_log`` can supply a live log whose gaps were filled from backups. Raises ``Failure``
    or ``OSError`` if a file changes.
    """
    orphan_view = backup or Backup(folder, evidence, plan)
    topic = orphan_view.topic or folder
    storage = plan.topics.topics.get(topic)
    is_served = backup is not None and storage is not None and storage.state == "live"
    definition = storage.definition if storage else None

    def is_in_live_log(path: str, start: int, length: int) -> bool:
        return is_served and _has_same_bytes(evidence, orphan_view.evidence, path, start, length)

    records = markers = unread_bytes = 0
    changed_lengths: list[int] = []
    unshared = {}
    scanned_paths = set()
    offset_ranges: list[OffsetRange] = []
    for key in sorted(key for key in orphan_view.plan.partitions if key[0] == topic):
        log = orphan_view.read_log(key)
        paths = [segment.ref.path for segment in log.own_segments]
        scanned_paths.update(paths)
        # First compare the extents of intact records byte by byte, which needs no decoding.
        spans = log.trusted_extents[["segment", "position", "length"]].tolist()
        has_same_bytes = [
            is_in_live_log(paths[number], start, length) for number, start, length in spans
        ]
        unmatched = log.trusted_extents[~np.array(has_same_bytes, np.bool_)]
        # Compaction moves records, so compare the other extents record by record.
        equal_markers = 0
        shared_offsets = array("Q")
        if len(unmatched) and is_served:
            live = read_live_log(key) if read_live_log else Log(evidence, plan, key, definition)
            for record in _find_equal_records(log, unmatched, live):
                if record.transaction_marker:
                    equal_markers += 1
                shared_offsets.append(record.offset)
        # What neither comparison has matched is unshared. Transaction markers count separately.
        records += int(
            (log.trusted_extents["record_count"] - log.trusted_extents["marker_count"]).sum()
        )
        _, partition = key
        unshared_markers = int(unmatched["marker_count"].sum()) - equal_markers
        markers += unshared_markers
        unshared[partition] = (
            int(unmatched["record_count"].sum()) - len(shared_offsets) - unshared_markers
        )
        if unshared[partition]:
            free_slots = _MAX_RANGES + 1 - len(offset_ranges)  # the extra one gives "and more"
            for first, last in islice(_list_unshared_ranges(unmatched, shared_offsets), free_slots):
                offset_ranges.append((partition, first, last))
        # Holes are byte ranges without a readable record, so only their bytes can be compared.
        for segment in log.own_segments:
            changed = {it.extent.position for frames in segment.changed.values() for it in frames}
            for hole in segment.list_holes():
                if not is_in_live_log(segment.ref.path, hole.position, hole.length):
                    unread_bytes += hole.length
                    changed_lengths += [hole.length] * (hole.position in changed)
    other_files = sum(
        not is_in_live_log(it.path, 0, it.size)
        for it in _list_irreplaceable_files(orphan_view.evidence, topic)
        if it.path not in scanned_paths
    )
    # A directory that cannot be listed may have anything.
    unreadable_paths = (it.path for it in evidence.walk_findings if it.code == "file_unreadable")
    other_files += sum(path.partition("/")[0] == folder for path in unreadable_paths)
    caveat = _find_caveat(plan, folder, topic)
    return Orphan(
        folder,
        topic,
        records=records,
        records_not_in_topic=unshared,
        markers=markers,
        unread_bytes=unread_bytes,
        other_files=other_files,
        caveat=caveat,
        unshared_ranges=tuple(offset_ranges),
        changed_records=len(changed_lengths),
        changed_bytes=sum(changed_lengths),
    )


def _list_unshared_ranges(
    extents: Extents, shared_offsets: Sequence[int]
) -> Iterator[tuple[int, int]]:
    """Yield the offsets of ``extents`` that are not in ``shared_offsets``, as inclusive ranges.

    Both are ordered by offset.
    """
    for start, end in list_offset_spans(extents):
        first = start
        cuts = shared_offsets[bisect_left(shared_offsets, start) : bisect_left(shared_offsets, end)]
        for offset in chain(cuts, [end]):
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
    if topic in collect_names(collect_suspects(select_faults(plan.findings), plan)):
        return f'The live log of "{topic}" is damaged or incomplete.'
    return None


def _list_irreplaceable_files(evidence: Evidence, folder: str) -> Iterator[Entry]:
    """Yield the files below ``folder`` that no broker can rebuild."""
    for entry in evidence.children(folder):
        is_irreplaceable = entry.kind in _LOGS or layout.file_class(entry.kind) in _IRREPLACEABLE
        is_ignored = layout.is_ignored_name(os.path.basename(entry.path), directory=False)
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


def _find_equal_records(log: Log, extents: Extents, live: Log) -> Iterator[Record]:
    """The records in ``extents`` that ``live`` has at the same offset."""
    is_live_segment = np.array([not segment.ref.deleted for segment in live.segments], np.bool_)
    live_extents = _select_overlapping(
        live.trusted_extents[is_live_segment[live.trusted_extents["segment"]]], extents
    )
    candidates = (record for _, record in live.read_records(live_extents))
    candidate = next(candidates, None)
    for _, record in log.read_records(_select_overlapping(extents, live_extents)):
        while candidate is not None and candidate.offset < record.offset:
            candidate = next(candidates, None)
        if candidate == record:
            yield record


def _select_overlapping(extents: Extents, others: Extents) -> Extents:
    """The extents that share an offset with one of ``others``. Both are ordered by offset."""
    if not len(others):
        return extents[:0]
    after = np.searchsorted(others["offset"], get_last_offsets(extents), "right")
    # The highest offset in each of ``others`` and all before it.
    highest_so_far = np.maximum.accumulate(get_last_offsets(others))
    return extents[(after > 0) & (highest_so_far[after - 1] >= extents["offset"])]
