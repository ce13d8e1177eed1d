"""Merge the runs of producer sequence numbers of a partition, with NumPy.

The loaders of ``producer_runs`` and ``producer_gaps`` call this module. A *run* is a range of
consecutive sequences of one producer and epoch. In a sorted table, a *head* is the first row of a
producer and epoch, and a *tail* is the last.

Each transaction adds two runs to its partition: one for its records, and one for its marker. A
compacted log can have a run for each record. So the runs are merged repeatedly while they are read,
and memory use is proportional to the result.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from cursus.formats.segment.text_column import Mask, UInt64s
from cursus.replay.rows.records import ProducerRuns
from inspect_db.load.tables.stale_rows import LowestEpochs

#: Arrays of equal length, by column of ``producer_runs``. ``producer`` is the number of a name.
Table = dict[str, NDArray[Any]]
_COPIED: Final = ("epoch", "first_sequence", "last_sequence", "first_offset", "last_offset")
_COUNTS: Final = ("records", "gaps", "duplicates")
#: Merging starts when at least this many new runs are pending.
REDUCED_FROM: Final = 100_000
_ONE: Final = np.uint64(1)


def count_sequences(
    batches: Iterable[ProducerRuns], wanted: LowestEpochs | None
) -> tuple[list[bytes], Table]:
    """The names of the producers, and one row for each producer and epoch, or each ``wanted`` one.

    ``last_sequence`` is the highest sequence. ``gaps`` is the number of places where sequences are
    missing. ``duplicates`` is the number of records whose sequence is not above the highest earlier
    one. The table has no columns if there are no runs.
    """
    return _reduce(batches, _count, wanted)


def unite_sequences(batches: Iterable[ProducerRuns]) -> tuple[list[bytes], Table]:
    """The names of the producers, and the sorted ranges of sequences that occur in any order.

    If a sequence occurs twice, its offset is the lower one.
    """
    return _reduce(batches, _unite, None)


def mark_heads(table: Table) -> Mask:
    """Mark the first row of each producer and epoch in a sorted table."""
    producer, epoch = table["producer"], table["epoch"]
    return np.append(True, (producer[1:] != producer[:-1]) | (epoch[1:] != epoch[:-1]))


def _reduce(
    batches: Iterable[ProducerRuns], join: Callable[[Table], None], wanted: LowestEpochs | None
) -> tuple[list[bytes], Table]:
    """Collect the runs of all batches, and shrink them with ``join`` when enough are pending."""
    names: dict[bytes, int] = {}
    table: Table = {}
    pieces: list[Table] = []
    pending = 0
    for runs in batches:
        # As an index, ``...`` selects every row.
        selected = wanted.covers(runs.producers, runs.producer, runs.epoch) if wanted else ...
        codes = np.array([names.setdefault(name, len(names)) for name in runs.producers], np.int32)
        piece = {column: getattr(runs, column)[selected].copy() for column in _COPIED}
        piece["producer"] = codes[runs.producer[selected]]
        if join is _count:
            piece["records"] = piece["last_sequence"] - piece["first_sequence"] + _ONE
            piece["gaps"] = piece["duplicates"] = np.zeros(len(piece["epoch"]), np.uint64)
        pieces.append(piece)
        pending += len(piece["epoch"])
        if pending >= max(REDUCED_FROM, len(table.get("epoch", ()))):
            table, pending = _merge(table, pieces, join), 0
    return list(names), _merge(table, pieces, join) if pending else table


def _merge(table: Table, pieces: list[Table], join: Callable[[Table], None]) -> Table:
    """Join ``table`` and ``pieces``. Both are emptied column by column, which halves the memory."""
    parts = [table, *pieces] if table else pieces
    merged = {
        column: np.concatenate([part.pop(column) for part in parts]) for column in [*parts[0]]
    }
    pieces.clear()
    join(merged)
    return merged


def _sort(table: Table, *within: str) -> Mask:
    """Sort by producer, epoch and ``within``, and otherwise keep the order. Return the heads."""
    order = np.lexsort([table[column] for column in (*within[::-1], "epoch", "producer")])
    for column, values in table.items():
        table[column] = values[order]
    return mark_heads(table)


def _find_highest(last: UInt64s, heads: Mask) -> UInt64s:
    """For each row, the highest value since the last head."""
    values, ranks = np.unique(last, return_inverse=True)
    floor = np.cumsum(heads) * len(values)  # lifts each group above all earlier ones
    highest: UInt64s = values[np.maximum.accumulate(ranks + floor) - floor]
    return highest


def _keep_first(table: Table, begins: Mask, joined: Table) -> None:
    """Replace each group of rows by ``joined``, and by its first row in the other columns."""
    for column, values in table.items():
        table[column] = joined[column] if column in joined else values[begins]


def _count(table: Table) -> None:
    """Reduce the table in place to one row per producer and epoch, counting gaps and duplicates."""
    heads = _sort(table)
    if heads.all():
        return
    first, last = table["first_sequence"], table["last_sequence"]
    highest = _find_highest(last, heads)
    # The highest earlier sequence. For a head, use one that causes no gap and no duplicate.
    highest_before = np.where(heads, first - _ONE, np.roll(highest, 1))
    is_duplicate = first <= highest_before
    table["gaps"] += ~is_duplicate & (first - highest_before != _ONE)
    table["duplicates"][is_duplicate] += (
        np.minimum(last[is_duplicate], highest_before[is_duplicate]) - first[is_duplicate] + _ONE
    )
    starts, tails = np.flatnonzero(heads), np.roll(heads, -1)
    for column in _COUNTS:
        table[column] = np.add.reduceat(table[column], starts)
    ends = {"last_sequence": highest[tails], "last_offset": table["last_offset"][tails]}
    _keep_first(table, heads, ends | {column: table[column] for column in _COUNTS})


def _unite(table: Table) -> None:
    """Merge the overlapping or adjacent runs of each producer and epoch, in place."""
    heads = _sort(table, "first_sequence", "first_offset")
    if heads.all():
        return
    first, last = table["first_sequence"], table["last_sequence"]
    highest = _find_highest(last, heads)
    begins = heads | (first - _ONE > np.roll(highest, 1))  # sequences are above 0
    # The last sequence of each merged range.
    ends = highest[np.roll(begins, -1)]
    # Of the runs that reach that sequence, take the lowest offset. Others get the maximum value.
    offsets = np.where(last == ends[np.cumsum(begins) - 1], table["last_offset"], ~np.uint64(0))
    lowest = np.minimum.reduceat(offsets, np.flatnonzero(begins))
    _keep_first(table, begins, {"last_sequence": ends, "last_offset": lowest})
