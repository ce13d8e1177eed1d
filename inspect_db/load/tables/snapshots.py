"""Write the offset snapshots of a segment of ``__consumer_offsets``, as soon as it is scanned.

:mod:`inspect_db.load.pipeline` calls this module. A *snapshot* is one commit: a group's offsets for
one topic. A *history* is all snapshots of one group, topic and epoch, and a *run* is a sequence of
its consecutive revisions in which no offset falls.

These rows depend only on the segment, so an update keeps them. What the replay decides about the
snapshots is added later (:mod:`inspect_db.load.tables.consumers`).

Only the first snapshot of a run has rows for its offsets. Each later snapshot has ``moves``: for
each partition that moves in the run, a fixed number of digits with the distance from that first
offset. So a view finds any offset with one ``substr``::

    _base_offsets       partition 0: 500, partition 1: 70 (digits 1-2), partition 2: 9 (digit 3)
    moves = '034'       partition 0: 500, partition 1: 73,              partition 2: 13

``content`` is a digest of a snapshot, by which two snapshots of one revision are compared.
"""

import hashlib
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate, repeat
from operator import itemgetter
from typing import Any, Final

import apsw
import msgspec

from cursus.formats import timestamps
from cursus.formats.consumer_offsets.fast_decoder import OffsetEntry
from cursus.formats.consumer_offsets.keys import SNAPSHOT, offset_key
from cursus.replay.checks.consumer_history import HistoryKey
from cursus.replay.interfaces import SegmentRef
from cursus.replay.rows.snapshot_runs import Run
from inspect_db.values import SqlValue, to_sql_name, to_sql_number, to_sql_time

#: Maximum length of ``moves``. SQLite may copy the whole value for each partition that it reads.
MAX_DIGITS: Final = 16_384

_INSERT: Final = (
    "insert into _consumer_records (position, length, log_offset, revision, committed_at, content, "
    "base, moves, last_revision, history_id, state, file_id, log_partition) "
    "values (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)"
)
_INSERT_OFFSETS: Final = (
    "insert into _base_offsets (file_id, position, partition, committed_offset, first_digit, "
    "digits) values (?, ?, ?, ?, ?, ?)"
)
_encode: Final = msgspec.msgpack.Encoder().encode


def content_digest(content: tuple[object, ...]) -> int:
    """The digest of the type, topic, partition count, offsets and initial offsets of a record."""
    digest = hashlib.blake2b(_encode(content), digest_size=8).digest()
    return int.from_bytes(digest, "big", signed=True)


def to_sql_history_key(history: HistoryKey) -> tuple[SqlValue, ...]:
    """The group, topic and epoch as the database stores them."""
    group, topic, epoch = history
    return to_sql_name(group), to_sql_name(topic), to_sql_number(epoch)


class SnapshotLoader:
    """Writes snapshots to a database that may already contain others."""

    def __init__(self, connection: apsw.Connection) -> None:
        self.connection = connection
        # The row ID of each history in ``_histories``.
        self._ids: dict[HistoryKey, int] = {}

    def insert(
        self,
        file_id: int,
        segment: SegmentRef,
        runs: Iterable[Run],
        readable_end: int,
        *,
        state: str | None = None,
    ) -> None:
        """Write the runs of one batch. A broker reads the segment up to byte ``readable_end``.

        Of a run, ``first`` and ``last`` are the offsets in its first and last snapshot, and
        ``address`` says where the first snapshot is in the log. The runs of a backup come with
        their ``state``.
        """
        rows: list[tuple[Any, ...]] = []
        for full_run in runs:
            history_id = self._history_id((full_run.group, full_run.topic, full_run.epoch))
            digit_counts = _count_digits(full_run)
            fits = sum(digit_counts.values()) <= MAX_DIGITS
            # If ``moves`` would be too long, store each snapshot as a run of its own.
            for run in (full_run,) if fits else full_run.split_into_snapshots():
                run_digits = digit_counts if fits else {}
                self.connection.executemany(
                    _INSERT_OFFSETS, _base_offset_rows(file_id, run, run_digits)
                )
                positions, *columns = _snapshot_columns(run, run_digits)
                states = (
                    repeat(state) if state else _snapshot_states(segment, positions, readable_end)
                )
                # The last four columns: history_id, state, file_id and log_partition.
                last_columns = (
                    repeat(history_id),
                    states,
                    repeat(file_id),
                    repeat(segment.partition),
                )
                rows += zip(positions, *columns, *last_columns, strict=False)
        # Sort by position.
        rows.sort(key=itemgetter(0))  # appended rows fill the pages of the table completely
        self.connection.executemany(_INSERT, rows)

    def _history_id(self, history: HistoryKey) -> int:
        """Return the row ID of a history, and insert its row if it is new."""
        history_id = self._ids.get(history)
        if history_id is None:
            ((stored,),) = self.connection.execute(
                "insert into _histories (group_name, topic, epoch, key) values (?, ?, ?, ?) "
                "on conflict do update set key = excluded.key returning history_id",
                (*to_sql_history_key(history), offset_key(*history[:2])),
            )
            history_id = self._ids[history] = int(str(stored))
        return history_id


def _count_digits(run: Run) -> dict[int, int]:
    """The number of digits for each offset that moves, by its index in the snapshot."""
    if run.count == 1:
        return {}
    pairs = enumerate(zip(run.first, run.last, strict=True))
    return {index: len(str(last - first)) for index, (first, last) in pairs if last != first}


def _base_offset_rows(
    file_id: int, run: Run, digit_counts: dict[int, int]
) -> Iterator[tuple[Any, ...]]:
    """Yield the rows of ``_base_offsets`` for the first snapshot of a run.

    ``digit_counts`` is the result of :func:`_count_digits`.
    """
    position, first_digit = run.address.position, 1
    for index, (partition, offset) in enumerate(zip(run.partitions, run.first, strict=True)):
        width = digit_counts.get(index)
        if width is None:  # the offset never moves
            yield file_id, position, partition, to_sql_number(offset), None, None
        else:
            yield file_id, position, partition, to_sql_number(offset), first_digit, width
            first_digit += width


def _snapshot_columns(run: Run, digit_counts: dict[int, int]) -> tuple[Sequence[Any], ...]:
    """Return the first nine columns of :data:`_INSERT`, with one value for each snapshot.

    Only the first snapshot has ``last_revision``. Only the later ones have ``moves`` and ``base``,
    which is the position of the first snapshot.
    """
    start = run.address
    later_count = run.count - 1
    if not later_count:
        revision, time = to_sql_number(run.revision), _stored_time(run.time)
        row = (start.position, start.length, to_sql_number(start.offset), revision, time)
        (content,) = _content_digests(run, [list(map(OffsetEntry, run.partitions, run.first))])
        # A single snapshot has no base and no moves, and its revision is the last one.
        return tuple([value] for value in (*row, content, None, None, revision))
    # ``steps`` has the differences between consecutive snapshots. ``steps.commit_deltas`` lists
    # them snapshot by snapshot, so every ``partition_count``-th value belongs to one partition.
    steps, partition_count = run.unpack_steps(), len(run.first)
    # For each partition, its committed offset in every snapshot.
    entries: list[Iterable[OffsetEntry]] = []
    for index, (partition, first) in enumerate(zip(run.partitions, run.first, strict=True)):
        if index in digit_counts:
            offsets = accumulate(steps.commit_deltas[index::partition_count], initial=first)
            entries.append(map(OffsetEntry, repeat(partition), offsets))
        else:
            entries.append(repeat(OffsetEntry(partition, first), run.count))
    # One zero-padded field for each moving partition, such as b"%02d%01d".
    moves_format = b"".join(b"%%0%dd" % count for count in digit_counts.values())
    distances = zip(
        *(accumulate(steps.commit_deltas[index::partition_count]) for index in digit_counts),
        strict=True,
    )
    nulls = [None] * later_count
    moves = map(moves_format.__mod__, distances) if digit_counts else nulls
    return (
        list(accumulate(steps.positions, initial=start.position)),  # position
        [start.length, *steps.lengths],  # length
        list(map(to_sql_number, accumulate(steps.offsets, initial=start.offset))),  # log_offset
        range(run.revision, run.revision + run.count),  # revision
        list(map(_stored_time, [run.time, *steps.times])),  # committed_at
        _content_digests(run, zip(*entries, strict=True)),  # content
        [None, *[start.position] * later_count],  # base
        [None, *moves],  # moves
        [run.last_revision, *nulls],  # last_revision
    )


def _content_digests(run: Run, snapshots: Iterable[Sequence[OffsetEntry]]) -> list[int]:
    """Return the digest of each snapshot. A snapshot has no partition count or initial offsets."""
    return [content_digest((SNAPSHOT, run.topic, 0, items, ())) for items in snapshots]


def _stored_time(text: str) -> str | None:
    """Convert a valid RFC 3339 timestamp to the stored form: UTC with nine decimal places."""
    # Fast path for a UTC time with a fraction, which follows 19 characters of date and time.
    if text[19:20] == "." and text[-1] == "Z":
        # Pad with zeros or truncate to 29 characters, which leaves nine decimal places.
        return f"{text[:-1]:0<29.29}Z"
    return to_sql_time(timestamps.parse(text) if text else timestamps.ZERO)


def _snapshot_states(
    segment: SegmentRef, positions: Sequence[int], readable_end: int
) -> Iterable[str | None]:
    """Return the column ``state`` for the snapshots at ``positions``. Null means live."""
    if segment.deleted:
        return repeat("deleted")
    if positions[-1] < readable_end:
        return repeat(None)
    return [None if position < readable_end else "unreachable" for position in positions]
