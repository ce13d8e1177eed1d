"""Write the tables of consumer groups and offsets from the replay of ``__consumer_offsets``.

The life of a group looks like this in that log::

    registration   epoch 1               a *lifecycle record*: the group exists
    snapshot       epoch 1, revision 1   a commit, with the group's offsets for one topic
    snapshot       epoch 1, revision 2
    registration   epoch 2               a *growth*: more partitions, and the offsets so far
    snapshot       epoch 2, revision 3
    tombstone      epoch 3               a lifecycle record: the group is deleted

Compaction may leave only the tombstone, which still proves that epoch 2 existed. The snapshots of
one group, topic and epoch form a *history*. If two of them have the same revision but different
offsets, that revision is *disputed*.

The *replay* applies these records as a starting broker does. It gives each a *disposition*, which
says whether the broker uses, ignores or rejects it. The snapshots are already in the database, from
the scan of their segments. This module adds their dispositions, all other records, and the
resulting groups and offsets. Names with ``later`` concern the record formats of later upstream
releases.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

from cursus.formats.consumer_offsets.keys import REGISTRATION, TOMBSTONE
from cursus.formats.consumer_offsets.records import ConsumerRecord
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.checks.consumer_history import History, StoredRun
from cursus.replay.checks.consumer_state import (
    ConsumerResult,
    ConsumerRow,
    GroupState,
    Snapshots,
)
from cursus.replay.checks.group_lives import GroupLives
from cursus.replay.checks.later_groups import LaterReplay, LaterResult
from cursus.replay.checks.writer_groups import WriterReplay
from cursus.replay.plan import Plan
from cursus.replay.rows.snapshot_runs import Run
from cursus.replay.survey.survey import Survey
from inspect_db.load.scan.cache import ScanResults
from inspect_db.load.tables.commit_history import (
    Commits,
    Growths,
    Registration,
    Summaries,
    summarise_commits,
)
from inspect_db.load.tables.later_consumers import load_later
from inspect_db.load.tables.logs import LogOffsets
from inspect_db.load.tables.snapshots import content_digest, to_sql_history_key
from inspect_db.load.writer import Row, Writer
from inspect_db.offsets.partition_offsets import NO_LOG, PartitionOffsets, ReadablePrefix


def replay_all(survey: Survey, segments: ScanResults, plan: Plan) -> ConsumerResult:
    """Replay every record of ``__consumer_offsets`` on disk.

    A broker does not read records in undeclared directories, or records that follow a damaged part
    of a file. So the ``plan`` does not include these records, but an investigator needs them.
    If there are no such records, the result is that of the plan.
    """
    broker_result = plan.consumers
    partitions = [item for item in survey.partitions if item.internal]
    reports = [segments.get_report(files) for item in partitions for files in item.segments]
    has_records_after_damage = any(report.scan.unreachable for report in reports)
    if all(item.is_opened_by_broker for item in partitions) and not has_records_after_damage:
        return broker_result
    replay_class = WriterReplay if plan.release.is_judged_by_writer else LaterReplay
    replay = replay_class(max((item.partition for item in partitions), default=0) + 1)
    # ``uses_later_rules`` means that this broker refuses the directory because of a later format.
    replay.uses_later_rules = isinstance(broker_result, LaterResult)
    for scanned in segments.scans(files for item in partitions for files in item.segments):
        for batch in scanned.rows:
            replay.visit(replace(batch, reachable=True))
    # An older upstream release kept some lifecycle records in a migration file instead of the log.
    replay.add_migrated_records(broker_result.migrated_records)
    return replace(replay.finish(), status=broker_result.status, failure=broker_result.failure)


@dataclass(frozen=True, slots=True)
class _LifecycleRecord:
    """A decoded registration or tombstone."""

    row: ConsumerRow
    record: ConsumerRecord
    state: str
    digest: int


@dataclass(slots=True)
class AddedRecords:
    """What backups add to the log: confirmed ``snapshots``, and other records with their state."""

    snapshots: Snapshots = field(default_factory=Snapshots)
    others: list[tuple[ConsumerRow, str]] = field(default_factory=list)

    def add_runs(self, runs: Iterable[Run]) -> None:
        """Add snapshots, which no broker replays."""
        for run in runs:
            history = self.snapshots.histories.setdefault(
                (run.group, run.topic, run.epoch), History()
            )
            history.add(StoredRun(run, 0, 0, "live", replayed=False))


def load_consumers(
    writer: Writer,
    result: ConsumerResult,
    logs: LogOffsets,
    unverified_reasons: Mapping[str, str] = frozendict(),
    added: AddedRecords | None = None,
) -> None:
    """Write the result of the replay, and the records that are not snapshots.

    ``unverified_reasons`` has an explanation for each group whose offsets cannot be trusted because
    the log is damaged. Users see it in the column ``doubt``. The ``added`` records extend the past,
    and have no effect on the groups and their offsets.
    """
    rows = [(row, _record_state(row, logs.readable_prefixes)) for row in result.non_snapshot_rows]
    rows += added.others if added else ()
    lifecycle_records = [
        _LifecycleRecord(row, row.decoded, state, _digest(row.decoded))
        for row, state in rows
        if row.decoded is not None
    ]
    on_disk = [item for item in lifecycle_records if item.state in {"live", "unreachable"}]
    growths = _find_growths(on_disk, result.snapshots)
    summaries = summarise_commits(result.snapshots, _last_registrations(on_disk), growths)
    _load_recovery(writer, result)
    _load_dispositions(writer, result.snapshots, summaries)
    writer.insert("consumer_records", (_consumer_row(row, state) for row, state in rows))
    if isinstance(result, LaterResult):
        load_later(writer, result.later, lambda row: _record_state(row, logs.readable_prefixes))
    writer.insert("lifecycle_records", map(_lifecycle_row, lifecycle_records))
    writer.insert(
        "initial_offsets", (row for item in lifecycle_records for row in _initial_offset_rows(item))
    )
    writer.insert(
        "historical_offsets",
        (
            {"group_name": group, **_offset_columns(topic, partition, offset, logs.offsets)}
            for (group, topic, partition), offset in sorted(result.unversioned_offsets.items())
        ),
    )
    disputed = summaries.conflicting_topics
    _load_groups(
        writer,
        result,
        {group for group, _ in disputed},
        _find_conflicts(on_disk),
        unverified_reasons,
    )
    lives = _epoch_rows(on_disk, summaries, growths)
    if added is not None:
        confirmed = on_disk + [item for item in lifecycle_records if item.state == "backup"]
        summaries, growths = _summarise_with_backups(result.snapshots, added, on_disk, confirmed)
        lives = _keep_present_states(_epoch_rows(confirmed, summaries, growths), lives)
    writer.insert("group_lives", lives)
    writer.insert("offset_losses", _loss_rows(summaries))
    commit_times = _date_carried_commits(result, summaries, growths) | result.snapshots.committed_at
    writer.insert(
        "committed_offsets", _committed_offset_rows(result, commit_times, disputed, logs.offsets)
    )


def _record_state(row: ConsumerRow, readable_prefixes: Mapping[str, ReadablePrefix]) -> str:
    """Return ``deleted`` (with its segment), ``unreachable`` (after damage) or ``live``."""
    if row.state == "deleted":
        return "deleted"
    return "live" if row.position < readable_prefixes[row.path].bytes else "unreachable"


def _digest(record: ConsumerRecord) -> int:
    # The group, epoch and revision are compared separately.
    content = (record.type, record.topic, record.partition_count)
    return content_digest((*content, record.offsets, record.initial_offsets))


def _load_recovery(writer: Writer, result: ConsumerResult) -> None:
    """Write the status that a broker would report after replaying the log."""
    status, failure = result.status, result.failure
    status_columns = {name: value for name, value in status.as_dict().items() if name != "failure"}
    writer.insert(
        "consumer_recovery",
        [
            status_columns
            | {
                "failure": status.failure or None,
                "failure_code": failure.code if failure else None,
            }
        ],
    )


# -- records -------------------------------------------------------------------------------


def _position_columns(row: ConsumerRow) -> dict[str, object]:
    return {"file_id": row.path, "position": row.position}


def _consumer_row(row: ConsumerRow, state: str) -> Row:
    decoded = row.decoded
    record = decoded or row.later
    kind = record.type if record else None
    return {
        **_position_columns(row),
        "length": row.length,
        "log_partition": row.log_partition,
        "log_offset": row.log_offset,
        "state": state,
        "disposition": row.disposition,
        "code": row.code,
        "type": kind or None,
        "generation": f"version {row.later.version}" if row.later else row.form,
        "key": row.key or None,
        # The raw payload is stored only if it could not be decoded.
        "payload": (row.payload or None) if decoded is None else None,
    }


def _lifecycle_row(item: _LifecycleRecord) -> Row:
    return {
        **_position_columns(item.row),
        "group_name": item.record.group,
        "topic": item.record.topic,
        "epoch": item.record.epoch,
        "state": item.state,
        "disposition": item.row.disposition,
        "code": item.row.code,
        "content": item.digest,
        "type": item.record.type,
        "partition_count": item.record.partition_count,
        "written_at": item.record.timestamp,
    }


def _load_dispositions(writer: Writer, snapshots: Snapshots, summaries: Summaries) -> None:
    """Store the usual disposition of each history, and the snapshots that differ from it.

    Nearly all snapshots of a history have the same disposition, so it is stored once, in
    ``_histories``. ``build --update`` reuses the rows of the snapshots, so this first removes what
    the previous replay has written: records other than snapshots, exceptions, and empty histories.
    """
    connection = writer.connection
    connection.execute(
        "delete from _consumer_records where history_id is null;"
        "update _consumer_records indexed by _consumer_records_own "
        "set disposition = null, code = null where disposition is not null;"
        "update _consumer_records indexed by _consumer_records_disputed "
        "set disputed = 0 where disputed = 1;"
        "delete from _histories as h "
        "where not exists (select 1 from _consumer_records where history_id = h.history_id)"
    )
    connection.executemany(
        "update _histories set disposition = ? where (group_name, topic, epoch) = (?, ?, ?)",
        (
            (usual, *to_sql_history_key(history))
            for history, usual in snapshots.default_dispositions.items()
        ),
    )
    ids = [writer.ids[segment.path] for segment in snapshots.segments]
    connection.executemany(
        "update _consumer_records set disposition = ?, code = ? where file_id = ? and position = ?",
        (
            (disposition, code, ids[segment], position)
            for (segment, position), (disposition, code) in snapshots.individual_outcomes.items()
        ),
    )
    connection.executemany(
        "update _consumer_records set disputed = 1 where file_id = ? and position = ?",
        ((ids[segment], position) for segment, position in summaries.conflicting_snapshots),
    )


def _initial_offset_rows(item: _LifecycleRecord) -> Iterator[Row]:
    """Yield the offsets that a registration starts with. A topic with none gets partition -1."""
    for topic_offsets in item.record.initial_offsets:
        common_columns = _position_columns(item.row) | {
            "topic": topic_offsets.topic,
            "revision": topic_offsets.revision,
        }
        if not topic_offsets.offsets:
            yield common_columns | {"partition": -1}
        for offset in topic_offsets.offsets:
            yield common_columns | {
                "partition": offset.partition,
                "committed_offset": offset.offset,
            }


# -- groups --------------------------------------------------------------------------------


def _last_registrations(lifecycle_records: Iterable[_LifecycleRecord]) -> dict[str, Registration]:
    """The last registration of each group. A tombstone proves one in the previous epoch."""
    highest: dict[str, tuple[int, bool]] = {}
    for item in lifecycle_records:
        latest = (item.record.epoch, item.record.type == REGISTRATION)
        highest[item.record.group] = max(highest.get(item.record.group, latest), latest)
    return {
        group: Registration(epoch if is_registered else epoch - 1, is_registered)
        for group, (epoch, is_registered) in highest.items()
    }


def _find_growths(lifecycle_records: Sequence[_LifecycleRecord], snapshots: Snapshots) -> Growths:
    lives = GroupLives((item.record for item in lifecycle_records), snapshots.histories)
    groups = {item.record.group for item in lifecycle_records}
    groups.update(group for group, _, _ in snapshots.histories)
    return {group: lives.find_growths(group) for group in groups}


def _find_conflicts(lifecycle_records: Iterable[_LifecycleRecord]) -> set[tuple[str, int]]:
    """Groups and epochs with two different lifecycle records."""
    first_digests: dict[tuple[str, int], int] = {}
    conflicts = set()
    for item in lifecycle_records:
        key = (item.record.group, item.record.epoch)
        if first_digests.setdefault(key, item.digest) != item.digest:
            conflicts.add(key)
    return conflicts


def _load_groups(
    writer: Writer,
    result: ConsumerResult,
    disputed_groups: set[str],
    conflicting_epochs: set[tuple[str, int]],
    unverified_reasons: Mapping[str, str],
) -> None:
    """Write the live and the deleted groups.

    ``disputed_groups`` are the groups with a disputed revision. ``conflicting_epochs`` are the
    groups and epochs with two different lifecycle records.
    """

    def common_columns(group: str, epoch: int, state: str) -> dict[str, object]:
        return {
            "group_name": group,
            "epoch": epoch,
            "state": "conflict" if (group, epoch) in conflicting_epochs else state,
            "disputed": group in disputed_groups,
            # The lowest epoch that a new registration of the group may have.
            "next_epoch": result.next_epochs.get(group),
            "doubt": unverified_reasons.get(group),
        }

    writer.insert(
        "consumer_groups",
        (
            common_columns(group.name, group.epoch, "live")
            | {"topic": group.topic, "partition_count": group.partition_count}
            for group in result.groups.values()
        ),
    )
    writer.insert(
        "consumer_groups",
        (common_columns(group, epoch, "deleted") for group, epoch in result.deleted.items()),
    )


def _date_carried_commits(
    result: ConsumerResult, summaries: Summaries, growths: Growths
) -> dict[tuple[str, str], int]:
    """Return when each grown group last committed in each topic before its current epoch."""
    times = {}
    for (name, topic, epoch), commits in sorted(summaries.commits.items()):
        if (group := result.groups.get(name)) and commits.last is not None:
            first_epoch = growths.get(name, {}).get(group.epoch, group.epoch)
            if first_epoch <= epoch < group.epoch:
                times[name, topic] = commits.last
    return times


def _committed_offset_rows(
    result: ConsumerResult,
    commit_times: Mapping[tuple[str, str], int],
    disputed_topics: set[tuple[str, str]],
    offsets: Mapping[PartitionKey, PartitionOffsets],
) -> Iterator[Row]:
    """Compare the committed offsets of live groups with the logs."""
    for group, topic, partition, offset in _iter_offsets(result.groups.values()):
        yield {
            "group_name": group.name,
            **_offset_columns(topic, partition, offset, offsets),
            "epoch": group.epoch,
            "revision": group.revisions[topic],
            "committed_at": commit_times.get((group.name, topic)),
            "disputed": (group.name, topic) in disputed_topics,
            "log_start": offsets.get((topic, partition), NO_LOG).base,
        }


def _offset_columns(
    topic: str, partition: int, offset: int, offsets: Mapping[PartitionKey, PartitionOffsets]
) -> Row:
    """Return the columns that compare a committed offset with the log of its partition."""
    log = offsets.get((topic, partition), NO_LOG)
    return {
        "topic": topic,
        "partition": partition,
        "committed_offset": offset,
        # Whether the offset is below the log start, in the log or beyond its end.
        "place": log.locate_offset(offset),
        "unread": log.count_unread(offset),
        "unreachable": log.count_unreachable(offset),
        "log_end": None if log.base is None else log.log_end,
    }


def _iter_offsets(groups: Iterable[GroupState]) -> Iterator[tuple[GroupState, str, int, int]]:
    for group in groups:
        for topic, by_partition in group.offsets.items():
            for partition, offset in by_partition.items():
                yield group, topic, partition, offset


# -- epochs --------------------------------------------------------------------------------


@dataclass(slots=True)
class _EpochSummary:
    """A summary of the records of one group and epoch. Times are in nanoseconds."""

    topic: str | None = None
    began: int | None = None
    last_commit: int | None = None
    commits: int = 0
    digest: int | None = None
    conflict: bool = False

    def add_record(self, item: _LifecycleRecord) -> None:
        record = item.record
        if record.type == REGISTRATION:
            self.topic = self.topic or record.topic
            began = self.began
            self.began = record.timestamp if began is None else min(began, record.timestamp)
        if self.digest is None:
            self.digest = item.digest
        self.conflict |= self.digest != item.digest

    def add_commits(self, commits: Commits) -> None:
        self.commits += commits.count
        self.conflict |= commits.has_conflict
        times = (self.last_commit, commits.last)
        self.last_commit = max((time for time in times if time is not None), default=None)


def _epoch_rows(
    lifecycle_records: Iterable[_LifecycleRecord], summaries: Summaries, growths: Growths
) -> Iterator[Row]:
    """One row for each group and epoch that has a registration or a snapshot.

    A tombstone proves that the group also existed in the previous epoch.
    """
    epochs: dict[tuple[str, int], _EpochSummary] = {}
    highest: dict[str, int] = {}
    deletion_times: dict[tuple[str, int], int] = {}
    for item in lifecycle_records:
        record = item.record
        epochs.setdefault((record.group, record.epoch), _EpochSummary()).add_record(item)
        highest[record.group] = max(highest.get(record.group, 0), record.epoch)
        if record.type == TOMBSTONE:
            key = (record.group, record.epoch - 1)
            deletion_times[key] = min(deletion_times.get(key, record.timestamp), record.timestamp)
            epochs.setdefault(key, _EpochSummary())
    for (group, _, epoch), commits in summaries.commits.items():
        epochs.setdefault((group, epoch), _EpochSummary()).add_commits(commits)
    for (group, epoch), summary in epochs.items():
        if summary.began is None and not summary.commits and (group, epoch) not in deletion_times:
            continue  # the epoch has only a tombstone
        # The digest comes from a lifecycle record. Without one, only snapshots show this epoch.
        state = "unregistered"
        group_growths = growths.get(group, {})
        if summary.conflict:
            state = "conflict"
        elif highest.get(group, 0) > epoch:
            has_grown = any(first <= epoch < later for later, first in group_growths.items())
            state = "grown" if has_grown else "over"
        elif summary.digest is not None:
            state = "current"
        yield {
            "group_name": group,
            "epoch": epoch,
            "topic": summary.topic,
            "state": state,
            "began": summary.began,
            "ended": deletion_times.get((group, epoch)),
            "last_commit": summary.last_commit,
            "commits": summary.commits,
            "grown_from": group_growths.get(epoch),
        }


def _summarise_with_backups(
    own: Snapshots,
    added: AddedRecords,
    on_disk: Iterable[_LifecycleRecord],
    confirmed: Sequence[_LifecycleRecord],
) -> tuple[Summaries, Growths]:
    """Summarise the commits of the log directory and of the backups together."""
    for key, history in own.histories.items():
        merged = added.snapshots.histories.setdefault(key, History())
        for stored in history:
            merged.add(stored)
    # A registration that only a backup has, because damage has destroyed it, is not in force.
    registrations = _last_registrations(confirmed) | _last_registrations(on_disk)
    growths = _find_growths(confirmed, added.snapshots)
    return summarise_commits(added.snapshots, registrations, growths), growths


def _keep_present_states(lives: Iterable[Row], own_lives: Iterable[Row]) -> Iterator[Row]:
    """Only the log directory decides which epoch is current, because a broker reads no backup."""
    states = {(row["group_name"], row["epoch"]): row["state"] for row in own_lives}
    for row in lives:
        state = "unregistered" if row["state"] == "current" else row["state"]
        own_state = states.get((row["group_name"], row["epoch"]), state)
        # A backup can have the records that tell a growth from a deletion.
        has_ended_in_both = {state, own_state} == {"grown", "over"}
        yield {**row, "state": state if has_ended_in_both else own_state}


# -- losses --------------------------------------------------------------------------------


def _loss_rows(summaries: Summaries) -> Iterator[Row]:
    """Pairs of consecutive commits whose second one is lower, of a new life, or missing."""
    for (group, topic), losses in summaries.losses.items():
        # A group can move back from one offset several times, which the table's key cannot tell
        # apart. The lowest commit is the largest loss.
        largest = {
            (partition, before.epoch, before.offset, after.epoch): (partition, before, after)
            for partition, before, after in sorted(losses, key=lambda it: -(it[2].offset or 0))
        }
        for partition, before, after in largest.values():
            yield {
                "group_name": group,
                "topic": topic,
                "partition": partition,
                "epoch_before": before.epoch,
                "offset_before": before.offset,
                "committed_before": before.committed_at,
                "epoch_after": after.epoch,
                "offset_after": after.offset,
                "committed_after": after.committed_at,
            }
