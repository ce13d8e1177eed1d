"""Check the aggregates of a partition by the rules of the later release that wrote it.

These rules differ from those of ``aggregates`` in three ways. A transaction can write events, and
they count only once it commits. Retention can remove events, so if the log begins above offset 0,
each key begins at the version of its snapshot. And the index is not in the order of the log: it
gets an event at its commit, and leaves out what a snapshot covered when the broker started.

Source: docs/spec/later-generations.md, section 9.
"""

from collections.abc import Collection
from dataclasses import replace
from typing import override

import numpy as np

from cursus.catalogue.findings import Finding
from cursus.formats.metadata.index_columns import IndexColumns
from cursus.layout import FileKind
from cursus.replay.checks.aggregate_reader import open_or_report
from cursus.replay.checks.aggregate_snapshots import SnapshotRow
from cursus.replay.checks.aggregate_starts import (
    find_start_versions,
    may_have_reclaimed_events,
    report_uncovered_start,
)
from cursus.replay.checks.aggregates import AggregateFiles, AggregateIndex, read_index
from cursus.replay.checks.segments import CheckedLog
from cursus.replay.checks.transaction_records import TransactionIndex, TransactionKey
from cursus.replay.checks.transactions import COMMITTING_STATES, JournalReplay
from cursus.replay.interfaces import Evidence, RecordBatch, RowBatch
from cursus.replay.rows.records import AggregateEvents, aggregate_events


def check_later_aggregates(
    evidence: Evidence,
    log: CheckedLog,
    all_events: AggregateIndex,
    uncommitted: Collection[TransactionKey],
    *,
    openable: bool,
) -> AggregateFiles:
    """Return the aggregates, and their problems. ``all_events`` has visited the whole log."""
    events = all_events
    if uncommitted and events.event_sourcing:
        # The first scan could not know how the transactions end, and has kept no IDs of them.
        events = LaterAggregateIndex(
            log.topic, log.partition, event_sourcing=True, log_start=log.log_start
        )

        def visit(batch: RecordBatch) -> None:
            if batch.reachable:
                committed = select_committed_events(batch, uncommitted)
                events.visit(RowBatch(batch.segment, True, len(batch), None, aggregates=committed))

        for scan in log.segments:
            evidence.scan(scan.segment, visit)
    result = events.finish(evidence, log, openable=openable)
    versions = {key: result.versions.get(key, 0) for key in all_events.versions}
    for key, version in find_start_versions(log, result.snapshots).items():
        versions[key] = max(version, versions.get(key, 0))
    return replace(result, versions=dict(sorted(versions.items())))


def find_uncommitted(
    log: CheckedLog, index: TransactionIndex, journal: JournalReplay
) -> set[TransactionKey]:
    """Return the aborted and the undecided transactions of a log."""

    def is_committed(key: TransactionKey) -> bool:
        if key in index.markers:
            return index.is_committed(key)
        name, epoch = key
        state = journal.state_of(name.decode("utf-8", "surrogateescape"), epoch)
        if state is None:
            return log.damaged  # its marker is probably behind the damage
        return state == "committed" or state in COMMITTING_STATES  # a start finishes such a commit

    return {key for key in index.data_records if not is_committed(key)}


def select_committed_events(
    batch: RecordBatch, uncommitted: Collection[TransactionKey]
) -> AggregateEvents:
    """Return the events of a batch, without those of the ``uncommitted`` transactions."""
    columns = batch.columns()
    is_hidden = columns.has_transaction_key(np.arange(len(columns)), uncommitted)
    return aggregate_events(columns.rows(~is_hidden) if is_hidden.any() else columns)


class LaterAggregateIndex(AggregateIndex):
    """Compares the events of a later release with its snapshots and its index."""

    _protects_snapshots = False  # upstream starts on any such file, as ``later_start`` reports

    @override
    def _check_index_files(
        self,
        evidence: Evidence,
        log: CheckedLog,
        columns: IndexColumns,
        snapshots: list[SnapshotRow],
        findings: list[Finding],
        *,
        openable: bool,
    ) -> None:
        if not (openable and self.event_sourcing):
            return
        removed: dict[int, int] = {}  # the highest version before the log, by the hash of its key
        with open_or_report(evidence, self._path(FileKind.AGGREGATE_INDEX), findings) as file:
            entries = read_index(file, 0, file.size) if file else ()
            for position, key_hash, version, offset in entries:
                if offset < log.log_start:
                    removed[key_hash] = max(version, removed.get(key_hash, 0))
                elif file and version and offset >= log.next_offset and not evidence.in_use:
                    findings.append(self._report_entry(file, position, version, offset, "no event"))
                    break
        if may_have_reclaimed_events(log):
            starts = find_start_versions(log, snapshots)
            findings += report_uncovered_start(log, columns, starts, removed)

    @override
    def _needs_events(self, row: SnapshotRow) -> bool:
        # If all its events are before the log, the check of the log's start tells whether by right.
        return row.key in self.versions or not self._log_starts_above_zero
