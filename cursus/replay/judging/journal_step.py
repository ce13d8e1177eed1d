"""Step 4 of the startup check: check the journal, and compare it with the logs."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import cast

from cursus.catalogue.findings import Finding
from cursus.replay.batches import Batch
from cursus.replay.changes.commit import LogContents
from cursus.replay.changes.planner import Planner
from cursus.replay.changes.storage_state import (
    LogAppend,
    PartitionKey,
)
from cursus.replay.checks.consumer_state import ConsumerResult
from cursus.replay.checks.repeated_records import find_repeated_commits, report_repeats
from cursus.replay.checks.segments import CheckedLog
from cursus.replay.checks.transactions import JournalReplay
from cursus.replay.checks.vanished_commits import IndexedLog, report_vanished_commits
from cursus.replay.cross_checks import (
    CommittedTransactionCheck,
    confirm_lost_markers,
    report_journal_behind_logs,
    report_shortened_logs,
)
from cursus.replay.finding_limits import format_names
from cursus.replay.interfaces import Evidence, RecordBatch
from cursus.replay.judging.partition_data import PartitionData
from cursus.replay.judging.step_findings import StepFindings
from cursus.replay.rows.records import ScannedRecord
from cursus.replay.startup_config import StartupConfig
from cursus.replay.survey.survey import Survey
from cursus.replay.verdicts import (
    CONSUMERS_STEP,
    JOURNAL_STEP,
    may_stop_startup,
)


@dataclass(frozen=True, slots=True)
class JournalStep:
    """Needs the results of the earlier steps, in ``findings`` and ``partition_data``."""

    evidence: Evidence
    survey: Survey
    config: StartupConfig
    as_of: int
    for_writer: bool
    findings: StepFindings
    partition_data: Mapping[PartitionKey, PartitionData]

    def run(self, planner: Planner, journal: JournalReplay, groups: ConsumerResult) -> None:
        """Add the findings of this step, and plan the changes that the journal calls for."""
        self.findings.add(journal.findings, JOURNAL_STEP)
        manifest = self.survey.manifest
        groups_intact = not any(
            may_stop_startup(item) for item in self.findings.by_step[CONSUMERS_STEP]
        )
        groups_known = groups_intact and manifest.definitions is not None
        # Expiry is planned before the commits, but reported after them. This broker changes nothing
        # in a journal that has frames of a later release.
        expiry_findings: list[Finding] = []
        if not journal.later_versions:
            expiry_findings += planner.prepare_journal(
                journal, self.config.transactional_id_expiration_ms
            )
            topics = self.survey.topics.findings
            decided = (item for item in topics if item.code == "truncation_resumable")
            self.findings.add(
                planner.finish_truncations(decided, groups_known=groups_known), JOURNAL_STEP
            )
        written = {
            key: LogContents(collected.transactions, collected.producers.from_log)
            for key, collected in self.partition_data.items()
            if collected.openable
        }
        commits = planner.finish_commits(
            journal, manifest.partitions, written, groups_known=groups_known
        )
        self.findings.add(commits, JOURNAL_STEP)
        self.findings.add(expiry_findings, JOURNAL_STEP)
        live_partitions = [
            collected
            for collected in self.partition_data.values()
            if collected.surveyed.is_opened_by_broker
        ]
        # A difference proves a loss only if the whole journal was read, and nobody is writing.
        proves_losses = journal.complete and not (journal.broker_running or journal.later_versions)
        if proves_losses:
            self.findings.add(
                report_journal_behind_logs(
                    journal, (collected.transactions for collected in live_partitions)
                ),
                JOURNAL_STEP,
            )
            self._check_committed(journal, groups)
        if journal.complete and not journal.later_versions:
            self._check_vanished_commits(journal)
        for collected in live_partitions:
            marker_findings: Sequence[Finding] = list(collected.transactions.findings(journal))
            if self.for_writer and journal.later_versions and not journal.later_complete:
                marker_findings = ()  # the unreadable part of the journal may contain the decisions
            elif marker_findings and proves_losses:
                marker_findings = confirm_lost_markers(
                    marker_findings, journal, self.as_of, self.config.transactional_id_expiration_ms
                )
            self.findings.add(marker_findings, JOURNAL_STEP)
            repeats = find_repeated_commits(self.evidence, collected.log, collected.transactions)
            collected.transactions.repeated_offsets = [it.offset for it in repeats]
            self.findings.add(report_repeats(collected.log, repeats), JOURNAL_STEP)
        # A later release writes the first frame of its journal before any transaction.
        has_transactions = journal.transactions if self.for_writer else journal.size
        has_markers = any(it.markers.total() > it.loss_records for it in live_partitions)
        if has_transactions or has_markers:
            logs = (collected.log for collected in live_partitions)
            self.findings.add(report_shortened_logs(logs), JOURNAL_STEP)
        self._add_events_of_planned_commits(planner)
        self._explain_producers_ahead(planner)

    def _check_committed(self, journal: JournalReplay, groups: ConsumerResult) -> None:
        """Compare committed transactions with the logs.

        If a partition already has a finding about a gap, missing records are added to that finding.
        """
        # The logs from which neither retention nor compaction has removed records.
        complete_logs = {
            key: collected.transactions
            for key, collected in self.partition_data.items()
            if collected.openable
            and collected.log.has_full_history
            and not collected.surveyed.internal
        }
        gaps = {
            key: collected.log.gap
            for key, collected in self.partition_data.items()
            if collected.log.gap is not None
        }
        comparison = CommittedTransactionCheck(complete_logs, groups)
        self.findings.add(comparison.report_missing_data(journal, gaps), JOURNAL_STEP)
        for key, names in comparison.transactions_in_gaps.items():
            self.findings.extend_message(
                gaps[key], f"records of committed transactions: {format_names(names)}"
            )

    def _check_vanished_commits(self, journal: JournalReplay) -> None:
        """Compare the journal's other commits with the logs that show no loss so far."""
        reported = {
            key
            for item in self.findings.by_step[JOURNAL_STEP]
            if item.code == "committed_transaction_missing_in_log"
            for key in journal.transactions[str(item.detail["transactional_id"])].partitions()
        }
        logs = {}
        for key, it in self.partition_data.items():
            if it.surveyed.is_opened_by_broker and not it.surveyed.internal:
                shows_loss = key in reported or it.log.gap or it.hwm.continues_at
                logs[key] = IndexedLog(it.log, it.transactions, it.openable and not shows_loss)
        definitions = self.survey.manifest.definitions or ()
        truncated = {it.name for it in definitions if it.lifecycle_epoch > 1}
        self.findings.add(report_vanished_commits(journal, logs, truncated), JOURNAL_STEP)

    def _add_events_of_planned_commits(self, planner: Planner) -> None:
        """Count the events that the planned commits will append as part of their logs.

        Step 5 then compares the event-sourcing files with each log as it will be after startup.
        """
        for append in (each for writes in planner.commits for each in writes.appends):
            first = append.records[0]
            key = (first.topic.decode("utf-8", "surrogateescape"), first.partition)
            collected = self.partition_data[key]
            if collected.surveyed.is_event_sourced:
                collected.aggregates.visit(_as_batch(append, collected.log).to_rows())

    def _explain_producers_ahead(self, planner: Planner) -> None:
        """Find producer checkpoints that are ahead of the log only because of unfinished commits.

        The broker writes the missing records when it finishes these commits, so nothing is lost.
        """
        written = {
            (record.topic, record.partition, record.producer_id, record.epoch, record.sequence)
            for writes in planner.commits
            for append in writes.appends
            for record in append.records
        }
        if not written:
            return
        for (topic, partition), collected in self.partition_data.items():
            state = collected.producers
            for item in state.findings:
                if item.code != "producer_checkpoint_ahead_of_log":
                    continue
                missing = (
                    (_encode(topic), partition, _encode(name), epoch, sequence)
                    for name in cast("tuple[str, ...]", item.detail["producers"])
                    for epoch, sequence in state.list_missing_sequences(name)
                )
                if all(record in written for record in missing):
                    explained = replace(
                        item,
                        message=f"{item.message}. It writes them when it finishes the commit",
                        action="No action is needed: a broker writes these records to the log when "
                        "it finishes the commit at startup.",
                        detail={**item.detail, "explained": True},
                    )
                    findings = tuple(explained if each is item else each for each in state.findings)
                    collected.producers = replace(state, findings=findings)


def _encode(name: str) -> bytes:
    return name.encode("utf-8", "surrogateescape")


def _as_batch(append: LogAppend, log: CheckedLog) -> RecordBatch:
    """Create a batch for the active segment.

    It contains the records that the broker appends at startup.
    """
    items, position = [], 0
    for record in append.records:
        length = 4 + int.from_bytes(append.data[position : position + 4], "big")
        items.append(ScannedRecord(append.position + position, length, record))
        position += length
    return Batch(log.segments[-1].segment, items, reachable=True)
