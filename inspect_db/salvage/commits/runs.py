"""Describe the transactions of a log as a NumPy array, in about 30 bytes for each.

A *run* is a series of records of one transaction with consecutive offsets and sequences, and the
marker that directly follows them. A commit normally leaves one run in each of its partitions.
Damage leaves runs that lack their marker, their first sequences, or all their records::

    offset     10  11  12      13  14 … 19  20  21
    sequence    1   2  marker   1   lost     3  marker
    run        └─ regular ──┘  └┘           └────────┘
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from cursus.formats.record import Record
from cursus.formats.segment.columns import RecordColumns
from cursus.replay.checks.transaction_records import TransactionIndex, TransactionKey
from cursus.replay.rows.completed_transactions import EPOCH_BITS, NUMBER_LIMIT

NO_MARKER, COMMIT, ABORT = range(3)
EPOCH_LIMIT: Final = 1 << EPOCH_BITS


class Run(NamedTuple):
    """One row of :data:`Runs`."""

    #: See :class:`TransactionNumbers`.
    transaction: int
    offset: int
    #: The number of records, without the marker.
    records: int
    first_sequence: int
    marker: int

    @property
    def stop(self) -> int:
        """The offset after the run and its marker."""
        return self.offset + self.records + (self.marker != NO_MARKER)


Runs = NDArray[np.void]
RUN_DTYPE: Final = np.dtype(list(zip(Run._fields, ("i8", "i8", "i4", "i8", "i1"), strict=True)))
NO_RUNS: Final[Runs] = np.empty(0, RUN_DTYPE)


class TransactionNumbers:
    """Gives each transaction a number: the index of its ID, followed by the bits of its epoch.

    So the numbers of one ID are in the order of its commits. An epoch that no marker can hold has
    no number, and its records are in no run.
    """

    def __init__(self) -> None:
        self.ids: list[bytes] = []
        self._indexes: dict[bytes, int] = {}

    def encode(self, transactional_id: bytes, epoch: int = 0) -> int:
        """Return the number of a transaction."""
        index = self._indexes.setdefault(transactional_id, len(self.ids))
        if index == len(self.ids):
            self.ids.append(transactional_id)
        return index << EPOCH_BITS | epoch

    def decode(self, transaction: int) -> TransactionKey:
        """Return the ID and the epoch."""
        index, epoch = divmod(transaction, EPOCH_LIMIT)
        return self.ids[index], epoch

    def convert_records(self, records: Iterable[Record]) -> Runs:
        """Return a run for each single record or marker of a transaction."""
        runs = [
            Run(
                self.encode(it.transactional_id, it.epoch),
                it.offset,
                records=not it.transaction_marker,
                first_sequence=it.sequence,
                marker={b"": NO_MARKER, b"commit": COMMIT}.get(it.transaction_marker, ABORT),
            )
            for it in records
            if it.transactional_id and 0 <= it.epoch < EPOCH_LIMIT
            if max(it.offset, it.sequence) < NUMBER_LIMIT
        ]
        return np.array(runs, RUN_DTYPE)

    def convert_settled(self, index: TransactionIndex) -> Runs | None:
        """Convert what the startup check has kept of a log, if each commit is one regular run."""
        parts = index.all_settled
        if not parts or any(it.epoch >> EPOCH_BITS for it in index.all_open_runs):
            return None
        heads = [
            Run(self.encode(it.transactional_id, it.epoch), it.first_offset, it.count, 1, NO_MARKER)
            for it in index.all_open_runs
            if it.sequences == [(1, it.count)] and it.first_offset < NUMBER_LIMIT
        ]
        first_numbers = np.fromiter(map(self.encode, parts[0].ids), np.int64)
        runs, start = np.empty(sum(map(len, parts)), RUN_DTYPE), 0
        for columns in (part.columns() for part in parts):
            if (columns.first_offset + columns.records != columns.marker_offset).any():
                return None
            rows = runs[start : (start := start + len(columns.id))]
            rows["transaction"] = first_numbers[columns.id] | columns.epoch
            rows["offset"], rows["records"] = columns.first_offset, columns.records
            rows["first_sequence"], rows["marker"] = columns.first_sequence, COMMIT
        runs = np.append(runs, np.array(heads, RUN_DTYPE))
        runs = merge_runs(runs.take(np.argsort(runs["offset"])))
        is_regular = len(heads) == len(index.all_open_runs) and (runs["marker"] == COMMIT).all()
        return runs if is_regular else None

    def convert_columns(self, columns: RecordColumns) -> tuple[Runs, NDArray[np.intp]]:
        """Like :meth:`convert_records`, but also return the row of each run in ``columns``."""
        rows = np.flatnonzero(
            columns.transactional_id.is_nonempty
            & (columns.epoch >> EPOCH_BITS == 0)
            & (np.maximum(columns.offset, columns.sequence) < NUMBER_LIMIT)
        )
        ids, id_indexes = columns.transactional_id.rows(rows).factorize()
        first_numbers = np.fromiter(map(self.encode, ids), np.int64, len(ids))
        markers = columns.transaction_marker.rows(rows)
        runs = np.empty(len(rows), RUN_DTYPE)
        runs["transaction"] = first_numbers[id_indexes] | columns.epoch[rows]
        runs["offset"] = columns.offset[rows]
        runs["records"] = ~markers.is_nonempty
        runs["first_sequence"] = columns.sequence[rows]
        runs["marker"] = np.where(markers.equals(b"commit"), COMMIT, ABORT * markers.is_nonempty)
        return runs, rows


def merge_runs(runs: Runs) -> Runs:
    """Join each run with those that continue it. ``runs`` are ordered by offset."""
    if len(runs) < 2:
        return runs
    earlier, later = runs[:-1], runs[1:]
    has_next_sequence = earlier["first_sequence"] + earlier["records"] == later["first_sequence"]
    continues = (
        (earlier["transaction"] == later["transaction"])
        & (earlier["marker"] == NO_MARKER)
        & (earlier["offset"] + earlier["records"] == later["offset"])
        & (has_next_sequence | (later["records"] == 0))
    )
    starts = np.flatnonzero(np.append(True, ~continues))
    merged = runs.take(starts)  # for records of several fields, this is much faster than []
    merged["records"] = np.add.reduceat(runs["records"], starts)
    merged["marker"] = runs["marker"][np.append(~continues, True)]
    return merged


def insert_runs(runs: Runs, added: Runs) -> Runs:
    """Return ``runs`` together with the runs that fill some of their gaps."""
    return merge_runs(np.insert(runs, np.searchsorted(runs["offset"], added["offset"]), added))


def iter_runs(runs: Runs) -> Iterator[Run]:
    """Yield each row as an object."""
    return map(Run._make, runs.tolist())


def select_runs(runs: Runs, transactions: Sequence[int]) -> Runs:
    """Return the runs of these transactions, in the order of the log."""
    return runs[is_among(runs["transaction"], np.sort(np.array(transactions, np.int64)))]


def group_runs(runs: Runs, transactions: Sequence[int]) -> dict[int, list[Run]]:
    """Return the runs of those ``transactions`` that have any."""
    grouped: dict[int, list[Run]] = {}
    for run in iter_runs(select_runs(runs, transactions)):
        grouped.setdefault(run.transaction, []).append(run)
    return grouped


def is_among(values: NDArray[np.int64], ordered: NDArray[np.int64]) -> NDArray[np.bool_]:
    """Like ``np.isin``, but without sorting ``values``, of which there can be millions."""
    if not len(ordered):
        return np.zeros(len(values), np.bool_)
    mask: NDArray[np.bool_] = ordered[np.searchsorted(ordered[:-1], values)] == values
    return mask
