"""Run the five steps of the startup check once, and derive the verdict.

The run feeds the scans to the checks in ``checks``, and their results to a ``Planner``, which
collects the file changes (``openings``) that the broker must make.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial

from cursus import layout
from cursus.catalogue.findings import Finding, Lost, finding
from cursus.console.terminal import format_quantity
from cursus.formats.consumer_offsets.keys import INTERNAL_PARTITIONS
from cursus.replay import copied_folders, later_start, older_generations, release
from cursus.replay.changes.planner import Planner
from cursus.replay.changes.storage_state import (
    JournalState,
    LogState,
    PartitionKey,
    StorageState,
)
from cursus.replay.checks import later_aggregates, lost_end
from cursus.replay.checks.aggregates import AggregateFiles
from cursus.replay.checks.changed_commits import refuse_deciding_records
from cursus.replay.checks.consumer_state import ConsumerResult, describe_storage_failure
from cursus.replay.checks.later_groups import LaterReplay
from cursus.replay.checks.segments import CheckedLog
from cursus.replay.checks.transactions import JournalReplay, replay_journal
from cursus.replay.checks.writer_groups import WriterReplay
from cursus.replay.cross_checks import (
    report_future_times,
    report_lost_commits,
)
from cursus.replay.finding_limits import format_names
from cursus.replay.interfaces import Evidence
from cursus.replay.judging.journal_step import JournalStep
from cursus.replay.judging.partition_data import PartitionCollector, PartitionData
from cursus.replay.judging.step_findings import StepFindings
from cursus.replay.later_start import WriterRules
from cursus.replay.openings import Opening
from cursus.replay.plan import Partition, Plan
from cursus.replay.scan import ScannedSegment
from cursus.replay.startup_config import StartupConfig
from cursus.replay.survey.manifest import ManifestReplay
from cursus.replay.survey.survey import Survey
from cursus.replay.verdicts import (
    CHECKPOINTS_STEP,
    CONSUMERS_STEP,
    JOURNAL_STEP,
    MANIFEST_STEP,
    TOPICS_STEP,
    compute_step_outcomes,
    may_stop_startup,
    verdict_of,
)


class StartupCheck:
    """One run of the startup check. ``findings`` collects the findings of each step.

    With ``cuts_unsynced``, the run assumes that each possible ``unsynced_tail`` is a torn tail.
    With ``writer``, it answers for the later release that wrote the directory.
    """

    def __init__(
        self,
        evidence: Evidence,
        survey: Survey,
        scans: Iterator[ScannedSegment],
        *,
        config: StartupConfig,
        as_of: int,
        summarize_finished: bool,
        cuts_unsynced: bool,
        writer: WriterRules | None = None,
    ) -> None:
        self.evidence = evidence
        self.survey = survey
        self.config = config.choose(for_writer=bool(writer))
        self.as_of = as_of
        self.summarize_finished = summarize_finished
        self.cuts_unsynced = cuts_unsynced
        self.writer = writer
        self.findings = StepFindings(writer)
        self.logs = PartitionCollector(
            evidence, survey, scans, self.findings, cuts_unsynced, writer
        )
        self.partition_data = self.logs.partition_data

    def run(self) -> Plan:
        """Run the five steps in order, and return the plan."""
        manifest, topics = self.survey.manifest, self.survey.topics
        self.findings.add_from_listing(self.evidence, manifest)
        self.findings.add(manifest.findings, MANIFEST_STEP)
        if self.writer:
            self.findings.add(later_start.check_manifest(manifest, self.config), MANIFEST_STEP)
        if text := self.config.exceeded_limit(manifest.partitions or {}):
            self.findings.add(
                [finding("topic_capacity_exceeded", layout.MANIFEST, message=text)], MANIFEST_STEP
            )
        self.findings.add(topics.findings, TOPICS_STEP)
        # Rebuilds the consumer groups, also from the records of later upstream releases.
        replay_class = WriterReplay if self.writer else LaterReplay
        consumers = replay_class(self._count_internal_partitions())
        for surveyed in self.survey.partitions:
            self.logs.collect(surveyed, consumers)
        groups = self._finish_consumers(manifest, consumers)
        self._add_truncation_losses()
        journal = replay_journal(
            self.evidence,
            summarize_finished=self.summarize_finished,
            cuts_zeros=self.cuts_unsynced,
            for_writer=bool(self.writer),
        )
        self.logs.finish_transaction_indexes(journal)
        planner = self._create_planner(groups, journal)
        if not self.writer:
            self._plan_gaps(planner, groups, journal)
        self._plan_internal_topic(planner)
        JournalStep(
            self.evidence,
            self.survey,
            self.config,
            self.as_of,
            bool(self.writer),
            self.findings,
            self.partition_data,
        ).run(planner, journal, groups)
        partitions = {
            key: self._check_checkpoints(collected, journal)
            for key, collected in self.partition_data.items()
        }
        self._explain_gaps()
        self._check_journal_has_topics(journal)
        self._check_default_limits()
        return self._build_plan(groups, journal, partitions, planner)

    # -- steps 2 and 3: the logs -----------------------------------------------------

    def _add_truncation_losses(self) -> None:
        """Add the amount of affected data to the findings about unfinished truncations."""
        by_topic: dict[str, list[CheckedLog]] = {}
        for (topic, _), collected in self.partition_data.items():
            by_topic.setdefault(topic, []).append(collected.log)
        self.findings.by_step[TOPICS_STEP] = [
            _with_losses(item, by_topic.get(item.path, []))
            if item.code in {"lifecycle_reset_pending", "truncation_resumable"}
            else item
            for item in self.findings.by_step[TOPICS_STEP]
        ]

    def _count_internal_partitions(self) -> int:
        internal = self.survey.topics.topics.get(layout.INTERNAL_TOPIC)
        if internal is None:
            return INTERNAL_PARTITIONS
        declared = internal.definition.partitions if internal.definition else 0
        return max(INTERNAL_PARTITIONS, declared, max(internal.partitions, default=-1) + 1)

    def _finish_consumers(self, manifest: ManifestReplay, replay: LaterReplay) -> ConsumerResult:
        """Step 3: finish the replay of ``__consumer_offsets``, and add its findings."""
        failure = next(
            (item for item in self.findings.by_step[CONSUMERS_STEP] if may_stop_startup(item)), None
        )
        bounds = {
            key: (collected.log.log_start, collected.log.next_offset)
            for key, collected in self.partition_data.items()
            if collected.openable
        }
        # If a later format stops this broker, replay the groups by the later release's rules.
        blocking = filter(may_stop_startup, self.findings)
        replay.uses_later_rules |= any(map(release.later_format, blocking))
        replay.add_migrated_records(older_generations.read_migrated_groups(self.evidence, manifest))
        result = replay.finish(
            declared=manifest.partitions,
            bounds=bounds,
            storage_failure=f"{failure.path}: {failure.message}" if failure else None,
        )
        step = self.findings.by_step[CONSUMERS_STEP]
        step[:] = refuse_deciding_records(step, result)
        if not result.failure and (changed := next(filter(may_stop_startup, step), None)):
            text = f"{changed.path}: {changed.message}"
            status, cause = describe_storage_failure("internal_topic_invalid", text)
            result = replace(result, status=status, failure=cause)
        self.findings.add(result.findings, CONSUMERS_STEP)
        return result

    # -- what the broker does at startup ---------------------------------------------------

    def _create_planner(self, consumers: ConsumerResult, journal: JournalReplay) -> Planner:
        """Create the planner, with the state before any changes."""
        storage = StorageState.of(
            self.survey.manifest.definitions or (),
            (
                LogState.of(
                    collected.log,
                    collected.hwm.stored,
                    collected.producers.effective,
                    collected.producers.checkpoint,
                    self.survey.topics.topics[collected.log.topic].lifecycle_epoch,
                )
                for collected in self.partition_data.values()
                if collected.openable
            ),
            consumers,
            JournalState.of(journal),
        )
        return Planner(self.evidence, storage, self.config.index_bytes, self.as_of)

    def _plan_gaps(
        self, planner: Planner, consumers: ConsumerResult, journal: JournalReplay
    ) -> None:
        """Plan a gap for each log that has lost its end, before any commit appends to the log."""
        for collected in self.partition_data.values():
            log, producers = collected.log, collected.producers
            committed = lost_end.list_committed_offsets(log, consumers, journal)
            end = lost_end.find_end_before_loss(
                self.evidence, collected.surveyed, log, collected.hwm, producers, committed
            )
            if end is not None:
                base = planner.skip_lost_offsets(log, end, producers, collected.surveyed.listing)
                collected.hwm = replace(collected.hwm, continues_at=base)

    def _plan_internal_topic(self, planner: Planner) -> None:
        """Plan the creation or growth of ``__consumer_offsets``, if the manifest allows it."""
        manifest, topics = self.survey.manifest, self.survey.topics
        if manifest.definitions is not None and layout.INTERNAL_TOPIC not in topics.undeclared:
            self.findings.add(planner.create_or_grow_internal_topic(), CONSUMERS_STEP)

    def _check_checkpoints(self, collected: PartitionData, journal: JournalReplay) -> Partition:
        """Step 5: check the checkpoints and aggregate files of one partition."""
        log, hwm, producers = collected.log, collected.hwm, collected.producers
        self.findings.add(hwm.findings, CHECKPOINTS_STEP)
        self.findings.add(producers.findings, CHECKPOINTS_STEP)
        if log.gap is not None and producers.in_gap:
            self.findings.extend_message(
                log.gap, f"the last records of producers: {format_names(producers.in_gap)}"
            )
        if not collected.surveyed.is_opened_by_broker:
            aggregates = AggregateFiles.for_unopened_log(log)
        elif self.writer:
            uncommitted = later_aggregates.find_uncommitted(log, collected.transactions, journal)
            aggregates = later_aggregates.check_later_aggregates(
                self.evidence, log, collected.aggregates, uncommitted, openable=collected.openable
            )
        else:
            aggregates = collected.aggregates.finish(
                self.evidence, log, openable=collected.openable
            )
        self.findings.add(aggregates.findings, CHECKPOINTS_STEP)
        return Partition(
            log=log,
            is_opened_by_broker=collected.surveyed.is_opened_by_broker,
            transactions=collected.transactions,
            producers=producers,
            aggregates=aggregates,
            hwm=hwm,
            markers=collected.markers,
            loss_records=collected.loss_records,
        )

    # -- the verdict ---------------------------------------------------------------------

    def _explain_gaps(self) -> None:
        """Say in the findings about a lost end where the broker continues the log."""
        gaps = [
            (collected.log, collected.hwm.continues_at)
            for collected in self.partition_data.values()
            if collected.hwm.continues_at
        ]
        if gaps:
            self.findings.adapt(lost_end.GapAdvice(gaps).adapt)

    def _check_journal_has_topics(self, journal: JournalReplay) -> None:
        """Refuse a journal that is all that is left, unless another problem already does."""
        if self.survey.manifest.present or not journal.transactions:
            return
        if not any(map(may_stop_startup, self.findings)):
            count = format_quantity(len(journal.transactions), "transactional ID")
            text = f"the journal has {count}, but there is no topic manifest and no log"
            self.findings.add(
                [finding("journal_without_manifest", layout.JOURNAL, message=text)], JOURNAL_STEP
            )

    def _check_default_limits(self) -> None:
        """Warn of the default limits. They matter only if nothing else prevents startup."""
        if any(item.effect == "refuses" for item in self.findings):
            return
        if text := self.config.exceeded_default(self.survey.manifest.partitions or {}):
            text += " by default; a broker starts only if its configuration raises this limit"
            self.findings.add(
                [finding("default_capacity_exceeded", layout.MANIFEST, message=text)], MANIFEST_STEP
            )

    def _merge_copied_directories(self) -> None:
        """Report each undeclared copy of a topic directory once.

        In a declared topic, each foreign record stops the broker, and so keeps its finding.
        """
        declared = self.survey.manifest.by_name
        logs = (
            collected.log
            for collected in self.partition_data.values()
            if collected.log.topic not in declared
        )
        scans = (scan for log in logs for scan in (*log.segments, *log.deleted))
        self.findings.by_step[TOPICS_STEP] = copied_folders.merge_findings(
            self.findings.by_step[TOPICS_STEP], scans
        )

    def _detect_other_release(self, consumers: ConsumerResult) -> bool:
        """Return whether another release wrote the directory, and record that in the findings."""
        findings = [*self.findings, *self.findings.without_step]
        manifest = self.survey.manifest
        logs = {key: collected.log for key, collected in self.partition_data.items()}
        if self.writer:
            others = self.writer.translate(self.findings.without_step)
            self.findings.without_step = [*others, self.writer.report_formats()]
        elif any(map(release.later_format, findings)):
            self.findings.adapt(release.with_later_advice)
        elif older := older_generations.detect_generations(
            self.evidence,
            manifest,
            logs.values(),
            findings,
            versioned_groups=any(row.decoded for row in consumers.non_snapshot_rows),
        ):
            self.findings.add(
                older_generations.report_lost_logs(
                    older, manifest, logs, consumers.unversioned_offsets
                ),
                TOPICS_STEP,
            )
            self.findings.adapt(partial(release.with_older_advice, older))
        else:
            return False
        return True

    def _build_plan(
        self,
        consumers: ConsumerResult,
        journal: JournalReplay,
        partitions: Mapping[PartitionKey, Partition],
        planner: Planner,
    ) -> Plan:
        """Adapt the advice to the whole directory, derive the verdict, and build the plan."""
        if self.survey.topics.undeclared:
            # Files of undeclared topics need other advice.
            self.findings.adapt(self.survey.topics.adapt_advice_if_undeclared)
        self._merge_copied_directories()
        # Other releases keep their offsets in other ways, and a running broker may have committed
        # more since its groups were read.
        if not self._detect_other_release(consumers) and not journal.broker_running:
            already_reported = any(
                item.code == "committed_offset_behind_journal"
                for item in self.findings.by_step[JOURNAL_STEP]
            )
            if not already_reported:
                self.findings.add(report_lost_commits(journal, consumers), JOURNAL_STEP)
        steps = compute_step_outcomes(self.findings.by_step)
        verdict = verdict_of(steps)
        openings: list[Opening] = []
        is_started_here = verdict != "refuses" and not self.writer
        if is_started_here:
            openings = _plan_all_changes(planner, self.partition_data, partitions)
        findings = [item for step in steps for item in step.findings]
        self.findings.without_step.extend(report_future_times(self.evidence, journal, self.as_of))
        return Plan(
            log_dir=self.evidence.log_dir,
            in_use=self.evidence.in_use,
            as_of=self.as_of,
            verdict=verdict,
            steps=steps,
            openings=tuple(openings),
            commits=tuple(planner.commits) if openings else (),
            after=planner.storage if is_started_here else None,
            findings=(*findings, *self.findings.without_step),
            manifest=self.survey.manifest,
            topics=self.survey.topics,
            partitions=dict(sorted(partitions.items())),
            consumers=consumers,
            journal=journal,
        )


def _with_losses(item: Finding, logs: Sequence[CheckedLog]) -> Finding:
    """Extend a finding with the amount of data that a truncation would remove.

    The finding gets the number of records and bytes. For a single partition, it also gets the
    offsets.
    """
    records = sum(log.record_count for log in logs)
    size = sum(scan.segment.size for log in logs for scan in log.segments)
    first = last = None
    if len(logs) == 1 and logs[0].first_offset is not None:
        first, last = logs[0].first_offset, logs[0].log_end - 1
    lost = Lost(bytes=size, records=records, first_offset=first, last_offset=last)
    return replace(item, lost=lost)


def _plan_all_changes(
    planner: Planner,
    partition_data: Mapping[PartitionKey, PartitionData],
    partitions: Mapping[PartitionKey, Partition],
) -> list[Opening]:
    """Return all planned changes, in order."""
    # The repairs of the logs must come before the changes that are already planned.
    planned, planner.openings = planner.openings, []
    for collected in partition_data.values():
        planner.repair_log(collected.log)
    planner.openings += planned
    for key in sorted(planner.storage.logs):
        partition = partitions.get(key)
        if key in partition_data and partition_data[key].openable:
            planner.remove_stale_markers(key, partition_data[key].surveyed.listing.markers)
        planner.create_missing_index(key)
        planner.update_hwm(key, partition.hwm if partition is not None else None)
        if partition is not None:
            planner.repair_producer_checkpoint(key, partition.producers)
            planner.repair_aggregate_files(key, partition.aggregates)
    return planner.openings
