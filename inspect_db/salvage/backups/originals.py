"""Let the directory's record checksums decide which copies a salvage takes.

A copy that matches the checksum of its offset is the *original*, whatever else is known about its
backup, and one that does not is never taken. Where the directory has no checksum, ``backfill``,
``backups.scrub`` and ``commits`` weigh other evidence.

Source: docs/spec/segments.md, section 24.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace

import numpy as np
from msgspec import structs

from cursus import layout
from cursus.formats.record import Record, encode_frame, encoded_size
from cursus.formats.recovery.salvage_report import Difference
from cursus.formats.segment.control_record import commit_marker
from cursus.formats.segment.record_checksums import CHANGED, INTACT, UNCHECKED, ChecksumFile, Slot
from cursus.replay.changed_records import open_checksums
from cursus.replay.interfaces import Evidence
from inspect_db.salvage.backups.copies import Backup
from inspect_db.salvage.metadata.transactions import Journal
from inspect_db.salvage.reading import blocks
from inspect_db.salvage.reading.extents import NO_EXTENTS, Extents, merge_adjacent
from inspect_db.salvage.reading.frames import (
    LENGTH_BYTES,
    FrameSource,
    Segment,
    read_extents,
    split_into_records,
)
from inspect_db.salvage.reading.log import Log, group_filled_ranges


def is_original(record: Record, slot: Slot) -> bool:
    """Does a copy match a checksum? The slot's length byte is ignored, since nothing guards it."""
    frame = encode_frame(record)
    return slot._replace(guard=len(frame)).check(frame) == INTACT


def _is_same_write(slot: Slot, seconds_of_copies: Mapping[int, int]) -> bool:
    """All values of one length that end with their own CRC32C match, so compare the times too."""
    return not slot.second or seconds_of_copies.get(slot.offset, 0) in {0, slot.second}


def _read_seconds(segments: Sequence[FrameSource], extents: Extents) -> dict[int, int]:
    """Return by offset when the first record of each extent was written, or 0 if unknown."""
    seconds: dict[int, int] = {}
    for number in np.unique(extents["segment"]).tolist():
        if isinstance(source := segments[number], Segment):
            offsets = extents["offset"][extents["segment"] == number]
            with open_checksums(source.evidence, source.ref) as file:
                if file is not None:
                    found = file.look_up(offsets).seconds
                    seconds.update(zip(offsets.tolist(), found.tolist(), strict=True))
    return seconds


def replace_changed_records(log: Log, backups: Iterable[Backup], journal: Journal) -> None:
    """Put the originals that backups or the journal have in place of the changed records."""
    wanted = {offset: item.slot for offset, item in log.changed.items()}
    for backup in (it for it in backups if wanted and log.key in it.plan.partitions):
        source = backup.read_log(log.key)
        copies = source.find_records(list(wanted)).values()
        if found := [it for it in copies if is_original(it, wanted[it.offset])]:
            extents, _ = source.split_at([it.offset for it in found])
            seconds = _read_seconds(source.segments, extents)
            found = [it for it in found if _is_same_write(wanted[it.offset], seconds)]
        if found:
            extents, _ = source.split_at([it.offset for it in found])
            extents["checked"] = True
            log.add_backup_extents(source.segments, extents, compacted=[])
            log.filled_ranges += group_filled_ranges(extents, backup.name)
            log.originals |= {it.offset: (it, backup.name) for it in found}
            log.forget_repaired_damage()
            wanted = {offset: it for offset, it in wanted.items() if offset not in log.originals}
    if wanted and (found := list(_search_journal(log, sorted(wanted), journal))):
        log.add_journal_records(found)
        log.originals |= {it.offset: (it, layout.JOURNAL) for it in found}
    log.replaced_records += map(log.read_changed, log.originals)


def _search_journal(log: Log, offsets: Sequence[int], journal: Journal) -> Iterator[Record]:
    """The journal stores no offsets, and any field can have changed, so go by the size."""
    by_length: dict[int, list[Record]] = {}
    for commit in (it for it in journal.commits.values() if log.key in it.records):
        marker = commit_marker(commit.state.id, commit.state.epoch, *log.key)
        for record in (*commit.records[log.key].values(), marker):
            by_length.setdefault(LENGTH_BYTES + encoded_size(record), []).append(record)
    for offset in offsets:
        extent, slot = log.changed[offset]
        copies = (structs.replace(it, offset=offset) for it in by_length.get(extent.length, ()))
        if original := next((it for it in copies if is_original(it, slot)), None):
            yield original


def list_replacements(log: Log) -> Iterator[Difference]:
    """Yield a difference for each changed record whose original a backup has."""
    for offset, (original, origin) in log.originals.items():
        if origin != layout.JOURNAL:
            extent = log.changed[offset].extent
            pairs = zip(
                encode_frame(original), encode_frame(log.read_changed(offset)), strict=False
            )
            position = extent.position + [one == other for one, other in pairs].index(False)
            path = log.segments[extent.segment].ref.path
            yield Difference(*log.key, offset, path, position, origin, replaced=True, reason=None)


def check_copies(log: Log, segments: Sequence[FrameSource], copies: Extents) -> dict[int, Extents]:
    """Divide the ``copies`` of lost records by their state under the checksums of ``log``."""
    parts = {state: [NO_EXTENTS] for state in (UNCHECKED, INTACT, CHANGED)}
    for file, in_file in iter_checksums(
        log.evidence, log.files.listing.checksums, segments, copies
    ):
        for state, extents in check_in_file(file, segments, in_file):
            parts[state].append(extents)
    by_state = {state: np.concatenate(arrays) for state, arrays in parts.items()}
    by_state[INTACT]["checked"] = True
    return by_state


def iter_checksums(
    evidence: Evidence, file_bases: Iterable[int], segments: Sequence[FrameSource], copies: Extents
) -> Iterator[tuple[ChecksumFile | None, Extents]]:
    """Open the checksum files of a partition, and yield each with the copies of its records."""
    bases = np.array(sorted({0, *file_bases}), np.uint64)
    base_of_copy = bases[np.searchsorted(bases, copies["offset"], "right") - 1]
    for base in np.unique(base_of_copy).tolist():
        # The checksum file can outlive its log, so only the copy can describe the segment.
        ref = replace(segments[0].ref, base=base)
        with open_checksums(evidence, ref) as file:
            yield file, copies[base_of_copy == base]


def check_in_file(
    file: ChecksumFile | None, segments: Sequence[FrameSource], copies: Extents
) -> Iterator[tuple[int, Extents]]:
    """Yield parts of ``copies``, each with the state of its records under one checksum file."""
    if file is None:
        yield UNCHECKED, copies
        return
    for extents, long_extent in blocks.group_extents(copies):
        if long_extent:
            with segments[long_extent.segment].open() as source:
                data = source.pread(long_extent.length, long_extent.position)
            first = file.find(long_extent.offset)
            is_same = first is None or _is_same_write(first, _read_seconds(segments, extents))
            if is_same and file.confirms(data, long_extent.offset, long_extent.record_count):
                yield INTACT, extents
                continue
        singles = split_into_records(segments, extents)
        slots, states = file.look_up(singles["offset"]), np.full(len(singles), UNCHECKED)
        seconds = _read_seconds(segments, singles) if slots.count else {}
        for row, (_, (record,)) in enumerate(
            read_extents(segments, singles) if slots.count else ()
        ):
            if slot := slots.at(row):
                matches = is_original(record, slot) and _is_same_write(slot, seconds)
                states[row] = INTACT if matches else CHANGED
        for state in np.unique(states).tolist():
            yield state, merge_adjacent(singles[states == state], older_release=False)
