"""Fill the transaction index of a partition without an object for each finished transaction.

A transaction is *settled* if one commit marker follows its records in the log. A log can hold
millions of them, but the broker needs details only for the few that the transaction journal also
mentions. Which those are is not known during the scan: the journal is read after the logs, because
a running broker's newest markers would otherwise seem to contradict it. So the builder works in two
phases:

1. ``visit`` keeps each settled transaction as seven integers (``SettledColumns``). The scan has
   already packed most of them, in ``batch.settled``. All other transactions arrive as objects, in
   ``batch.transactions``, and go into the index. If a marker then settles one, it is taken out of
   the index and packed too.
2. ``finish`` gets the transactions of the journal, and unpacks those that are needed into the
   index. Of the rest, it keeps only the offsets of their markers and each ID's range of epochs.

A transaction is identified by its transactional ID and epoch. In the arrays, a small integer, the
*code*, stands for the ID, and ``code << EPOCH_BITS | epoch`` for the pair.

Source: docs/spec/journal.md, section 5.
"""

from array import array
from collections.abc import Iterator, Mapping, Set
from typing import Final

import numpy as np
from msgspec import structs

from cursus.formats.segment.text_column import Int64s
from cursus.replay.checks.transaction_records import TransactionIndex, TransactionKey
from cursus.replay.checks.transactions import JournalReplay
from cursus.replay.interfaces import RowBatch
from cursus.replay.rows.completed_transactions import (
    EPOCH_BITS,
    NUMBER_LIMIT,
    Settled,
    SettledColumns,
)
from cursus.replay.rows.records import MarkerRow, OpenRun

#: Higher than any pair of ID and epoch, so that a search always ends at an element.
_SENTINEL_KEY: Final = (1 << 63) - 1
_EPOCH_LIMIT: Final = 1 << EPOCH_BITS
_NO_EPOCH: Final = -1


def list_journal_epochs(journal: JournalReplay) -> dict[bytes, set[int]]:
    """The epochs that the journal names for each transactional ID, also for expired ones."""
    epochs = {
        name.encode("utf-8", "surrogateescape"): {
            state.epoch,
            *(item.message.epoch for item in state.messages),
        }
        for name, state in journal.transactions.items()
    }
    for state in journal.superseded:
        epochs[state.id.encode("utf-8", "surrogateescape")].add(state.epoch)
    return epochs


class TransactionIndexBuilder:
    """Collects the transactions of one partition. ``index`` is incomplete until :meth:`finish`."""

    def __init__(self, index: TransactionIndex) -> None:
        self._index = index
        self._id_codes: dict[bytes, int] = {}
        #: The path of each batch. A batch is known by its index in this list.
        self._batch_paths: list[str] = []
        #: The number of a batch, the code of each of its IDs, and its transactions.
        self._packed_batches: list[tuple[int, Int64s, Settled]] = []
        #: Transactions that came as rows: the fields of ``SettledColumns``, then the batch.
        self._packed_rows = array("q")

    def visit(self, batch: RowBatch) -> None:
        """Add the transactional records of a batch."""
        if not (batch.transactions or batch.settled):
            return
        batch_number = len(self._batch_paths)
        self._batch_paths.append(batch.segment.path)
        if batch.settled:
            codes = np.array([self._encode_id(name) for name in batch.settled.ids], np.int64)
            self._packed_batches.append(
                (batch_number, codes, structs.replace(batch.settled, ids=()))
            )
        self._index.add_rows(batch.transactions, batch.segment.path, batch_number)
        for row in batch.transactions:
            if isinstance(row, MarkerRow):
                self._pack_if_settled((row.transactional_id, row.epoch))

    def _encode_id(self, name: bytes) -> int:
        """Return the number that stands for a transactional ID in this partition's columns."""
        return self._id_codes.setdefault(name, len(self._id_codes))

    def _pack_if_settled(self, key: TransactionKey) -> None:
        """Move a transaction from the index to the columns, if its marker has settled it.

        The scan leaves a transaction unpacked if it spans several batches, or is in a very small
        batch.
        """
        index = self._index
        name, epoch = key
        records = index.data_records.get(key)
        # A key is ``reused`` if several transactions in the log have the same ID and epoch.
        if records is None or key in index.reused or not index.is_committed(key):
            return
        marker = index.markers[key]
        first_sequence, last_sequence = records.sequences[0]
        # The columns store only the first sequence, a count and one epoch. So they can describe
        # only consecutive sequences, followed by a marker of the same epoch.
        is_regular = (
            last_sequence - first_sequence + 1 == records.count
            and marker.coordinator_epoch == epoch
            and records.first_offset + records.count <= marker.offset
        )
        fits_columns = (
            0 <= epoch < _EPOCH_LIMIT and max(last_sequence, marker.offset) < NUMBER_LIMIT
        )
        if is_regular and fits_columns:
            del index.data_records[key], index.markers[key]
            self._packed_rows.extend(
                (
                    self._encode_id(name),
                    epoch,
                    records.first_offset,
                    records.count,
                    first_sequence,
                    marker.offset,
                    marker.position,
                    marker.batch_number,
                )
            )

    def keep_settled(self) -> None:
        """Fill ``all_settled``, unless the log has unusual records. Call before ``finish``."""
        index, names = self._index, tuple(self._id_codes)
        if not (index.markers or index.unindexed):
            parts = (columns for columns, _ in self._iter_columns() if len(columns.id))
            index.all_settled = [Settled.of(names, columns) for columns in parts]
            index.all_open_runs = [
                OpenRun(name, epoch, it.first_offset, it.count, sequences=list(it.sequences))
                for (name, epoch), it in index.data_records.items()
            ]

    def finish(self, journal_epochs: Mapping[bytes, Set[int]], high_watermark: int) -> None:
        """Complete the index. ``high_watermark`` is the high watermark after startup.

        A transaction becomes an object if its epoch is in ``journal_epochs``, if its ID and epoch
        occur elsewhere in the log too, or if its marker is not below ``high_watermark``.
        """
        index, names = self._index, list(self._id_codes)
        if not names:
            return
        needed_keys = self._list_needed_keys(journal_epochs)
        # Of the other transactions, only these summaries remain.
        marker_offsets = []
        highest_epochs = np.full(len(names), _NO_EPOCH, np.int64)
        lowest_epochs = np.full(len(names), _EPOCH_LIMIT, np.int64)
        for columns, batch_numbers in self._iter_columns():
            keys = _combine_keys(columns)
            # Like ``np.isin``, but by a binary search.
            is_needed = needed_keys[np.searchsorted(needed_keys, keys)] == keys
            is_needed |= columns.marker_offset >= min(high_watermark, NUMBER_LIMIT)
            if is_needed.any():
                needed_columns = [
                    column[is_needed].tolist() for column in (batch_numbers, *columns)
                ]
                rows = zip(*needed_columns, strict=True)
                for batch, code, epoch, *numbers in rows:
                    index.add_settled(
                        (names[code], epoch), numbers, self._batch_paths[batch], batch
                    )
            marker_offsets.append(columns.marker_offset[~is_needed])
            np.maximum.at(highest_epochs, columns.id[~is_needed], columns.epoch[~is_needed])
            np.minimum.at(lowest_epochs, columns.id, columns.epoch)
        index.settled_offsets = np.concatenate(marker_offsets).view(np.uint64)
        index.settled_offsets.sort()
        pairs = zip(names, highest_epochs.tolist(), strict=True)
        index.settled_epochs = {name: epoch for name, epoch in pairs if epoch != _NO_EPOCH}
        known = journal_epochs.keys() & self._id_codes.keys()
        index.first_epochs = {name: int(lowest_epochs[self._id_codes[name]]) for name in known}

    def _list_needed_keys(self, journal_epochs: Mapping[bytes, Set[int]]) -> Int64s:
        """The sorted keys that the journal names, that are objects already, or that occur twice."""
        index, codes = self._index, self._id_codes
        in_journal = ((name, epoch) for name in codes for epoch in journal_epochs.get(name, ()))
        needed_keys = [
            codes[name] << EPOCH_BITS | epoch
            for keys in (in_journal, index.data_records, index.markers, index.unindexed)
            for name, epoch in keys
            if name in codes and 0 <= epoch < _EPOCH_LIMIT
        ]
        all_keys = np.concatenate([_combine_keys(columns) for columns, _ in self._iter_columns()])
        all_keys.sort()
        duplicates = all_keys[1:][all_keys[1:] == all_keys[:-1]]
        return np.sort(np.append(duplicates, np.array([*needed_keys, _SENTINEL_KEY], np.int64)))

    def _iter_columns(self) -> Iterator[tuple[SettledColumns, Int64s]]:
        """All settled transactions with this partition's codes, and the batch of each."""
        for batch_number, codes, packed in self._packed_batches:
            columns = packed.columns()
            yield (
                columns._replace(id=codes[columns.id]),
                np.full(len(packed), batch_number, np.int64),
            )
        width = len(SettledColumns._fields) + 1
        table = np.frombuffer(self._packed_rows, np.int64).reshape(-1, width)
        *fields, batch_numbers = table.T
        yield SettledColumns(*fields), batch_numbers


def _combine_keys(columns: SettledColumns) -> Int64s:
    """Combine the ID code and the epoch of each transaction into one integer."""
    return columns.id << EPOCH_BITS | columns.epoch
