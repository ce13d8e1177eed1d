"""Fetch the records of a partition, for the server's consume and stream commands.

The broker copies the frames (stored records) of the log without decoding them. A *run* is a series
of adjacent frames in one buffer, and a *row* is the index of a frame in its run. For a
read-committed consumer, the broker decodes only the pages with transaction fields, because some of
their records must be hidden.

``run.start`` has the byte position of each frame in ``run.data``, and then the end of the last
frame. A frame is a length of 4 bytes, followed by the record.

Source: docs/spec/journal.md, section 5; docs/spec/README.md, decisions 46 and 79.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

import numpy as np
from numpy.typing import NDArray

from cursus.broker.partition.partition import Partition
from cursus.broker.partition.visibility import Visibility
from cursus.findings import FormatError
from cursus.formats.record import Record, decode
from cursus.formats.segment.columns import RecordColumns
from cursus.formats.segment.frames import RecordFrames, sliding_view
from cursus.replay.checks.transaction_records import Decide
from cursus.storage.disk.durable import FileSystem
from cursus.storage.errors import ReadError
from cursus.storage.log.read import Extent
from cursus.storage.log.read_raw import read_raw
from cursus.storage.log.segment_files import PartitionPaths
from cursus.wire.columnar.stored_frames import columns_of_frames

#: A record without transaction fields ends with this many zero bytes.
_TAIL_BYTES: Final = 22
#: Below this number of records with transaction fields, columns are slower than single records.
MIN_COLUMNAR_RECORDS: Final = 64

#: The numbers of some frames of a run, in ascending order.
_Rows = NDArray[np.intp]
#: A run, its frames with transaction fields, and their records or the columns of the whole run.
_Decoded = tuple[RecordFrames, _Rows, list[Record] | RecordColumns]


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
    ``read_raw``. ``decide`` returns the state of a transaction in the journal.
    """
    log, visibility = partition.log, partition.visibility
    job = partial(read_raw, max_records=max_records, max_bytes=max_bytes, strict=strict)
    if not committed:
        runs = await log.run_read(job, offset)
        return Fetched(runs, _next_offset(runs, offset))
    hwm = log.hwm
    # The last stable offset: no record from there on may be returned yet.
    last_stable = max(visibility.stable(decide, log.log_start, hwm), log.log_start)
    while True:
        decoded_runs = await log.run_read(partial(_read_and_decode, job), offset, last_stable)
        offset = _next_offset([run for run, _, _ in decoded_runs], offset)
        visible_runs = []
        for run, rows, decoded in decoded_runs:
            if isinstance(decoded, list):
                hidden = [
                    row
                    for row, record in zip(rows.tolist(), decoded, strict=True)
                    if not visibility.shows(record, decide, hwm)
                ]
            else:
                hidden = _find_hidden(decoded, rows, visibility, decide, hwm)
            if len(hidden) < len(run):
                visible_runs.append(_without_rows(run, hidden))
        if visible_runs or not decoded_runs:
            return Fetched(visible_runs, offset)


def _read_and_decode(
    read: Callable[[FileSystem, PartitionPaths, Extent, int, int], list[RecordFrames]],
    fs: FileSystem,
    paths: PartitionPaths,
    extent: Extent,
    offset: int,
    end: int,
) -> list[_Decoded]:
    """Read frames, and decode those with transaction fields. This runs as a file job."""
    runs = read(fs, paths, extent, offset, end)
    try:
        return [_decode_transactional(run) for run in runs]
    except FormatError as error:
        raise ReadError(error.code, error.message) from error


def _decode_transactional(run: RecordFrames) -> _Decoded:
    """Find the frames of a run that have transaction fields, and decode them."""
    # The last ``_TAIL_BYTES`` of each frame, as one array element for each frame.
    tails = sliding_view(run.data, _TAIL_BYTES)[run.start[1:] - _TAIL_BYTES]
    if tails.tobytes() == bytes(_TAIL_BYTES * len(run)):
        return run, np.empty(0, np.intp), []
    rows = np.flatnonzero(tails != np.void(bytes(_TAIL_BYTES)))
    if len(rows) >= MIN_COLUMNAR_RECORDS:
        return run, rows, columns_of_frames(run)
    data, start = run.data.tobytes(), run.start.tolist()
    return run, rows, [decode(data, start[row] + 4, start[row + 1]) for row in rows.tolist()]


def _find_hidden(
    columns: RecordColumns, rows: _Rows, visibility: Visibility, decide: Decide, hwm: int
) -> list[int]:
    """Return the ``rows`` that a read-committed consumer must not get.

    Most rows are classified as columns. Only the doubtful ones are decoded and checked one by one.
    """
    # A mask over ``rows``. Markers are always hidden.
    hidden = columns.transaction_marker.present[rows]
    non_markers = np.flatnonzero(~hidden)
    # The (ID, epoch) of the transactions whose records in this range may have to be hidden.
    unsettled = visibility.unsettled(int(columns.offset[0]), int(columns.offset[-1]) + 1)
    # This broker writes the records of a commit with the state ``open``. Such a record is visible,
    # unless its transaction is one of these.
    needs_check = ~columns.transaction_state.rows(rows[non_markers]).equals(b"open")
    needs_check |= columns.has_transaction_key(rows[non_markers], unsettled)
    records = columns.rows(rows[non_markers[needs_check]]).records()
    hidden[non_markers[needs_check]] = [
        not visibility.shows(record, decide, hwm) for record in records
    ]
    hidden_rows: list[int] = rows[hidden].tolist()
    return hidden_rows


def _without_rows(run: RecordFrames, hidden: list[int]) -> RecordFrames:
    """Return a run without the ``hidden`` rows."""
    if not hidden:
        return run
    rows = np.array(hidden)
    # The byte ranges between the hidden frames, which are joined.
    starts, ends = [0, *run.start[rows + 1].tolist()], [*run.start[rows].tolist(), len(run.data)]
    data = b"".join(map(run.data.data.__getitem__, map(slice, starts, ends)))
    sizes = np.delete(np.diff(run.start), rows)
    return RecordFrames(np.frombuffer(data, np.uint8), np.append(0, sizes.cumsum()))


def _next_offset(runs: list[RecordFrames], offset: int) -> int:
    """Return the offset after the last frame, or ``offset`` if there are no frames."""
    return runs[-1].last_offset + 1 if runs else offset
