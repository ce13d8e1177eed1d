"""Track the rows of ``transaction_partitions`` that ``build --update`` must write again.

That table grows with every transaction, so an update keeps most of its rows. A row depends only on
the records and the journal state of its name (a transactional ID) and epoch.

A row is *outdated* if a discarded scan, a new scan, the old journal or the new journal mentions
that name with this epoch or a lower one. Epochs usually rise, so few rows are outdated, and the
primary keys find them. If epochs fall, more rows are written again than necessary.

For example, a segment has grown by records of the transactional ID ``pay`` with epochs 41 and 42.
``LowestEpochs`` then has ``pay: 41``. The table's loader deletes the rows of ``pay`` from epoch 41
onwards, and uses ``covers`` to select the data from which it writes them again.
"""

from collections.abc import ItemsView, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from cursus.formats.segment.text_column import Int64s, Mask
from inspect_db.offsets.offset_runs import OffsetRuns
from inspect_db.values import SIGNED_MAX, SqlName, to_sql_name


class LowestEpochs:
    """For each name, as SQLite stores it, the epoch from which its rows are outdated."""

    def __init__(self) -> None:
        self._lowest: dict[SqlName, int] = {}

    def items(self) -> ItemsView[SqlName, int]:
        """The pairs of name and epoch."""
        return self._lowest.items()

    def add(self, sql_name: SqlName, epoch: int) -> None:
        """Add one name and epoch."""
        self._lowest[sql_name] = min(epoch, self._lowest.get(sql_name, SIGNED_MAX))

    def add_runs(self, runs: OffsetRuns, old_run_count: int = 0) -> None:
        """Add the transactions that occur in the scan of one segment.

        ``runs`` are its ranges of consecutive offsets, each with one transactional ID and epoch. If
        the scan resumed an earlier one, the first ``old_run_count`` runs already have their rows.
        """
        new_runs = slice(max(old_run_count - 1, 0), None)  # the last old run may have become longer
        names = [kind.transactional_id for kind in runs.kinds]
        codes = runs.kind[new_runs]
        lowest = np.full(len(names), SIGNED_MAX, np.int64)
        np.minimum.at(lowest, codes, runs.epoch[new_runs])
        for code in np.flatnonzero(np.bincount(codes)).tolist():
            self.add(to_sql_name(names[code]), lowest.item(code))

    def covers(self, names: Sequence[bytes], codes: NDArray[Any], epochs: Int64s) -> Mask:
        """For each ``i``, is the row of ``names[codes[i]]`` and ``epochs[i]`` outdated?"""
        epoch_by_code = [self._lowest.get(to_sql_name(item)) for item in names]
        mentioned = np.array([epoch is not None for epoch in epoch_by_code], np.bool_)
        lowest = np.array([epoch or 0 for epoch in epoch_by_code], np.int64)
        covered: Mask = mentioned[codes] & (epochs >= lowest[codes])
        return covered
