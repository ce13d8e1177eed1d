"""Index the transactions in the log of a partition, and decide which records are visible.

A transaction is identified by its transactional ID and epoch. Its data records are written with the
state ``open``, and keep that state for ever. A later commit or abort *marker* decides them::

    offset 10   data     ("pay", 4)   visible, because of the marker at offset 12
    offset 11   data     ("tax", 1)   no marker yet, so 11 is the last stable offset
    offset 12   commit   ("pay", 4)

A :class:`TransactionIndex` keeps a summary of the data records and the last marker of each
transaction. The startup check builds it, and compares it with the transaction journal, in which the
broker records each decision before it writes the markers. The functions at the end of this module
use both to decide what read-committed consumers receive.

Most transactions are *settled*: they have a single commit marker, and the journal no longer
mentions them. To save memory, the index can omit their details.

Source: docs/spec/journal.md, sections 3.1 and 5.
"""

import sys
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain
from typing import Any, Final

import numpy as np

from cursus.catalogue.findings import Finding, Severity, finding
from cursus.console.display import shorten
from cursus.console.terminal import format_quantity
from cursus.formats.record import Record
from cursus.formats.segment.loss_record import Loss, count_lost, read_marker
from cursus.formats.segment.text_column import UInt64s
from cursus.replay.checks.transactions import JournalReplay
from cursus.replay.interfaces import RowBatch
from cursus.replay.rows.completed_transactions import Settled
from cursus.replay.rows.records import (
    MAX_ADDRESSES,
    MarkerRow,
    OpenRun,
    TransactionRow,
    UnindexedRun,
    add_sequences,
    add_unindexed,
)
from cursus.replay.verdicts import JOURNAL_STEP

#: Transactional ID and epoch.
TransactionKey = tuple[bytes, int]
_NO_OFFSETS: Final[UInt64s] = np.empty(0, np.uint64)


@dataclass(frozen=True, slots=True)
class Marker:
    """The marker with the highest offset for one (transactional ID, epoch)."""

    kind: str
    offset: int
    coordinator_epoch: int
    path: str = ""
    position: int = 0
    batch_number: int = 0  # see TransactionIndex.add_rows


@dataclass(slots=True)
class DataRecords:
    """The records of one (transactional ID, epoch) with the state ``open``.

    ``addresses`` has the path, position, length and offset of the first records, so that they can
    be reported if no marker follows. ``sequences`` has ranges of producer sequence numbers, each
    with its first and last number. They show which records of an interrupted commit are already
    written.
    """

    first_offset: int
    count: int = 0
    addresses: list[tuple[str, int, int, int]] = field(default_factory=list)
    sequences: list[tuple[int, int]] = field(default_factory=list)
    decided: bool = False  # True if a marker follows the last record
    batch_number: int = 0  # of the last record

    def select_present(self, sequences: Iterable[int]) -> set[int]:
        """Return the ``sequences`` that exist in the log."""
        # Merge overlapping ranges, so that a binary search finds the only possible one.
        starts: list[int] = []
        ends: list[int] = []
        for first, last in sorted(self.sequences):
            if ends and first <= ends[-1]:
                ends[-1] = max(last, ends[-1])
            else:
                starts.append(first)
                ends.append(last)
        present = set()
        for sequence in sequences:
            index = bisect_right(starts, sequence) - 1
            if index >= 0 and sequence <= ends[index]:
                present.add(sequence)
        return present


#: States in which the markers have not been written yet.
_UNFINISHED_STATES: Final = frozenset({"open", "committing", "prepare_commit", "prepare_abort"})
#: Journal states that contradict each kind of marker. The broker writes a marker only after the
#: decision is in the journal.
_CONTRADICTS: Final = {
    "commit": frozenset({"open", "aborted", "prepare_abort"}),
    "abort": frozenset({"open", "committing", "committed", "prepare_commit"}),
}


class TransactionIndex:
    """The transactional records and markers of one partition (docs/spec/journal.md, section 5).

    There are two ways to fill it. :meth:`visit` puts every transaction into ``data_records`` and
    ``markers``. The startup check uses ``TransactionIndexBuilder`` instead, which leaves the
    settled transactions out, and summarises them in ``settled_offsets`` and ``settled_epochs``.
    """

    def __init__(self, topic: str, partition: int) -> None:
        self.topic = topic
        self.partition = partition
        self.data_records: dict[TransactionKey, DataRecords] = {}
        self.markers: dict[TransactionKey, Marker] = {}
        #: The ranges of ``CheckedLog.lost_offsets``. Their loss records are not in ``markers``.
        self.lost_offsets: tuple[Loss, ...] = ()
        #: The keys with several markers. Only other brokers use an epoch again.
        self.reused: set[TransactionKey] = set()
        # Records with a transaction field that are neither markers nor ``open`` with an ID.
        # This broker writes none.
        self.unindexed: dict[TransactionKey, UnindexedRun] = {}
        #: The offsets of the markers of settled transactions, in ascending order.
        self.settled_offsets = _NO_OFFSETS
        # The highest settled epoch of each transactional ID.
        self.settled_epochs: dict[bytes, int] = {}
        #: The lowest epoch of a regular commit, for each ID that the journal has. Only the builder
        #: fills this.
        self.first_epochs: dict[bytes, int] = {}
        #: The offsets of records that the log has again later. See ``repeated_records``.
        self.repeated_offsets: list[int] = []
        #: Only if another log is damaged: all records of transactions, so that the inspector finds
        #: the other parts of the damaged ones without a second scan. The elements of the first
        #: list have the same ``ids``. The second has the records before the end of a batch.
        self.all_settled: list[Settled] = []
        self.all_open_runs: list[OpenRun] = []

    def visit(self, batch: RowBatch) -> None:
        """Add the transactional records of a batch, all as objects. Startup uses a builder instead.

        There are no rows for deleted segments, or for records that follow a damaged part of a file.
        """
        path, ids = batch.segment.path, batch.settled.ids
        self.add_rows(batch.transactions, path, batch_number=0)
        columns = (column.tolist() for column in batch.settled.columns())
        for code, epoch, *numbers in zip(*columns, strict=True):
            self.add_settled((ids[code], epoch), numbers, path, batch_number=0)

    def add_rows(self, rows: Iterable[TransactionRow], path: str, batch_number: int) -> None:
        """Add the rows of one batch of the scan, in file order.

        A row is a marker, or a summary of the data records of one transaction. ``batch_number`` is
        the place of the batch in the log. The builder adds some transactions late, so this number,
        and not the order of the calls, shows whether a marker follows a record.
        """
        for row in rows:
            key = (row.transactional_id, row.epoch)
            if isinstance(row, MarkerRow):
                if not read_marker(row.transactional_id, row.kind, row.offset):
                    self._add_marker(key, row, path, batch_number)
            elif isinstance(row, OpenRun):
                self._add_open_run(key, row, path, batch_number)
            else:
                add_unindexed(self.unindexed, row)

    def add_settled(
        self, key: TransactionKey, numbers: Sequence[int], path: str, batch_number: int
    ) -> None:
        """Add the records and the commit marker of a transaction that was packed into columns."""
        first_offset, count, first_sequence, marker_offset, marker_position = numbers
        name, epoch = key
        sequences = [(first_sequence, first_sequence + count - 1)]
        run = OpenRun(name, epoch, first_offset, count, sequences=sequences)
        self._add_open_run(key, run, path, batch_number)
        marker = MarkerRow(
            name, epoch, b"commit", marker_offset, coordinator_epoch=epoch, position=marker_position
        )
        self._add_marker(key, marker, path, batch_number)

    def _add_marker(
        self, key: TransactionKey, row: MarkerRow, path: str, batch_number: int
    ) -> None:
        previous = self.markers.get(key)
        if previous is not None:
            self.reused.add(key)
        # The higher offset wins. With equal offsets, the earlier batch wins.
        if previous is None or (row.offset, previous.batch_number) > (
            previous.offset,
            batch_number,
        ):
            kind = sys.intern(row.kind.decode("utf-8", "replace"))
            marker = Marker(
                kind, row.offset, row.coordinator_epoch, path, row.position, batch_number
            )
            self.markers[key] = marker
        if records := self.data_records.get(key):
            records.addresses.clear()  # not needed after a marker
            records.decided |= batch_number >= records.batch_number

    def _add_open_run(
        self, key: TransactionKey, row: OpenRun, path: str, batch_number: int
    ) -> None:
        records = self.data_records.get(key)
        if records is None:
            records = self.data_records[key] = DataRecords(row.first_offset)
        records.first_offset = min(records.first_offset, row.first_offset)
        records.count += row.count
        if batch_number >= records.batch_number:
            records.decided, records.batch_number = False, batch_number
        add_sequences(records.sequences, row.sequences)
        if key not in self.markers:
            capacity = MAX_ADDRESSES - len(records.addresses)
            records.addresses += [(path, *address) for address in row.addresses[: max(capacity, 0)]]

    @property
    def has_records(self) -> bool:
        """Does the log have a record with the state ``open``?"""
        return bool(self.data_records or self.settled_epochs)

    @property
    def is_empty(self) -> bool:
        """Does the log have no record with a transaction field, apart from loss records?"""
        return not (self.has_records or self.markers or self.unindexed)

    def marker_offsets(self) -> UInt64s:
        """The offset of the last marker of each (transactional ID, epoch), in ascending order."""
        unsettled = np.fromiter(
            (marker.offset for marker in self.markers.values()), np.uint64, len(self.markers)
        )
        offsets = np.append(self.settled_offsets, unsettled)
        offsets.sort(kind="stable")  # fast for values that are nearly sorted
        return offsets

    def count_markers(self, end: int = 1 << 64) -> int:
        """The number of :meth:`marker_offsets` and of lost offsets below ``end``."""
        unsettled = sum(marker.offset < end for marker in self.markers.values())
        settled = bisect_left(self.settled_offsets.data, end)
        return unsettled + settled + count_lost(self.lost_offsets, 0, end)

    def highest_epochs(self, *, committed: bool = False) -> dict[bytes, int]:
        """The highest epoch of each ID. With ``committed``, only those with a commit marker."""
        highest = dict(self.settled_epochs)
        committed_keys = (key for key, marker in self.markers.items() if marker.kind == "commit")
        for name, epoch in committed_keys if committed else chain(self.data_records, self.markers):
            highest[name] = max(epoch, highest.get(name, epoch))
        return highest

    def is_settled(self, key: TransactionKey, offset: int) -> bool:
        """Is this record of the log, whose state is ``open``, part of a settled transaction?

        Settled transactions are not listed, so this is inferred: every other transaction is in
        ``data_records``.
        """
        transactional_id, _ = key
        return (
            key not in self.data_records
            and transactional_id in self.settled_epochs
            and offset < int(self.settled_offsets[-1])
        )

    def find_missing_records(self, records: Iterable[Record]) -> list[Record]:
        """Of the ``records`` that the journal holds for a transaction, return those not in the log.

        Records are matched by sequence number, so one without a sequence always counts as missing.
        """
        staged_sequences: dict[tuple[bytes, int], list[int]] = {}
        staged = list(records)
        for record in staged:
            key = (record.transactional_id, record.epoch)
            staged_sequences.setdefault(key, []).append(record.sequence)
        in_log = {
            key: open_records.select_present(sequences)
            for key, sequences in staged_sequences.items()
            if (open_records := self.data_records.get(key)) is not None
        }
        return [
            record
            for record in staged
            if not record.sequence
            or record.sequence not in in_log.get((record.transactional_id, record.epoch), ())
        ]

    def is_committed(self, key: tuple[bytes, int]) -> bool:
        """Is there a commit marker after the last record of this (transactional ID, epoch)?"""
        marker, records = self.markers.get(key), self.data_records.get(key)
        decided = records is None or records.decided
        return marker is not None and marker.kind == "commit" and decided

    def findings(self, journal: JournalReplay) -> Iterable[Finding]:
        """Report transactional records without markers, and markers that contradict the journal."""
        for (name, epoch), marker in sorted(self.markers.items()):
            id_text = name.decode("utf-8", "surrogateescape")
            decision = journal.state_of(id_text, epoch)
            if decision is not None and decision in _CONTRADICTS.get(marker.kind, ()):
                # The commit marker proves that the transaction was committed. So the journal is
                # outdated or belongs to another log directory.
                # That is not certain if a running broker may have written in between.
                lost = marker.kind == "commit" and not journal.broker_running
                yield finding(
                    "txn_marker_decision_conflict",
                    marker.path,
                    effect="data_missing" if lost else None,
                    position=marker.position,
                    message=f"offset {marker.offset} has a {marker.kind} marker for transaction "
                    f'"{shorten(id_text)}" epoch {epoch}, but the journal says '
                    f"{decision}",
                    step=JOURNAL_STEP,
                    transactional_id=id_text,
                    epoch=epoch,
                )
        if not journal.complete:
            return  # the unreadable part may contain the decision
        for (name, epoch), records in sorted(self.data_records.items()):
            yield from self._report_unresolved(name, epoch, records, journal)

    def _report_unresolved(
        self, name: bytes, epoch: int, records: DataRecords, journal: JournalReplay
    ) -> Iterable[Finding]:
        """Report the records of a transaction that has no marker and is no longer in progress."""
        id_text = name.decode("utf-8", "surrogateescape")
        decision = journal.decision(id_text, epoch)
        if (name, epoch) in self.markers or decision in _UNFINISHED_STATES:
            return
        journal_text = "and the journal does not know the transaction"
        if decision:
            journal_text = f"although the journal says {decision}"
        severity: Severity = "warning"
        facts: dict[str, Any] = {}
        if journal.broker_running and self._has_later_commit(name, epoch, journal):
            facts["certain"] = True
        elif journal.broker_running:
            severity = "info"
            journal_text += (
                ". A broker is using the directory and may have written the marker since"
            )
        for path, position, length, offset in records.addresses:
            yield finding(
                "txn_record_unresolved",
                path,
                position=position,
                length=length,
                message=f"the record at offset {offset} belongs to transaction "
                f'"{shorten(id_text)}" epoch {epoch}. No marker decides it, {journal_text}',
                severity=severity,
                step=JOURNAL_STEP,
                topic=self.topic,
                partition=self.partition,
                offset=offset,
                transactional_id=id_text,
                epoch=epoch,
                **facts,
            )
        omitted = records.count - len(records.addresses)
        if omitted:
            path, position, length, _ = records.addresses[-1]
            yield finding(
                "txn_record_unresolved",
                path,
                position=position,
                length=length,
                message=f"this transaction has {format_quantity(omitted, 'more record')} "
                "without a marker",
                severity=severity,
                step=JOURNAL_STEP,
                repeated=omitted,
            )

    def _has_later_commit(self, name: bytes, epoch: int, journal: JournalReplay) -> bool:
        """Has a commit that began after this transaction's end written its marker to the log?

        Then the transaction's own marker cannot be one that a running broker has yet to write.
        """
        if self.highest_epochs(committed=True).get(name, epoch) > epoch:
            return True
        own = journal.transactions.get(name.decode("utf-8", "surrogateescape"))
        return own is not None and any(
            (it.id.encode("utf-8", "surrogateescape"), it.epoch) in self.markers
            for it in (*journal.superseded, *journal.transactions.values())
            if it.created_at > own.updated_at
        )


def drop_changed_markers(batch: RowBatch, changed: Iterable[Finding]) -> RowBatch:
    """Leave out the changed markers that would hide the records of their transactions."""
    positions = {item.position for item in changed}
    rows = (
        row
        for row in batch.transactions
        if not (isinstance(row, MarkerRow) and row.position in positions and row.kind != b"commit")
    )
    return replace(batch, transactions=tuple(rows))


#: Looks up a transactional ID and epoch in the journal. Returns its state and coordinator epoch.
Decide = Callable[[bytes, int], tuple[str, int] | None]


def marker_is_valid(marker: Marker, decision: tuple[str, int] | None) -> bool:
    """Does the marker agree with the journal?

    ``decision`` contains the state and the coordinator epoch in the journal.
    """
    if decision is None:
        return True
    state, coordinator_epoch = decision
    return (
        state == {"commit": "committed", "abort": "aborted"}.get(marker.kind)
        and marker.coordinator_epoch == coordinator_epoch
    )


def last_stable_offset(
    index: TransactionIndex, decide: Decide, *, first_offset: int, high: int
) -> int:
    """Return the first offset that read-committed consumers cannot read yet.

    ``first_offset`` is the log start offset, and ``high`` is the high watermark.

    Source: docs/spec/journal.md, section 5.
    """
    stable = high
    for key, records in index.data_records.items():
        offset = records.first_offset
        if offset >= high:
            continue
        marker = index.markers.get(key)
        decided = marker is not None and offset < marker.offset < high
        if decided and marker is not None and marker_is_valid(marker, decide(*key)):
            continue
        stable = min(stable, max(offset, first_offset))
    return stable


def is_visible(
    index: TransactionIndex,
    decide: Decide,
    *,
    key: tuple[bytes, int],
    state: bytes,
    marker: bytes,
    offset: int,
    high: int,
) -> bool:
    """Return whether read-committed consumers receive this record.

    ``key``, ``state``, ``marker`` and ``offset`` are fields of the record, and ``high`` is the high
    watermark. The caller must pass only records below the last stable offset.
    """
    if marker:
        return False
    transactional_id, _ = key
    if not transactional_id and not state:
        return True
    if state == b"aborted":
        return False
    last_marker = index.markers.get(key)
    if last_marker is None:
        return state == b"open" and index.is_settled(key, offset)
    return (
        last_marker.kind == "commit"
        and offset < last_marker.offset < high
        and marker_is_valid(last_marker, decide(*key))
    )
