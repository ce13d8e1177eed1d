"""Find the times at which the salvaged records were appended, for a recovery.

A time counts only if a checksum binds it to the record's bytes. The times are no part of a salvage,
because no request can set them. A recovery keeps them in a temporary file for each partition,
which has a :data:`SECOND` for each line of the main file. It is 0 if the time is unknown, and so
are those beyond the end of the file.

Source: docs/spec/segments.md, section 24.
"""

from collections.abc import Generator, Iterable, Iterator
from itertools import chain
from pathlib import Path
from typing import Final

import numpy as np

from cursus.formats.record import Record
from cursus.formats.segment.later_records import ExtendedRecord
from cursus.formats.segment.record_checksums import INTACT, ChecksumFile
from cursus.formats.segment.text_column import UInt64s
from cursus.replay.changed_records import open_checksums
from inspect_db.salvage.backups.comparison import Comparison
from inspect_db.salvage.backups.originals import check_in_file, iter_checksums
from inspect_db.salvage.reading.extents import Extents, covers_offsets, get_last_offsets
from inspect_db.salvage.reading.frames import Segment
from inspect_db.salvage.reading.log import Log

SECOND: Final = np.uint32


def get_own_second(record: Record) -> int:
    """Return the time that a later upstream release has stored in the record itself, or 0."""
    second = (record.append_time_ms or 0) // 1000 if isinstance(record, ExtendedRecord) else 0
    return second if 0 < second < 1 << 32 else 0


def add_time_sources(log: Log, comparisons: Iterable[Comparison]) -> None:
    """Choose the backups that can give times to unchecked records.

    In another history, the same bytes can have reached the same offset at another time.
    """
    topic = log.key[0]
    for item in comparisons if not log.trusted_extents["checked"].all() else ():
        is_same = log.key in item.shared_keys and item.find_relation(topic) == "same"
        if is_same and not item.may_have_other_history(topic):
            scans = item.backup.plan.partitions[log.key].log.segments
            log.time_sources.append((item.backup.evidence, [it.segment.base for it in scans]))


def fill_seconds(seconds: UInt64s, log: Log, extents: Extents, offsets: UInt64s) -> None:
    """Look up the unknown ``seconds``, for the first record at each offset of these extents."""
    if not (log.time_sources or extents["checked"].any()):
        return
    extents = extents[np.unique(np.searchsorted(get_last_offsets(extents), offsets))]
    for file, intact in _iter_intact(log, extents):
        if (rows := covers_offsets(intact, offsets) & (seconds == 0)).any():
            seconds[rows] = file.look_up(offsets[rows]).seconds
        if seconds.all():
            break


def iter_checksum_files(log: Log, extents: Extents) -> Generator[ChecksumFile]:
    """Yield the files that may have slots for these records, with the likeliest first."""
    yield from (file for file, _ in _iter_files_beside(log, extents))
    for source in ((log.evidence, log.files.listing.checksums), *log.time_sources):
        yield from (file for file, _ in iter_checksums(*source, log.segments, extents) if file)


def _iter_intact(log: Log, extents: Extents) -> Iterator[tuple[ChecksumFile, Extents]]:
    """Yield each checksum file with the extents that match it."""
    checked, unchecked = extents[extents["checked"]], extents[~extents["checked"]]
    is_own = checked["segment"] < len(log.own_segments)
    yield from _iter_files_beside(log, checked[is_own])
    # A copy can be checked by the directory, by its backup or by the journal, so look again.
    copies = checked[~is_own]
    for file, candidates in chain(
        iter_checksums(log.evidence, log.files.listing.checksums, log.segments, copies),
        _iter_files_beside(log, copies),
        *(iter_checksums(*source, log.segments, unchecked) for source in log.time_sources),
    ):
        for state, part in check_in_file(file, log.segments, candidates):
            if file and state == INTACT:
                yield file, part


def _iter_files_beside(log: Log, extents: Extents) -> Iterator[tuple[ChecksumFile, Extents]]:
    for number in np.unique(extents["segment"]).tolist():
        if isinstance(segment := log.segments[number], Segment):
            with open_checksums(segment.evidence, segment.ref) as file:
                if file:
                    yield file, extents[extents["segment"] == number]


def read_seconds(path: Path) -> Iterator[int]:
    """Yield the content of a partition's file."""
    with path.open("rb") as file:
        while data := file.read(1 << 16):
            yield from np.frombuffer(data, SECOND).tolist()
