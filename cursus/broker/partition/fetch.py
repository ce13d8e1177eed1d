"""Fetch the records of a partition, for the server's consume and stream commands.

The broker copies the frames of the log (a length, then a record) without decoding them. For a
read-committed consumer, it decodes only the records with transaction fields, because some of them
must be hidden::

    in the log      0 ordinary, 1 committed, 2 commit marker, 3 aborted, 4 abort marker
    decoded         1, 2, 3, 4
    result          the frames 0 and 1, and ``next`` = 5

A few records are decoded as objects. Many are decoded as *columns*, with one array for each field.

A ``RecordFrames`` is a buffer ``data`` of adjacent frames. Its array ``start`` has the byte
position of each frame, and then the end of the last one. A row is the index of a frame in the
buffer.

Source: docs/spec/journal.md, section 5; docs/spec/README.md, decisions 46 and 79.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from cursus.broker.partition.partition import Partition
from cursus.broker.partition.visibility import Visibility
from cursus.catalogue.findings import FormatError
from cursus.formats.record import Record, decode
from cursus.formats.segment.columns import RecordColumns
from cursus.formats.segment.frames import RecordFrames, sliding_view
from cursus.replay.checks.transaction_records import Decide
from cursus.replay.verdict_text import LOST_MARKER
from cursus.storage.disk.durable import FileSystem
from cursus.storage.errors import DamagedRecordError, ReadError
from cursus.storage.log.read import Extent
from cursus.storage.log.read_raw import read_raw
from cursus.storage.log.segment_files import PartitionPaths
from cursus.wire.columnar.stored_frames import decode_frames_to_columns

#: A record without transaction fields ends with this many zero bytes.
_TAIL_BYTES: Final = 22
_LENGTH_BYTES: Final = 4
#: Below this number of records with transaction fields, columns are slower than single records.
MIN_COLUMNAR_RECORDS: Final = 64

#: Indexes of frames, in ascending order.
_Rows = NDArray[np.intp]


class BlockedError(ReadError):
    """A read-committed fetch has reached a transaction that no marker will ever decide.

    ``detail`` has the ``topic``, ``partition`` and ``offset``: that of the damaged record which may
    be the marker, or else the first offset that cannot be read.
    """


class _Decoded(NamedTuple):
    """Frames, and what is needed to decide which of them to hide."""

    frames: RecordFrames
    transactional_rows: _Rows
    #: The records of these rows. If there are many, the columns of all frames instead.
    records: list[Record] | RecordColumns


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
        return sum(len(frames.data) for frames in self.runs)


async def fetch(
    partition: Partition,
    offset: int,
    journal_state_of: Decide,
    *,
    committed: bool,
    max_records: int,
    max_bytes: int,
    strict: bool = False,
    report_blocked: bool = False,
    with_loss_records: bool = False,
) -> Fetched:
    """Fetch records from ``offset`` onwards. Return at least one record if any record is visible.

    ``committed`` hides uncommitted records and transaction markers. Raises ``ReadError`` with the
    code ``offset_out_of_range``, or with another code if the log is damaged. With ``strict``, a
    first record above ``max_bytes`` raises ``LargeRecordError``. ``journal_state_of`` returns the
    state of a transaction in the journal. At a lost marker, the result is empty, unless
    ``report_blocked`` asks for a :class:`BlockedError`. An uncommitted read gets all markers, but
    loss records only ``with_loss_records``.
    """
    log, visibility = partition.log, partition.visibility
    read_frames = partial(read_raw, max_records=max_records, max_bytes=max_bytes, strict=strict)
    if not committed:
        end = None
        if not with_loss_records and offset >= log.log_start:
            offset, end = visibility.find_span_without_loss(offset)
        buffers = await log.run_read(read_frames, offset, end)
        return Fetched(buffers, _next_offset(buffers, offset))
    hwm = log.hwm
    last_stable = max(
        visibility.advance_last_stable_offset(journal_state_of, log.log_start, hwm), log.log_start
    )
    while True:
        decoded_buffers = await log.run_read(
            partial(_read_and_decode, read_frames), offset, last_stable
        )
        offset = _next_offset([decoded.frames for decoded in decoded_buffers], offset)
        visible_buffers = []
        for decoded in decoded_buffers:
            hidden_rows = _find_hidden_rows(decoded, visibility, journal_state_of, hwm)
            if len(hidden_rows) < len(decoded.frames):
                visible_buffers.append(_without_rows(decoded.frames, hidden_rows))
        if not decoded_buffers and last_stable < hwm:
            await _fail_if_held_by_changed_record(partition, journal_state_of, last_stable)
            if report_blocked:
                _fail_if_marker_is_lost(partition, journal_state_of, last_stable)
        # If all records were hidden, read on.
        if visible_buffers or not decoded_buffers:
            return Fetched(visible_buffers, offset)


async def _fail_if_held_by_changed_record(
    partition: Partition, journal_state_of: Decide, last_stable: int
) -> None:
    """A changed record can leave a transaction undecided. Its consumers must not wait for ever."""
    later = [offset for offset in partition.log.list_changed_offsets() if offset >= last_stable]
    if later and partition.visibility.is_blocked(journal_state_of):
        try:
            await partition.log.read(later[0], max_records=1)
        except DamagedRecordError as error:
            raise BlockedError(
                error.code, error.message, path=error.path, position=error.position, **error.detail
            ) from error


def _fail_if_marker_is_lost(
    partition: Partition, journal_state_of: Decide, last_stable: int
) -> None:
    def expect_commit(transactional_id: bytes, epoch: int) -> tuple[str, int] | None:
        # Another broker may have logged the records of an open transaction. It can still commit.
        state = journal_state_of(transactional_id, epoch)
        return ("committing", state[1]) if state and state[0] == "open" else state

    if partition.visibility.is_blocked(expect_commit):
        topic, number = partition.key
        text = (
            f"committed records of topic {topic}, partition {number}, cannot be read from offset "
            f"{last_stable} on, because the marker of a transaction is lost or contradicts the "
            "journal; the operator must run `inspect-db verdict` and follow its steps"
        )
        raise BlockedError(LOST_MARKER, text, topic=topic, partition=number, offset=last_stable)


def _read_and_decode(
    read: Callable[[FileSystem, PartitionPaths, Extent, int, int], list[RecordFrames]],
    fs: FileSystem,
    paths: PartitionPaths,
    extent: Extent,
    offset: int,
    end: int,
) -> list[_Decoded]:
    """Read frames, and decode those with transaction fields. This runs off the event loop."""
    buffers = read(fs, paths, extent, offset, end)
    try:
        return [_decode_transactional(frames) for frames in buffers]
    except FormatError as error:
        raise ReadError(error.code, error.message) from error


def _decode_transactional(frames: RecordFrames) -> _Decoded:
    """Find the frames that have transaction fields, and decode them."""
    # The last ``_TAIL_BYTES`` of each frame, as one array element for each frame.
    tails = sliding_view(frames.data, _TAIL_BYTES)[frames.start[1:] - _TAIL_BYTES]
    if tails.tobytes() == bytes(_TAIL_BYTES * len(frames)):
        return _Decoded(frames, np.empty(0, np.intp), [])
    rows = np.flatnonzero(tails != np.void(bytes(_TAIL_BYTES)))
    if len(rows) >= MIN_COLUMNAR_RECORDS:
        return _Decoded(frames, rows, decode_frames_to_columns(frames))
    data = frames.data.tobytes()
    start = frames.start.tolist()
    return _Decoded(
        frames,
        rows,
        [decode(data, start[row] + _LENGTH_BYTES, start[row + 1]) for row in rows.tolist()],
    )


def _find_hidden_rows(
    decoded: _Decoded, visibility: Visibility, journal_state_of: Decide, hwm: int
) -> list[int]:
    """Return the rows that a read-committed consumer must not get."""
    rows = decoded.transactional_rows
    if not isinstance(decoded.records, list):
        return _find_hidden_in_columns(decoded.records, rows, visibility, journal_state_of, hwm)
    return [
        row
        for row, record in zip(rows.tolist(), decoded.records, strict=True)
        if not visibility.is_record_visible(record, journal_state_of, hwm)
    ]


def _find_hidden_in_columns(
    columns: RecordColumns, rows: _Rows, visibility: Visibility, journal_state_of: Decide, hwm: int
) -> list[int]:
    """Return the hidden ones among many ``rows``.

    Most rows are classified as columns. Only the doubtful ones are decoded and checked one by one.
    """
    # A mask over ``rows``. Markers are always hidden.
    hidden = columns.transaction_marker.is_nonempty[rows]
    non_markers = np.flatnonzero(~hidden)
    data_rows = rows[non_markers]
    first_offset, last_offset = int(columns.offset[0]), int(columns.offset[-1])
    maybe_hidden_keys = visibility.find_maybe_hidden_keys(first_offset, last_offset + 1)
    # Records keep the state ``open`` after their commit. Below the last stable offset, such a
    # record is visible unless its transaction may have been aborted (``maybe_hidden_keys``).
    needs_check = ~columns.transaction_state.rows(data_rows).equals(b"open")
    needs_check |= columns.has_transaction_key(data_rows, maybe_hidden_keys)
    records = columns.rows(data_rows[needs_check]).records()
    hidden[non_markers[needs_check]] = [
        not visibility.is_record_visible(record, journal_state_of, hwm) for record in records
    ]
    hidden_rows: list[int] = rows[hidden].tolist()
    return hidden_rows


def _without_rows(frames: RecordFrames, hidden: list[int]) -> RecordFrames:
    """Return the frames without the ``hidden`` rows."""
    if not hidden:
        return frames
    rows = np.array(hidden)
    # The byte ranges between the hidden frames, which are joined.
    starts = [0, *frames.start[rows + 1].tolist()]
    ends = [*frames.start[rows].tolist(), len(frames.data)]
    buffer: memoryview = frames.data.data
    data = b"".join([buffer[start:end] for start, end in zip(starts, ends, strict=True)])
    sizes = np.delete(np.diff(frames.start), rows)
    return RecordFrames(np.frombuffer(data, np.uint8), np.append(0, sizes.cumsum()))


def _next_offset(buffers: list[RecordFrames], offset: int) -> int:
    """Return the offset after the last frame, or ``offset`` if there are no frames."""
    return buffers[-1].last_offset + 1 if buffers else offset
