"""Feed the scanned segments of each partition to the checks of steps 2 and 3."""

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace

from cursus.formats.segment.loss_record import Loss
from cursus.replay import later_start, unsynced_tail
from cursus.replay.changes.storage_state import (
    PartitionKey,
)
from cursus.replay.checks import later_aggregates
from cursus.replay.checks.aggregates import AggregateIndex
from cursus.replay.checks.checkpoints import HwmCheckpoint, check_hwm, explain_torn_tail
from cursus.replay.checks.later_groups import LaterReplay
from cursus.replay.checks.log_start import check_log_start
from cursus.replay.checks.lost_offsets import LossCollector
from cursus.replay.checks.producers import ProducerIndex, ProducerState
from cursus.replay.checks.segments import CheckedLog, check_partition
from cursus.replay.checks.transaction_index_builder import (
    TransactionIndexBuilder,
    list_journal_epochs,
)
from cursus.replay.checks.transaction_records import TransactionIndex, drop_changed_markers
from cursus.replay.checks.transactions import JournalReplay
from cursus.replay.interfaces import Evidence
from cursus.replay.judging.step_findings import StepFindings
from cursus.replay.later_start import WriterRules
from cursus.replay.scan import ScannedSegment, SegmentReport
from cursus.replay.survey.partition_files import SurveyedPartition
from cursus.replay.survey.survey import Survey
from cursus.replay.survey.topics import downgrade
from cursus.replay.verdicts import (
    may_stop_startup,
    startup_step_of_log,
)


@dataclass(slots=True)
class PartitionData:
    """The data that is collected from the segments of one partition.

    ``openable`` means that the broker tries to open the partition, and that its log has no problem
    that stops the broker. Only then is the end of the log known, so that other files can be
    compared with it. ``aggregates`` collects the events of an event-sourcing topic. ``markers``
    counts the transaction markers in each segment, including the ``loss_records``.
    """

    surveyed: SurveyedPartition
    log: CheckedLog
    transactions: TransactionIndex
    producers: ProducerState
    hwm: HwmCheckpoint
    aggregates: AggregateIndex
    openable: bool
    markers: Counter[str]
    loss_records: int


@dataclass(slots=True)
class PartitionCollector:
    """Reads ``scans`` in the order of the survey. ``StartupCheck`` explains the other arguments."""

    evidence: Evidence
    survey: Survey
    scans: Iterator[ScannedSegment]
    findings: StepFindings
    cuts_unsynced: bool
    writer: WriterRules | None
    partition_data: dict[PartitionKey, PartitionData] = field(default_factory=dict)
    index_builders: dict[PartitionKey, TransactionIndexBuilder] = field(default_factory=dict)

    def collect(self, surveyed: SurveyedPartition, consumers: LaterReplay) -> None:
        """Feed the scans of one partition to its collectors, and fill ``partition_data``."""
        topic, partition = surveyed.topic, surveyed.partition
        start = surveyed.segments[0].ref.base if surveyed.segments else 0
        transactions = TransactionIndex(topic, partition)
        builder = self.index_builders[topic, partition] = TransactionIndexBuilder(transactions)
        producers = ProducerIndex(topic, partition)
        index_type = later_aggregates.LaterAggregateIndex if self.writer else AggregateIndex
        aggregates = index_type(
            topic, partition, event_sourcing=surveyed.is_event_sourced, log_start=start
        )
        visits = [builder.visit, producers.visit, aggregates.visit]
        if surveyed.internal:
            visits.append(consumers.visit)
        reports: list[SegmentReport] = []
        markers: Counter[str] = Counter()
        losses = LossCollector()
        for _ in surveyed.segments:
            scanned = next(self.scans)
            reports.append(scanned.report)
            batches = scanned.rows
            if changed := scanned.report.changed:
                batches = [drop_changed_markers(batch, changed) for batch in batches]
                batches = aggregates.visit_changed(self.evidence, scanned.report, batches)
            for batch in batches:
                markers[batch.segment.path] += batch.markers
                losses.visit(batch)
                if surveyed.is_opened_by_broker:
                    for visit in visits:
                        visit(batch)
        aggregates.join_parts()
        if self.cuts_unsynced and surveyed.is_opened_by_broker:
            reports = [
                unsynced_tail.assume_torn(self.evidence, files, report)
                for files, report in zip(surveyed.segments, reports, strict=True)
            ]
        transactions.lost_offsets = losses.finish()
        log = self._check_log(surveyed, reports, transactions.lost_offsets)
        openable = (
            surveyed.is_opened_by_broker
            and bool(log.segments)
            and not any(map(may_stop_startup, log.findings))
            and not any(map(later_start.erases_records, log.findings))
        )
        if surveyed.is_opened_by_broker:
            hwm = check_hwm(self.evidence, log, openable=openable, reads_json=bool(self.writer))
            if self.writer:
                hwm = self.writer.excuse_torn_membership(log, hwm)
            state = producers.finish(self.evidence, log, openable=openable, hwm=hwm.stored)
        else:
            state, hwm = ProducerState.for_unopened_log(log), HwmCheckpoint.for_unopened_log(log)
        findings, hwm = explain_torn_tail(log, hwm)
        self.findings.add(findings, startup_step_of_log(surveyed.internal))
        # ``+markers`` drops the segments without transaction markers.
        self.partition_data[topic, partition] = PartitionData(
            surveyed=surveyed,
            log=log,
            transactions=transactions,
            producers=state,
            hwm=hwm,
            aggregates=aggregates,
            openable=openable,
            markers=+markers,
            loss_records=losses.record_count,
        )

    def _check_log(
        self, surveyed: SurveyedPartition, reports: Sequence[SegmentReport], lost: tuple[Loss, ...]
    ) -> CheckedLog:
        """Check the segments of a partition against each other and against their topic."""
        topic = self.survey.topics.topics[surveyed.topic]
        log = check_partition(surveyed, reports, lost)
        later = self.survey.manifest.later
        log = check_log_start(self.evidence, log, topic, later, for_writer=bool(self.writer))
        if self.writer:
            log = self.writer.translate_log(log)
        if surveyed.is_opened_by_broker:
            return log
        # The broker does not open this partition, so its problems have less effect on startup.
        return replace(log, findings=tuple(downgrade(item, topic.state) for item in log.findings))

    def finish_transaction_indexes(self, journal: JournalReplay) -> None:
        """Complete the transaction indexes, now that the journal says which epochs matter."""
        journal_epochs = list_journal_epochs(journal)
        has_damage = any(item.log.damaged for item in self.partition_data.values())
        for key, collected in self.partition_data.items():
            builder = self.index_builders.pop(key)
            if has_damage and not collected.log.damaged:
                builder.keep_settled()
            builder.finish(journal_epochs, collected.log.next_offset)
