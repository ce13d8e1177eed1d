"""Read the runs of all partitions in one pass, and compare their records with the journal.

A directory can have millions of transactions, so a survey keeps them in arrays. Each is known by
its *number*, which holds its ID and its epoch (``runs.TransactionNumbers``).
"""

from collections.abc import Iterator, Sequence

import numpy as np

from cursus.console.progress import tick
from cursus.formats.record import Record
from cursus.formats.segment.columns import RecordColumns
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.interfaces import Evidence
from cursus.replay.plan import Partition
from inspect_db.salvage.commits.comparison import JournalComparison
from inspect_db.salvage.commits.lost_ranges import OPEN_END, LostRanges
from inspect_db.salvage.commits.runs import (
    ABORT,
    COMMIT,
    EPOCH_LIMIT,
    NO_MARKER,
    NO_RUNS,
    Run,
    Runs,
    TransactionNumbers,
    group_runs,
    is_among,
    iter_runs,
    merge_runs,
    select_runs,
)
from inspect_db.salvage.metadata.transactions import Entry, Journal
from inspect_db.salvage.reading import blocks
from inspect_db.salvage.reading.log import Log


class Survey:
    """The ``runs`` of each log that was added, and the journal's ``commits``, by their numbers."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self.numbers = TransactionNumbers()
        self.commits = {
            self.numbers.encode(name, epoch): commit
            for (name, epoch), commit in journal.commits.items()
            if 0 <= epoch < EPOCH_LIMIT
        }
        self.comparison = JournalComparison(journal)
        compared = (it for it in self.comparison.transactions if 0 <= it[1] < EPOCH_LIMIT)
        self._to_compare = np.array(sorted(self.numbers.encode(*it) for it in compared), np.int64)
        #: False if a log was added from the startup check's summary, which has no records.
        self.is_fully_compared = True
        self.runs: dict[PartitionKey, Runs] = {}
        #: Does every commit have consecutive offsets? Upstream's broker can interleave them.
        self.is_serial = True
        #: The logs of :meth:`add_log` whose runs include every record with a transaction field.
        self._fully_described: set[PartitionKey] = set()

    def add_intact_log(self, evidence: Evidence, partition: Partition, *, compare: bool) -> None:
        """Add a log without faults. Only to ``compare`` it with the journal must it be read."""
        log, index = partition.log, partition.transactions
        key = log.topic, log.partition
        if not compare and (runs := self.numbers.convert_settled(index)) is not None:
            self.runs[key], self.is_fully_compared = runs, False
            return
        parts: list[Runs] = []
        for scan in log.segments:
            evidence.scan(scan.segment, lambda it: parts.append(self._read(key, it.columns())))
        self.runs[key] = runs = _join_runs(parts)
        unmarked = iter_runs(runs[runs["marker"] == NO_MARKER])
        self.is_serial &= all(run.stop == log.log_end for run in unmarked)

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
            self.comparison.add_records(log.key, by_offset.values())
            parts.append(self.numbers.convert_records(by_offset.values()))
        self.runs[log.key] = runs = _join_runs(parts)
        self.is_serial &= not _may_be_interleaved(runs, LostRanges(log))
        # The runs lack abort markers' details and records with unusual fields, which count here.
        if runs["records"].sum() + np.count_nonzero(runs["marker"] == COMMIT) == record_count:
            self._fully_described.add(log.key)

    def _read(self, key: PartitionKey, columns: RecordColumns) -> Runs:
        tick()
        runs, rows = self.numbers.convert_columns(columns)
        has_copy = is_among(runs["transaction"], self._to_compare) & (runs["marker"] != COMMIT)
        if has_copy.any():
            self.comparison.add_records(key, columns.rows(rows[has_copy]).records())
        return merge_runs(runs)

    def list_unsettled_entries(self, log: Log) -> Iterator[Entry]:
        """Like ``blocks.read_transaction_entries``, but without reading the log again if possible.

        This omits the transactions that have their marker, and that the journal has forgotten.
        """
        if log.key not in self._fully_described:
            return iter(blocks.read_transaction_entries(log))
        runs = self.runs[log.key]
        unsettled = runs["transaction"][runs["marker"] == NO_MARKER].tolist()
        unsettled += [
            self.numbers.encode(*it) for it in self._journal.states if it[1] < EPOCH_LIMIT
        ]
        return self.list_entries(log.key, unsettled)

    def list_entries(self, key: PartitionKey, transactions: Sequence[int]) -> Iterator[Entry]:
        """Yield the records and markers that these transactions have in a log."""
        for run in iter_runs(select_runs(self.runs[key], transactions)):
            name = self.numbers.decode(run.transaction)
            yield from ((name, run.offset + index, b"") for index in range(run.records))
            if run.marker != NO_MARKER:
                yield name, run.stop - 1, b"abort" if run.marker == ABORT else b"commit"

    def find_runs(self, transactions: Sequence[int]) -> Iterator[tuple[PartitionKey, Run]]:
        """Yield the runs of these transactions in all partitions."""
        for key in sorted(self.runs):
            yield from ((key, run) for run in iter_runs(select_runs(self.runs[key], transactions)))


def _join_runs(parts: Sequence[Runs]) -> Runs:
    return merge_runs(np.concatenate([NO_RUNS, *parts]))


def _may_be_interleaved(runs: Runs, lost: LostRanges) -> bool:
    """Do other records follow a run, although its transaction may continue later in the log?

    If it cannot continue, the log has lost its end there, and a broker has reused the offsets.
    """
    lost_starts = {it.start for it in lost.ranges} | {it.first for it in lost.given_up}
    unmarked = iter_runs(runs[runs["marker"] == NO_MARKER])
    interrupted = [run for run in unmarked if run.stop not in lost_starts]
    own_runs = group_runs(runs, [run.transaction for run in interrupted])
    return any(
        run != own_runs[run.transaction][-1] or lost.select(run.stop, OPEN_END)
        for run in interrupted
    )
