"""Merge the runs of producer sequence numbers of a partition, with NumPy.

A *run* is a range of consecutive sequence numbers of one producer and epoch. If a log has the runs
1-5, 4-7 and 10-12, :func:`unite_sequences` gives the ranges 1-7 and 10-12, from which
``producer_gaps`` gets 8-9. It sorts the runs, so that the rows of one producer and epoch are
adjacent and form a *group*.

Each transaction adds two runs to its partition: one for its records, and one for its marker. A
compacted log can have a run for each record. So the runs are merged repeatedly while they are read,
and memory use is proportional to the result.
"""

from collections.abc import Iterable
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from cursus.formats.segment.text_column import Mask, UInt64s
from cursus.replay.rows.records import ProducerRuns

#: Arrays of equal length, by column. ``producer`` indexes the list of names.
Table = dict[str, NDArray[Any]]
_RUN_COLUMNS: Final = ("epoch", "first_sequence", "last_sequence", "first_offset", "last_offset")
#: Merging starts when at least this many new runs are pending.
MIN_RUNS_TO_MERGE: Final = 100_000
_MAX_UINT64: Final = np.uint64(2**64 - 1)
_ONE: Final = np.uint64(1)


def unite_sequences(batches: Iterable[ProducerRuns]) -> tuple[list[bytes], Table]:
    """The names of the producers, and the sorted ranges of sequences that occur in any order.

    If a sequence occurs twice, its offset is the lower one.
    """
    names: dict[bytes, int] = {}
    table: Table = {}
    pieces: list[Table] = []
    pending = 0
    for runs in batches:
        codes = np.array([names.setdefault(name, len(names)) for name in runs.producers], np.int32)
        piece = {column: getattr(runs, column).copy() for column in _RUN_COLUMNS}
        piece["producer"] = codes[runs.producer]
        pieces.append(piece)
        pending += len(piece["epoch"])
        if pending >= max(MIN_RUNS_TO_MERGE, len(table.get("epoch", ()))):
            table = _merge(table, pieces)
            pending = 0
    if pending:
        table = _merge(table, pieces)
    return list(names), table


def mark_group_starts(table: Table) -> Mask:
    """Mark the first row of each producer and epoch in a sorted table."""
    producer, epoch = table["producer"], table["epoch"]
    return np.append(True, (producer[1:] != producer[:-1]) | (epoch[1:] != epoch[:-1]))


def _merge(table: Table, pieces: list[Table]) -> Table:
    """Join ``table`` and ``pieces``. Both are emptied column by column, which halves the memory."""
    parts = [table, *pieces] if table else pieces
    merged = {
        column: np.concatenate([part.pop(column) for part in parts]) for column in [*parts[0]]
    }
    pieces.clear()
    _merge_ranges(merged)
    return merged


def _sort(table: Table, *within: str) -> Mask:
    """Sort by producer, epoch and ``within``, and otherwise keep the order. Mark group starts."""
    order = np.lexsort([table[column] for column in (*within[::-1], "epoch", "producer")])
    for column, values in table.items():
        table[column] = values[order]
    return mark_group_starts(table)


def _running_max_per_group(last: UInt64s, is_group_start: Mask) -> UInt64s:
    """For each row, the highest value so far in its group."""
    values, ranks = np.unique(last, return_inverse=True)
    group_bias = np.cumsum(is_group_start) * len(values)  # lifts each group above all earlier ones
    highest: UInt64s = values[np.maximum.accumulate(ranks + group_bias) - group_bias]
    return highest


def _collapse_groups(table: Table, begins: Mask, aggregated: Table) -> None:
    """Replace each group of rows by ``aggregated``, and by its first row in the other columns."""
    for column, values in table.items():
        table[column] = aggregated[column] if column in aggregated else values[begins]


def _merge_ranges(table: Table) -> None:
    """Merge the overlapping or adjacent runs of each producer and epoch, in place."""
    is_group_start = _sort(table, "first_sequence", "first_offset")
    if is_group_start.all():
        return
    first, last = table["first_sequence"], table["last_sequence"]
    highest = _running_max_per_group(last, is_group_start)
    is_range_start = is_group_start | (first - _ONE > np.roll(highest, 1))  # sequences are above 0
    # The last sequence of each merged range.
    range_ends = highest[np.roll(is_range_start, -1)]
    # Of the runs that reach that sequence, take the lowest offset. Others get the maximum value.
    range_index = np.cumsum(is_range_start) - 1
    reaches_range_end = last == range_ends[range_index]
    offsets = np.where(reaches_range_end, table["last_offset"], _MAX_UINT64)
    last_offsets = np.minimum.reduceat(offsets, np.flatnonzero(is_range_start))
    _collapse_groups(
        table, is_range_start, {"last_sequence": range_ends, "last_offset": last_offsets}
    )
