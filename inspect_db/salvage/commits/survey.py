"""Read the runs of all partitions in one pass, and compare their records with the journal."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from operator import attrgetter
from typing import Final

import numpy as np

from cursus.console.progress import tick
from cursus.formats.record import Record
from cursus.formats.segment.columns import RecordColumns
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.interfaces import Evidence
from cursus.replay.plan import Partition
from inspect_db.salvage import blocks
from inspect_db.salvage.commits.lost_ranges import LostRanges
from inspect_db.salvage.commits.runs import (
    COMMIT,
    EPOCH_LIMIT,
    NO_MARKER,
    NO_RUNS,
    Run,
    Runs,
    TransactionNumbers,
    is_among,
    iter_runs,
    merge_runs,
    select_runs,
)
from inspect_db.salvage.log import Log
from inspect_db.salvage.transactions import Entry, Journal

_CONTENT: Final[Callable[[Record], object]] = attrgetter(
    "producer_id", "key", "payload", "event_type", "schema_version", "aggregate_version", "metadata"
)


class Survey:
    """The transactions in the logs and in the journal, by their numbers."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self.numbers = TransactionNumbers()
        self.commits = {
            self.numbers.encode(name, epoch): commit
            for (name, epoch), commit in journal.commits.items()
            if 0 <= epoch < EPOCH_LIMIT
        }
        self._in_journal = np.array(sorted(self.commits), np.int64)
        self.runs: dict[PartitionKey, Runs] = {}
        #: Does every commit have consecutive offsets? Upstream's broker can interleave them.
        self.is_serial = True
        #: The logs of :meth:`add_log` whose runs include every record with a transaction field.
        self._fully_described: set[PartitionKey] = set()
        self.has_equal_record = False
        #: The transactions of each partition with a record or marker that the journal contradicts.
        self.differing: dict[PartitionKey, set[int]] = {}

    def add_intact_log(self, evidence: Evidence, partition: Partition, *, compare: bool) -> None:
        """Add a log without faults. Only to ``compare`` it with the journal must it be read."""
        log, index = partition.log, partition.transactions
        key = log.topic, log.partition
        if not compare and (runs := self.numbers.convert_settled(index)) is not None:
            self.runs[key] = runs
            return
        parts: list[Runs] = []
        for scan in log.segments:
            evidence.scan(scan.segment, lambda it: parts.append(self._read(key, it.columns())))
        self._add_runs(key, parts, {log.log_end})

    def add_log(self, log: Log) -> None:
        """Read the trusted records of any log."""
        parts, record_count = [], 0
        transactional = log.trusted_extents[log.trusted_extents["transactional"]]
        for extents, long_extent in blocks.group_extents(transactional):
            if long_extent and (columns := blocks.read_sorted_columns(log, long_extent)):
                parts.append(self._read(log.key, columns))
                has_field = (
                    blocks.is_in_transaction(columns) | columns.transaction_marker.is_nonempty
                )
                record_count += int(has_field.sum())
                continue
            # Of the records with one offset, a salvage saves the first.
            by_offset: dict[int, Record] = {}
            for _, record in log.read_records(extents):
                by_offset.setdefault(record.offset, record)
                record_count += blocks.has_transaction_field(record)
            self._compare_with_journal(log.key, by_offset.values())
            parts.append(self.numbers.convert_records(by_offset.values()))
        self._add_runs(log.key, parts, {log.end, *(it.start for it in LostRanges(log).ranges)})
        runs = self.runs[log.key]
        if runs["records"].sum() + np.count_nonzero(runs["marker"] == COMMIT) == record_count:
            self._fully_described.add(log.key)

    def list_entries(self, log: Log) -> Iterator[Entry]:
        """Like ``blocks.read_transaction_entries``, but without reading the log again if possible.

        This omits the transactions that have their marker, and that the journal has forgotten.
        """
        if log.key not in self._fully_described:
            yield from blocks.read_transaction_entries(log)
            return
        runs = self.runs[log.key]
        unsettled = runs["transaction"][runs["marker"] == NO_MARKER].tolist()
        unsettled += [
            self.numbers.encode(*it) for it in self._journal.states if it[1] < EPOCH_LIMIT
        ]
        for run in iter_runs(select_runs(runs, unsettled)):
            key = self.numbers.decode(run.transaction)
            yield from ((key, run.offset + index, b"") for index in range(run.records))
            if run.marker == COMMIT:
                yield key, run.stop - 1, b"commit"

    def _read(self, key: PartitionKey, columns: RecordColumns) -> Runs:
        tick()
        runs, rows = self.numbers.convert_columns(columns)
        has_copy = is_among(runs["transaction"], self._in_journal) & (runs["marker"] != COMMIT)
        if has_copy.any():
            self._compare_with_journal(key, columns.rows(rows[has_copy]).records())
        return merge_runs(runs)

    def _add_runs(self, key: PartitionKey, parts: Sequence[Runs], breaks: set[int]) -> None:
        """Store the runs of a log. ``breaks`` are the offsets at which its records stop."""
        self.runs[key] = runs = merge_runs(np.concatenate([NO_RUNS, *parts]))
        if any(run.stop not in breaks for run in iter_runs(runs[runs["marker"] == NO_MARKER])):
            self.is_serial = False

    def _compare_with_journal(self, key: PartitionKey, records: Iterable[Record]) -> None:
        for record in records:
            transaction = record.transactional_id, record.epoch
            commit = self._journal.commits.get(transaction)
            is_commit_marker = record.transaction_marker == b"commit"
            if commit is None or is_commit_marker or not 0 <= record.epoch < EPOCH_LIMIT:
                continue
            copy = commit.records.get(key, {}).get(record.sequence)
            if copy is not None and _CONTENT(copy) == _CONTENT(record):
                self.has_equal_record = True
            else:
                self.differing.setdefault(key, set()).add(self.numbers.encode(*transaction))

    def find_runs(self, transactions: Sequence[int]) -> Iterator[tuple[PartitionKey, Run]]:
        """Yield the runs of these transactions in all partitions."""
        for key in sorted(self.runs):
            yield from ((key, run) for run in iter_runs(select_runs(self.runs[key], transactions)))
