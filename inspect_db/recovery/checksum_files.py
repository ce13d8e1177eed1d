"""Make the checksum files of a recovered directory say what those of its sources have said.

The private broker has given every record a checksum and the time of the recovery. But a checksum
must not vouch for bytes that nothing has checked, and that time is not the record's.

Source: docs/spec/segments.md, section 24.
"""

import os
from bisect import bisect_right
from collections import deque
from collections.abc import Iterator
from functools import partial
from itertools import chain, groupby, islice, repeat
from operator import attrgetter
from pathlib import Path

import numpy as np

from cursus import layout, restore
from cursus.evidence.directory import LogDirectory
from cursus.formats.segment.record_checksums import SLOT, ChecksumFile
from cursus.restore.source import SavedLog
from inspect_db.salvage.writing.times import read_seconds


def rewrite_slots(log_dir: str, restore_plan: restore.Plan, times_dir: Path) -> None:
    """Set the original times, and remove the guards of unchecked records. ``seal`` syncs.

    The records that the recovery itself has made, such as registrations of groups, get no time.
    The files are changed in place, because an interrupted recovery starts with a new directory.
    """
    saved = {(log.topic, log.partition): log for log in restore_plan.salvage.logs}
    with LogDirectory.at(log_dir) as directory:
        files = [it for it in directory.entries if it.kind is layout.FileKind.SEGMENT_CHECKSUMS]
    # The files of a partition follow each other in the order of their offsets.
    for (topic, partition), group in groupby(files, attrgetter("topic", "partition")):
        log = saved.get((topic, partition))
        unchecked = chain(_iter_unchecked(log) if log else (), repeat(False))
        known = log.select_sendable(read_seconds(times_dir / log.file.path.name)) if log else ()
        seconds = chain(known, repeat(0))
        next_offset = log.first_offset if log else 0
        for entry in group:
            base = entry.base or 0
            for values in (unchecked, seconds):
                deque(islice(values, base - next_offset), maxlen=0)  # records without a slot
            next_offset = base + entry.size // SLOT.size
            with open(os.path.join(log_dir, entry.path), "r+b") as file:
                checksums = ChecksumFile(partial(os.pread, file.fileno()), entry.size, base)
                for page in map(bytearray, checksums.iter_with_times(seconds)):
                    _, times, guards = np.frombuffer(page, ">u4").reshape(-1, 3).T
                    # A record with a time has passed a checksum, if only its own or a backup's.
                    guards[np.fromiter(unchecked, np.bool_, len(guards)) & (times == 0)] = 0
                    file.write(page)


def _iter_unchecked(log: SavedLog) -> Iterator[bool]:
    """For each record that was sent, say whether it was unchecked. The rest were not."""
    ranges = log.report_entry.unchecked if log.report_entry else None
    assert ranges is not None  # only a stored report can lack them, and this one is new
    borders = [border for first, last in ranges for border in (first, last + 1)]
    # Each line names the old offset of its record.
    for block in log.read_sendable_blocks() if ranges else ():
        yield from [
            it.offset is None or bisect_right(borders, it.offset) % 2 == 1 for it in block.lines
        ]
