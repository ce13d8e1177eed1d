"""Fetch the records of a partition for a consumer.

The broker copies the frames of the log without decoding them. For a read-committed consumer, it
decodes only the records with transaction fields, because some of these must be hidden.

Source: docs/spec/journal.md, section 5; docs/spec/README.md, decisions 46 and 79.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from typing import Final

import numpy as np

from cursus.broker.partition import Partition
from cursus.findings import FormatError
from cursus.formats.record import Record, decode
from cursus.formats.record_frames import RecordFrames, frames_in, window
from cursus.replay.checks.transaction_records import Decide
from cursus.storage.durable import FileSystem
from cursus.storage.errors import ReadError
from cursus.storage.log_reading import Extent
from cursus.storage.raw_reading import read_raw
from cursus.storage.segment_files import PartitionPaths

#: A record without transaction fields ends with this many zero bytes.
_TAIL: Final = 22


@dataclass(frozen=True, slots=True)
class Fetched:
    """Records of one partition. ``next`` is the offset where the next fetch starts.

    ``next`` is after any hidden records, so that these records are not read again.
    """

    runs: list[RecordFrames]
    next: int

    @property
    def records(self) -> int:
        """The number of records."""
        return sum(map(len, self.runs))

    @property
    def size(self) -> int:
        """The size of the frames in bytes."""
        return sum(len(run.data) for run in self.runs)


async def fetch(
    partition: Partition,
    offset: int,
    decide: Decide,
    *,
    committed: bool,
    max_records: int,
    max_bytes: int,
    strict: bool = False,
) -> Fetched:
    """Fetch records from ``offset`` onwards. Return at least one record if any record is visible.

    ``committed`` hides uncommitted records and transaction markers. Raises ``ReadError`` with the
    code ``offset_out_of_range``, or with another code if the log is damaged. For ``strict``, see
    ``read_raw``.
    """
    log, visibility = partition.log, partition.visibility
    job = partial(read_raw, max_records=max_records, max_bytes=max_bytes, strict=strict)
    if not committed:
        runs = await log.look(job, offset)
        return Fetched(runs, _behind(runs, offset))
    high = log.hwm
    stable = max(visibility.stable(decide, log.log_start, high), log.log_start)
    while True:
        found = await log.look(partial(_read, job), offset, stable)
        offset = _behind([run for run, _ in found], offset)
        shown = []
        for run, records in found:
            hidden = [n for n, item in records.items() if not visibility.shows(item, decide, high)]
            if len(hidden) < len(run):
                shown.append(_without(run, hidden))
        if shown or not found:
            return Fetched(shown, offset)


def _read(
    read: Callable[[FileSystem, PartitionPaths, Extent, int, int], list[RecordFrames]],
    fs: FileSystem,
    paths: PartitionPaths,
    extent: Extent,
    offset: int,
    end: int,
) -> list[tuple[RecordFrames, dict[int, Record]]]:
    """Read frames, and decode those with transaction fields. This runs as a file job."""
    runs = read(fs, paths, extent, offset, end)
    try:
        return [(run, _transactional(run)) for run in runs]
    except FormatError as error:
        raise ReadError(error.code, error.message) from error


def _transactional(run: RecordFrames) -> dict[int, Record]:
    """Return the records with transaction fields, by their number in ``run``."""
    tails = window(run.data, _TAIL)[run.start[1:] - _TAIL]
    if tails.tobytes() == bytes(_TAIL * len(run)):
        return {}
    rows = np.flatnonzero(tails.view(np.uint8).reshape(-1, _TAIL).any(axis=1)).tolist()
    data, start = run.data.tobytes(), run.start.tolist()
    return {row: decode(data, start[row] + 4, start[row + 1]) for row in rows}


def _without(run: RecordFrames, hidden: list[int]) -> RecordFrames:
    if not hidden:
        return run
    data, start = run.data.data, run.start.tolist()
    spans = pairwise([-1, *hidden, len(run)])
    return frames_in(b"".join(data[start[before + 1] : start[after]] for before, after in spans))


def _behind(runs: list[RecordFrames], offset: int) -> int:
    return runs[-1].last_offset + 1 if runs else offset
