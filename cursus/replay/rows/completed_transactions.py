"""Pack the committed transactions of a batch into compact columns, for the startup check.

A log can hold millions of finished transactions, and objects would cost kilobytes for each. But
nearly all have the same simple shape: data records with consecutive sequence numbers, and then one
commit marker::

    offset 40   ID "pay", epoch 3   state "open", sequence 1
    offset 41   ID "pay", epoch 3   state "open", sequence 2
    offset 42   ID "pay", epoch 3   marker "commit", at byte 900

A transaction that has this shape within one batch is called *settled*. Seven numbers describe it:
here the index of "pay" in a list of IDs, epoch 3, first offset 40, 2 records, first sequence 1,
marker offset 42 and marker position 900. :func:`split_off_settled` finds these transactions. The
startup check later unpacks the few that it needs.

Source: docs/spec/journal.md, section 5.
"""

from typing import Final, NamedTuple

import msgspec
import numpy as np

from cursus.formats.segment.columns import RecordColumns
from cursus.formats.segment.text_column import Int64s
from cursus.replay.rows.records import group_transactions

#: A settled transaction has an epoch with at most this number of bits, like every real marker.
EPOCH_BITS: Final = 31
#: Its other numbers are below this limit, so that they can be signed.
NUMBER_LIMIT: Final = 1 << 62


class SettledColumns(NamedTuple):
    """One element for each transaction. ``id`` is an index into a list of transactional IDs."""

    id: Int64s
    epoch: Int64s
    first_offset: Int64s
    records: Int64s
    first_sequence: Int64s
    marker_offset: Int64s
    marker_position: Int64s


class Settled(msgspec.Struct, frozen=True, array_like=True):
    """The settled transactions of a batch, in about twelve bytes each.

    Each column is stored as its minimum, in ``lowest``, and the distances from it, in ``above``.
    The distances use the smallest unsigned type that holds them, so the offsets 5000, 5003 and 5007
    become 5000 and the three bytes 0, 3 and 7.
    """

    size: int = 0
    ids: tuple[bytes, ...] = ()
    lowest: tuple[int, ...] = ()
    above: tuple[bytes, ...] = ()

    @classmethod
    def of(cls, ids: tuple[bytes, ...], columns: SettledColumns) -> Settled:
        """Pack columns that are not empty."""
        minimums = tuple(int(column.min()) for column in columns)
        distances = (column - minimum for column, minimum in zip(columns, minimums, strict=True))
        packed_distances = tuple(
            column_distances.astype(np.min_scalar_type(int(column_distances.max()))).tobytes()
            for column_distances in distances
        )
        return cls(len(columns.id), ids, minimums, packed_distances)

    def __len__(self) -> int:
        return self.size

    def columns(self) -> SettledColumns:
        """Unpack the columns."""
        if not self.size:
            return SettledColumns._make(np.empty(0, np.int64) for _ in SettledColumns._fields)
        columns = []
        for minimum, data in zip(self.lowest, self.above, strict=True):
            bytes_per_value = len(data) // self.size
            columns.append(np.frombuffer(data, f"u{bytes_per_value}").astype(np.int64) + minimum)
        return SettledColumns._make(columns)

    def is_valid(self) -> bool:
        """Are all sizes and numbers in range? The inspector checks this for cached scans."""
        if self.size <= 0:
            return self == NONE_SETTLED
        if not (
            len(self.lowest) == len(self.above) == len(SettledColumns._fields)
            and all(0 <= minimum < NUMBER_LIMIT for minimum in self.lowest)
            and all(len(data) / self.size in {1, 2, 4, 8} for data in self.above)
        ):
            return False
        columns = self.columns()
        # The limits of ``id``, of ``epoch``, and of the five other columns.
        limits = (len(self.ids), 1 << EPOCH_BITS, *[NUMBER_LIMIT] * 5)
        pairs = zip(columns, limits, strict=True)
        return all(int(column.view(np.uint64).max()) < limit for column, limit in pairs)


NONE_SETTLED: Final = Settled()


def split_off_settled(columns: RecordColumns) -> tuple[RecordColumns, Settled]:
    """Separate the settled transactions from a batch.

    Returns columns that include the records of all other transactions, and the settled
    transactions.
    """
    marker, state = columns.transaction_marker, columns.transaction_state
    if marker.all_empty:
        return columns, NONE_SETTLED
    has_id, is_marker = columns.transactional_id.is_nonempty, marker.is_nonempty
    transactional = np.flatnonzero(has_id | is_marker | state.is_nonempty)
    # ``rows`` lists the row numbers transaction by transaction. The two bounds index into it.
    ids, rows, id_indexes, group_first = group_transactions(columns, transactional)
    group_last = np.append(group_first[1:], len(rows)) - 1
    sequence = columns.sequence[rows]
    offset = columns.offset[rows]
    epoch = columns.epoch[rows]

    is_next_sequence = np.append(True, sequence[1:] == sequence[:-1] + np.uint64(1))
    is_higher_offset = np.append(True, offset[1:] > offset[:-1])
    is_next_sequence[group_first] = is_higher_offset[group_first] = True
    # A transaction is settled if all its rows are regular: open records with consecutive sequences,
    # and a commit marker as the last row.
    is_data_record = has_id & ~is_marker & state.equals(b"open")
    is_regular = is_data_record[rows] & is_next_sequence & (sequence < NUMBER_LIMIT)
    last_rows = rows[group_last]
    is_regular[group_last] = marker.rows(last_rows).equals(b"commit")
    is_regular[group_last] &= columns.control_coordinator_epoch[last_rows] == epoch[group_last]
    is_regular &= is_higher_offset & (offset < NUMBER_LIMIT) & (epoch >> EPOCH_BITS == 0)
    has_data_records = group_last > group_first
    is_settled = np.logical_and.reduceat(is_regular, group_first) & has_data_records
    if not is_settled.any():
        return columns, NONE_SETTLED

    is_settled_row = np.repeat(is_settled, group_last - group_first + 1)
    unsettled_rows = np.sort(rows[~is_settled_row])
    group_first, group_last = group_first[is_settled], group_last[is_settled]
    settled = SettledColumns(
        id=id_indexes[group_first],
        epoch=epoch[group_first],
        first_offset=offset[group_first].astype(np.int64),
        records=(group_last - group_first).astype(np.int64),
        first_sequence=sequence[group_first].astype(np.int64),
        marker_offset=offset[group_last].astype(np.int64),
        marker_position=columns.position[rows[group_last]],
    )
    return columns.rows(unsettled_rows), Settled.of(tuple(ids), settled)
