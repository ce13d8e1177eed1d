"""Check in five steps whether a broker would start on a log directory.

:func:`plan` does not change any file. The inspector prints the result. The broker locks the
directory, calls the same function, and makes the planned changes if the verdict is not
``refuses``::

    1 topic_manifest       the manifest
    2 topic_storage        the directories of all declared topics; every segment of
                           every application topic
    3 consumer_metadata    every segment and record of __consumer_offsets
    4 transaction_journal  the journal; transactional records and markers in the logs
    5 checkpoints          high watermarks, producer state, aggregate files

After a problem that prevents startup, the later steps are also checked, so that an operator sees
all damage at once. These steps are marked ``not_reached``, because a broker would stop before them.
There are three phases, so that ``inspect-db build`` can scan segments in several processes or reuse
earlier scans::

    survey   read the manifest, and list the topics and segments in the order in which a broker
             reads them
    scan     read each segment once, and return a report and the rows for the replay
    judge    check everything else, with the results of the scans

Findings are in the order in which a broker would find them. So the first finding with the effect
``refuses`` is the cause that a broker reports.

Source: docs/spec/runbook.md; docs/spec/README.md, decisions 22 to 24 and 27 to 29;
docs/spec/broker.md, section 2.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain
from typing import cast

from cursus import layout
from cursus.findings import STEP_NAMES, Finding, Lost, Step, finding
from cursus.formats.consumer_offsets.keys import INTERNAL_PARTITIONS
from cursus.replay import copied_folders, older_generations, release
from cursus.replay.batches import Batch
from cursus.replay.changes.commit import Written
from cursus.replay.changes.planner import Planner
from cursus.replay.changes.storage_state import (
    JournalState,
    LogAppend,
    LogState,
    PartitionKey,
    StorageState,
)
from cursus.replay.checks.aggregates import AggregateFiles, AggregateIndex
from cursus.replay.checks.checkpoints import HwmCheckpoint, explain_torn_tail, judge_hwm
from cursus.replay.checks.consumer_state import ConsumerResult
from cursus.replay.checks.later_groups import LaterReplay
from cursus.replay.checks.producers import ProducerIndex, ProducerState
from cursus.replay.checks.segments import CheckedLog, judge_partition
from cursus.replay.checks.transaction_index_builder import Settling, named_epochs
from cursus.replay.checks.transaction_records import TransactionIndex
from cursus.replay.checks.transactions import JournalReplay, replay_journal
from cursus.replay.cross_checks import (
    CommittedInLogs,
    head_missing,
    journal_behind_logs,
    lost_commits,
    times_in_future,
)
from cursus.replay.finding_limits import listed, not_a_file
from cursus.replay.interfaces import Evidence, RecordBatch
from cursus.replay.openings import Opening
from cursus.replay.plan import Partition, Plan
from cursus.replay.rows.records import ScannedRecord
from cursus.replay.scan import Scanned, SegmentReport, scan
from cursus.replay.startup_config import StartupConfig
from cursus.replay.survey.manifest import ManifestReplay
from cursus.replay.survey.partition_files import SurveyedPartition
from cursus.replay.survey.survey import Survey, survey
from cursus.replay.survey.topics import downgrade
from cursus.replay.verdicts import outcomes, stops, verdict_of


def plan(evidence: Evidence, config: StartupConfig | None = None, as_of: int = 0) -> Plan:
    """Check all five steps. Damage in the directory never raises an exception."""
    found = survey(evidence)
    return judge(evidence, found, scan(evidence, found.segments), config, as_of)


def judge(
    evidence: Evidence,
    survey: Survey,
    scans: Iterable[Scanned],
    config: StartupConfig | None = None,
    as_of: int = 0,
    *,
    outline: bool = False,
) -> Plan:
    """Check all five steps with existing scans.

    ``scans`` has the same order as ``survey.segments``. With ``outline``, the plan does not keep
    the content of the records of finished transactions. Its findings and actions are the same.
    """
    return _Judge(evidence, survey, iter(scans), config or StartupConfig(), as_of).run(outline)


@dataclass(slots=True)
class _Part:
    """The data that is collected from the segments of one partition."""

    files: SurveyedPartition
    log: CheckedLog
    transactions: TransactionIndex
    producers: ProducerState
    hwm: HwmCheckpoint
    aggregates: AggregateIndex
    openable: bool
    markers: Counter[str]


class _Judge:
    def __init__(
        self,
        evidence: Evidence,
        survey: Survey,
        scans: Iterator[Scanned],
        config: StartupConfig,
        as_of: int,
    ) -> None:
        self.evidence = evidence
        self.survey = survey
        self.scans = scans
        self.config = config
        self.as_of = as_of
        self.found: dict[int, list[Finding]] = {step: [] for step in STEP_NAMES}
        self.without_step: list[Finding] = []
        self.parts: dict[PartitionKey, _Part] = {}
        self.settling: dict[PartitionKey, Settling] = {}

    def run(self, outline: bool) -> Plan:
        manifest, topics = self.survey.manifest, self.survey.topics
        self._walk_findings()
        self._add(manifest.findings, 1)
        if text := self.config.exceeded_limit(manifest.partitions or {}):
            self._add([finding("topic_capacity_exceeded", layout.MANIFEST, message=text)], 1)
        self._add(topics.findings, 2)
        consumers = LaterReplay(self._internal_partitions())
        for files in self.survey.partitions:
            self._take(files, consumers)
        groups = self._consumers(manifest, consumers)
        self._at_stake()
        journal = replay_journal(self.evidence, outline=outline)
        self._settle(journal)
        planner = self._planner(groups, journal)
        self._internal_topic(planner)
        self._journal(planner, journal, groups)
        partitions = {key: self._checkpoints(part) for key, part in self.parts.items()}
        self._default_capacity()
        return self._conclude(groups, journal, partitions, planner)

    # -- findings ------------------------------------------------------------------

    def _add(self, findings: Iterable[Finding], step: Step) -> None:
        """Add findings. Findings without a step get ``step``."""
        for item in findings:
            if item.step is None:
                item = replace(item, step=step)
            self.found[item.step or step].append(item)

    def _walk_findings(self) -> None:
        lock = self.evidence.get(layout.LOG_DIR_LOCK)
        if lock is not None and lock.type != "file":
            # The broker locks this file first. It must be a regular file.
            text = not_a_file("the lock file of the log directory", lock.type)
            self._add([finding("not_regular_file", lock.path, message=text, step=1)], 1)
        for item in self.evidence.walk_findings:
            step = item.step or (self._step_of(item.path) if stops(item) else None)
            if step is not None:
                self._add([item], step)
            elif stops(item):
                # A broker would not open this file, so it would not notice the problem.
                self.without_step.append(replace(item, effect="ignores", severity="info"))
            else:
                self.without_step.append(item)

    def _step_of(self, path: str) -> Step | None:
        """Return the first step in which a broker has to read this file or directory."""
        name = path.partition("/")[0]
        if name == layout.MANIFEST:
            return 1
        if name == layout.JOURNAL:
            return 4
        if layout.is_topic_name(name):
            return 3 if name == layout.INTERNAL_TOPIC and "/" in path else 2
        return None

    # -- steps 2 and 3: the logs -----------------------------------------------------

    def _take(self, files: SurveyedPartition, consumers: LaterReplay) -> None:
        """Add the scans of one partition."""
        topic, partition = files.topic, files.partition
        start = files.segments[0].ref.base if files.segments else 0
        transactions = TransactionIndex(topic, partition)
        settling = self.settling[topic, partition] = Settling(transactions)
        producers = ProducerIndex(topic, partition)
        aggregates = AggregateIndex(
            topic, partition, event_sourcing=files.aggregates, log_start=start
        )
        visits = [settling.visit, producers.visit, aggregates.visit]
        if files.internal:
            visits.append(consumers.visit)
        reports: list[SegmentReport] = []
        markers: Counter[str] = Counter()
        for _ in files.segments:
            scanned = next(self.scans)
            reports.append(scanned.report)
            for batch in scanned.rows:
                markers[batch.segment.path] += batch.markers
                for visit in visits if files.live else ():
                    visit(batch)
        log = self._log(files, reports)
        openable = files.live and bool(log.segments) and not any(map(stops, log.findings))
        if files.live:
            state = producers.finish(self.evidence, log, openable=openable)
            hwm = judge_hwm(self.evidence, log, openable=openable)
        else:
            state, hwm = ProducerState.of_none(log), HwmCheckpoint.of_none(log)
        found, hwm = explain_torn_tail(log, hwm)
        self._add(found, 3 if files.internal else 2)
        self.parts[topic, partition] = _Part(
            files, log, transactions, state, hwm, aggregates, openable, +markers
        )

    def _log(self, files: SurveyedPartition, reports: Sequence[SegmentReport]) -> CheckedLog:
        """Check the segments of a partition against each other and against their topic."""
        topic = self.survey.topics.topics[files.topic]
        log = judge_partition(files, reports)
        head = head_missing(log, topic.definition)
        if head is not None:
            log = replace(log, findings=(*log.findings, head))
        if files.live:
            return log
        return replace(log, findings=tuple(downgrade(item, topic.state) for item in log.findings))

    def _at_stake(self) -> None:
        """Add the amount of affected data to the findings about unfinished truncations."""
        by_topic: dict[str, list[CheckedLog]] = {}
        for (topic, _), part in self.parts.items():
            by_topic.setdefault(topic, []).append(part.log)
        self.found[2] = [
            _with_losses(item, by_topic.get(item.path, []))
            if item.code in {"lifecycle_reset_pending", "truncation_resumable"}
            else item
            for item in self.found[2]
        ]

    def _internal_partitions(self) -> int:
        internal = self.survey.topics.topics.get(layout.INTERNAL_TOPIC)
        if internal is None:
            return INTERNAL_PARTITIONS
        declared = internal.definition.partitions if internal.definition else 0
        return max(INTERNAL_PARTITIONS, declared, max(internal.partitions, default=-1) + 1)

    def _consumers(self, manifest: ManifestReplay, replay: LaterReplay) -> ConsumerResult:
        failure = next((item for item in self.found[3] if stops(item)), None)
        bounds = {
            key: (part.log.log_start, part.log.next_offset)
            for key, part in self.parts.items()
            if part.openable
        }
        replay.refused |= any(map(release.later_format, filter(stops, chain(*self.found.values()))))
        replay.adopt(older_generations.migrated_groups(self.evidence, manifest))
        result = replay.finish(
            declared=manifest.partitions,
            bounds=bounds,
            storage_failure=f"{failure.path}: {failure.message}" if failure else None,
        )
        self._add(result.findings, 3)
        return result

    def _settle(self, journal: JournalReplay) -> None:
        """Complete the transaction indexes, now that the journal says which epochs matter."""
        named = named_epochs(journal)
        for key, part in self.parts.items():
            self.settling.pop(key).finish(named, part.log.next_offset)

    # -- what the broker does at startup ---------------------------------------------------

    def _planner(self, consumers: ConsumerResult, journal: JournalReplay) -> Planner:
        """Create the planner, with the state before any changes."""
        storage = StorageState.of(
            self.survey.manifest.definitions or (),
            (
                LogState.of(
                    part.log, part.hwm.stored, part.producers.effective, part.producers.checkpoint
                )
                for part in self.parts.values()
                if part.openable
            ),
            consumers,
            JournalState.of(journal),
        )
        return Planner(self.evidence, storage, self.config.index_bytes, self.as_of)

    def _internal_topic(self, planner: Planner) -> None:
        manifest, topics = self.survey.manifest, self.survey.topics
        if manifest.definitions is not None and layout.INTERNAL_TOPIC not in topics.undeclared:
            self._add(planner.internal_topic(), 3)

    def _journal(self, planner: Planner, journal: JournalReplay, groups: ConsumerResult) -> None:
        """Step 4: check the journal, and compare it with the logs."""
        self._add(journal.findings, 4)
        manifest = self.survey.manifest
        whole = not any(stops(item) for item in self.found[3])
        known = whole and manifest.definitions is not None
        expiry: list[Finding] = []
        if not journal.later_versions:
            expiry += planner.journal(journal, self.config.transactional_id_expiration_ms)
            topics = self.survey.topics.findings
            decided = (item for item in topics if item.code == "truncation_resumable")
            self._add(planner.truncations(decided, groups_known=known), 4)
        written = {
            key: Written(part.transactions, part.producers.from_log)
            for key, part in self.parts.items()
            if part.openable
        }
        commits = planner.finish_commits(journal, manifest.partitions, written, groups_known=known)
        self._add(commits, 4)
        self._add(expiry, 4)
        live = [part for part in self.parts.values() if part.files.live]
        if journal.complete and not journal.live and not journal.later_versions:
            self._add(journal_behind_logs(journal, (part.transactions for part in live)), 4)
            self._committed(journal, groups)
        for part in live:
            self._add(part.transactions.findings(journal), 4)
        self._take_commits(planner)
        self._written_again(planner)

    def _committed(self, journal: JournalReplay, groups: ConsumerResult) -> None:
        """Compare committed transactions with the logs.

        If a partition already has a finding about a gap, missing records are added to that finding.
        """
        whole = {
            key: part.transactions
            for key, part in self.parts.items()
            if part.openable and part.log.is_whole and not part.files.internal
        }
        gaps = {key: part.log.gap for key, part in self.parts.items() if part.log.gap is not None}
        checked = CommittedInLogs(whole, groups)
        self._add(checked.findings(journal, gaps), 4)
        for key, names in checked.missing.items():
            self._explain(gaps[key], f"records of committed transactions: {listed(names)}")

    def _explain(self, told: Finding, missing: str) -> None:
        """Add a description of the missing data to a finding."""
        for step in self.found.values():
            for at, item in enumerate(step):
                if (item.code, item.path) == (told.code, told.path):
                    step[at] = replace(item, message=f"{item.message}. Among them are {missing}")

    def _take_commits(self, planner: Planner) -> None:
        """Check the events that the broker will append to complete commits."""
        for append in (each for writes in planner.commits for each in writes.appends):
            first = append.records[0]
            key = (first.topic.decode("utf-8", "surrogateescape"), first.partition)
            part = self.parts[key]
            if part.files.aggregates:
                part.aggregates.visit(_as_batch(append, part.log).to_rows())

    def _written_again(self, planner: Planner) -> None:
        """Find producer checkpoints that are ahead of the log only because of unfinished commits.

        The broker writes the missing records when it finishes these commits, so nothing is lost.
        """
        written = {
            (record.topic, record.partition, record.producer_id, record.epoch, record.sequence)
            for writes in planner.commits
            for append in writes.appends
            for record in append.records
        }
        for key, part in self.parts.items():
            state = part.producers
            for item in state.findings if written else ():
                if item.code != "producer_checkpoint_ahead_of_log":
                    continue
                missing = (
                    (_raw(key[0]), key[1], _raw(name), epoch, sequence)
                    for name in cast("tuple[str, ...]", item.detail["producers"])
                    for epoch, sequence in state.missing(name)
                )
                if all(record in written for record in missing):
                    told = replace(
                        item,
                        message=f"{item.message}. It writes them when it finishes the commit",
                        action="No action is needed: a broker writes these records to the log when "
                        "it finishes the commit at startup.",
                        detail={**item.detail, "explained": True},
                    )
                    found = tuple(told if each is item else each for each in state.findings)
                    part.producers = replace(state, findings=found)

    def _checkpoints(self, part: _Part) -> Partition:
        """Step 5: check the checkpoints and aggregate files of one partition."""
        log, hwm, producers = part.log, part.hwm, part.producers
        self._add(hwm.findings, 5)
        self._add(producers.findings, 5)
        if log.gap is not None and producers.in_gap:
            self._explain(log.gap, f"the last records of producers: {listed(producers.in_gap)}")
        if part.files.live:
            aggregates = part.aggregates.finish(self.evidence, log, openable=part.openable)
        else:
            aggregates = AggregateFiles.of_none(log)
        self._add(aggregates.findings, 5)
        return Partition(
            log, part.files.live, part.transactions, producers, aggregates, hwm, part.markers
        )

    # -- the verdict ---------------------------------------------------------------------

    def _default_capacity(self) -> None:
        """Warn of the default limits. They matter only if nothing else prevents startup."""
        if any(item.effect == "refuses" for item in chain(*self.found.values())):
            return
        if text := self.config.exceeded_default(self.survey.manifest.partitions or {}):
            text += " by default; a broker starts only if its configuration raises this limit"
            self._add([finding("default_capacity_exceeded", layout.MANIFEST, message=text)], 1)

    def _advise(self, advised: Callable[[Finding], Finding]) -> None:
        for items in (*self.found.values(), self.without_step):
            items[:] = map(advised, items)

    def _merge_copied_folders(self) -> None:
        """In a declared topic, each foreign record stops the broker, and so keeps its finding."""
        declared = self.survey.manifest.by_name
        logs = (it.log for it in self.parts.values() if it.log.topic not in declared)
        scans = (scan for log in logs for scan in (*log.segments, *log.deleted))
        self.found[2] = copied_folders.merge_findings(self.found[2], scans)

    def _is_of_another_release(self, consumers: ConsumerResult) -> bool:
        """Decide which release wrote the directory, and record the answer in the findings."""
        findings = [*chain(*self.found.values()), *self.without_step]
        manifest, logs = self.survey.manifest, {key: it.log for key, it in self.parts.items()}
        if any(map(release.later_format, findings)):
            self._advise(release.as_later)
        elif older := older_generations.recognise(
            self.evidence,
            manifest,
            logs.values(),
            findings,
            versioned_groups=any(row.decoded for row in consumers.others),
        ):
            self._add(older_generations.losses(older, manifest, logs, consumers.historical), 2)
            self._advise(partial(release.as_older, older))
        else:
            return False
        return True

    def _conclude(
        self,
        consumers: ConsumerResult,
        journal: JournalReplay,
        partitions: Mapping[PartitionKey, Partition],
        planner: Planner,
    ) -> Plan:
        if self.survey.topics.undeclared:
            self._advise(self.survey.topics.advised)
        self._merge_copied_folders()
        # Other releases keep their offsets in other ways, and a running broker is ahead of itself.
        if not self._is_of_another_release(consumers) and not journal.live:
            told = any(item.code == "committed_offset_behind_journal" for item in self.found[4])
            self._add(() if told else lost_commits(journal, consumers), 4)
        steps = outcomes(self.found)
        verdict = verdict_of(steps)
        openings: list[Opening] = []
        if verdict != "refuses":
            openings = _openings(planner, self.parts, partitions)
        findings = [item for step in steps for item in step.findings]
        self.without_step.extend(times_in_future(self.evidence, journal, self.as_of))
        return Plan(
            log_dir=self.evidence.log_dir,
            in_use=self.evidence.in_use,
            as_of=self.as_of,
            verdict=verdict,
            steps=steps,
            openings=tuple(openings),
            commits=tuple(planner.commits) if openings else (),
            after=planner.storage if verdict != "refuses" else None,
            findings=(*findings, *self.without_step),
            manifest=self.survey.manifest,
            topics=self.survey.topics,
            partitions=dict(sorted(partitions.items())),
            consumers=consumers,
            journal=journal,
        )


def _raw(name: str) -> bytes:
    return name.encode("utf-8", "surrogateescape")


def _as_batch(append: LogAppend, log: CheckedLog) -> RecordBatch:
    """Create a batch for the active segment.

    It contains the records that the broker appends at startup.
    """
    items, at = [], 0
    for record in append.records:
        length = 4 + int.from_bytes(append.data[at : at + 4], "big")
        items.append(ScannedRecord(append.position + at, length, record))
        at += length
    return Batch(log.segments[-1].segment, items, reachable=True)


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


def _openings(
    planner: Planner,
    parts: Mapping[PartitionKey, _Part],
    partitions: Mapping[PartitionKey, Partition],
) -> list[Opening]:
    """Return all planned changes, in order."""
    planned, planner.openings = planner.openings, []
    for part in parts.values():
        planner.log(part.log)
    planner.openings += planned
    for key in sorted(planner.storage.logs):
        found = partitions.get(key)
        if key in parts and parts[key].openable:
            planner.marker(key, parts[key].files.files.markers)
        planner.index(key)
        planner.hwm(key, found.hwm if found is not None else None)
        if found is not None:
            planner.producers(key, found.producers)
            planner.aggregates(key, found.aggregates)
    return planner.openings
