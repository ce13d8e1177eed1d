"""Load the records of ``__consumer_offsets``, and the groups and offsets that result from them."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

import msgspec

from cursus.formats.consumer_keys import REGISTRATION, SNAPSHOT, TOMBSTONE
from cursus.formats.consumer_metadata import ConsumerRecord
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.checks.consumer_groups import ConsumerReplay
from cursus.replay.checks.consumer_state import (
    ConsumerResult,
    ConsumerRow,
    GroupState,
)
from cursus.replay.survey.survey import Survey
from inspect_db.load.logs import Logs
from inspect_db.load.partition_offsets import NO_LOG, PartitionOffsets, Reached
from inspect_db.load.scan_cache import KnownSegments
from inspect_db.load.writer import Row, Writer

#: Group, topic, epoch and revision of a snapshot.
_Revision = tuple[str, str, int, int]


def replay_all(survey: Survey, known: KnownSegments, judged: ConsumerResult) -> ConsumerResult:
    """Replay every record of ``__consumer_offsets`` on disk.

    A broker does not read records in undeclared directories, or records that follow a damaged part
    of a file. So ``judged`` does not include these records, but an investigator needs them. If
    there are no such records, the result is ``judged``.
    """
    partitions = [item for item in survey.partitions if item.internal]
    reports = [known.report(files) for item in partitions for files in item.segments]
    if all(item.live for item in partitions) and not any(r.scan.unreachable for r in reports):
        return judged
    replay = ConsumerReplay(max((item.partition for item in partitions), default=0) + 1)
    for scanned in known.scans(files for item in partitions for files in item.segments):
        for batch in scanned.rows:
            replay.visit(replace(batch, reachable=True))
    return replace(replay.finish(), status=judged.status, failure=judged.failure)


@dataclass(frozen=True, slots=True)
class _Read:
    """A decoded record. ``content`` is a digest of its type, topic, partition count and offsets."""

    row: ConsumerRow
    record: ConsumerRecord
    state: str
    content: int


def load_consumers(
    writer: Writer,
    result: ConsumerResult,
    logs: Logs,
) -> None:
    """Write the records of ``__consumer_offsets`` and the result of their replay."""
    states = {id(row): _state(row, logs.reached) for row in result.rows}
    read = [
        _Read(row, row.decoded, states[id(row)], _digest(row.decoded))
        for row in result.rows
        if row.decoded is not None
    ]
    _load_recovery(writer, result)
    writer.insert("consumer_records", (_consumer_row(row, states[id(row)]) for row in result.rows))
    on_disk = [item for item in read if item.state != "deleted"]
    disputed = _disputed(on_disk)
    _load_records(writer, read, disputed)
    writer.insert(
        "historical_offsets",
        (
            {
                "group_name": group,
                "topic": topic,
                "partition": partition,
                "committed_offset": offset,
            }
            for (group, topic, partition), offset in sorted(result.historical.items())
        ),
    )
    _load_groups(writer, result, {group for group, *_ in disputed}, _contradicted(on_disk))
    writer.insert("group_lives", _lives(on_disk))
    writer.insert("offset_losses", _losses(on_disk, disputed))
    writer.insert("committed_offsets", _committed(result, disputed, logs.offsets))


def _state(row: ConsumerRow, reached: Mapping[str, Reached]) -> str:
    if row.state == "deleted":
        return "deleted"
    return "live" if row.position < reached[row.path].bytes else "unreachable"


def _digest(record: ConsumerRecord) -> int:
    # The group, epoch and revision are compared separately.
    content = (record.type, record.topic, record.partition_count)
    data = msgspec.msgpack.encode((*content, record.offsets, record.initial_offsets))
    digest = hashlib.blake2b(data, digest_size=8).digest()
    return int.from_bytes(digest, "big", signed=True)


def _load_recovery(writer: Writer, result: ConsumerResult) -> None:
    status, failure = result.status, result.failure
    told = {name: value for name, value in status.as_dict().items() if name != "failure"}
    writer.insert(
        "consumer_recovery",
        [
            told
            | {
                "failure": status.failure or None,
                "failure_code": failure.code if failure else None,
            }
        ],
    )


# -- records -------------------------------------------------------------------------------


def _address(row: ConsumerRow) -> dict[str, object]:
    return {"file_id": row.path, "position": row.position}


def _consumer_row(row: ConsumerRow, state: str) -> Row:
    known = row.decoded
    kind = known.type if known else row.later.type if row.later else None
    return {
        **_address(row),
        "length": row.length,
        "log_partition": row.log_partition,
        "log_offset": row.log_offset,
        "state": state,
        "disposition": row.disposition,
        "code": row.code,
        "type": kind or None,
        "generation": f"version {row.later.version}" if row.later else row.form,
        "key": row.key or None,
        "payload": row.payload or None if known is None else None,
    }


def _load_records(writer: Writer, read: Sequence[_Read], disputed: set[_Revision]) -> None:
    def common(item: _Read) -> dict[str, object]:
        return {
            **_address(item.row),
            "group_name": item.record.group,
            "topic": item.record.topic,
            "epoch": item.record.epoch,
            "state": item.state,
            "disposition": item.row.disposition,
            "code": item.row.code,
            "content": item.content,
        }

    snapshots = [item for item in read if item.record.type == SNAPSHOT]
    writer.insert(
        "lifecycle_records",
        (
            common(item)
            | {
                "type": item.record.type,
                "partition_count": item.record.partition_count,
                "written_at": item.record.timestamp,
            }
            for item in read
            if item.record.type != SNAPSHOT
        ),
    )
    writer.insert(
        "snapshots",
        (
            common(item)
            | {
                "revision": item.record.revision,
                "committed_at": item.record.timestamp,
                "disputed": item.state != "deleted" and _revision(item.record) in disputed,
            }
            for item in snapshots
        ),
    )
    writer.insert(
        "snapshot_offsets",
        (
            _address(item.row) | {"partition": held.partition, "committed_offset": held.offset}
            for item in snapshots
            for held in item.record.offsets
        ),
    )
    writer.insert("initial_offsets", (row for item in read for row in _initial(item)))


def _initial(item: _Read) -> Iterator[Row]:
    for held in item.record.initial_offsets:
        common = _address(item.row) | {"topic": held.topic, "revision": held.revision}
        if not held.offsets:
            yield common | {"partition": -1}
        for offset in held.offsets:
            yield common | {"partition": offset.partition, "committed_offset": offset.offset}


# -- groups --------------------------------------------------------------------------------


def _revision(record: ConsumerRecord) -> _Revision:
    return record.group, record.topic, record.epoch, record.revision


def _disputed(read: Iterable[_Read]) -> set[_Revision]:
    """Revisions that have several snapshots with different offsets."""
    seen: dict[_Revision, int] = {}
    return {
        _revision(item.record)
        for item in read
        if item.record.type == SNAPSHOT
        and seen.setdefault(_revision(item.record), item.content) != item.content
    }


def _contradicted(read: Iterable[_Read]) -> set[tuple[str, int]]:
    """Groups and epochs with two different lifecycle records."""
    seen: dict[tuple[str, int], int] = {}
    return {
        (item.record.group, item.record.epoch)
        for item in read
        if item.record.type != SNAPSHOT
        and seen.setdefault((item.record.group, item.record.epoch), item.content) != item.content
    }


def _load_groups(
    writer: Writer,
    result: ConsumerResult,
    disputed: set[str],
    contradicted: set[tuple[str, int]],
) -> None:
    def common(group: str, epoch: int, state: str) -> dict[str, object]:
        return {
            "group_name": group,
            "epoch": epoch,
            "state": "conflict" if (group, epoch) in contradicted else state,
            "disputed": group in disputed,
            "next_epoch": result.floors.get(group),
        }

    writer.insert(
        "consumer_groups",
        (
            common(group.name, group.epoch, "live")
            | {"topic": group.topic, "partition_count": group.partition_count}
            for group in result.groups.values()
        ),
    )
    writer.insert(
        "consumer_groups",
        (common(group, epoch, "deleted") for group, epoch in result.deleted.items()),
    )


def _committed(
    result: ConsumerResult,
    disputed: set[_Revision],
    offsets: Mapping[PartitionKey, PartitionOffsets],
) -> Iterator[Row]:
    """Compare the committed offsets of live groups with the logs."""
    two_histories = {(group, topic) for group, topic, *_ in disputed}
    written = {
        (row.record.group, row.record.topic): row.record.timestamp
        for row in result.rows
        if row.disposition == "snapshot_current" and row.record is not None
    }
    for group, topic, partition, offset in _offsets(result.groups.values()):
        log = offsets.get((topic, partition), NO_LOG)
        yield {
            "group_name": group.name,
            "topic": topic,
            "partition": partition,
            "committed_offset": offset,
            "epoch": group.epoch,
            "revision": group.revisions[topic],
            "committed_at": written.get((group.name, topic)),
            "disputed": (group.name, topic) in two_histories,
            "place": log.place(offset),
            "unread": log.unread(offset),
            "unreachable": log.unreachable(offset),
            "log_start": log.base,
            "log_end": None if log.base is None else log.log_end,
        }


def _offsets(groups: Iterable[GroupState]) -> Iterator[tuple[GroupState, str, int, int]]:
    for group in groups:
        for topic, held in group.offsets.items():
            for partition, offset in held.items():
                yield group, topic, partition, offset


# -- lives ---------------------------------------------------------------------------------


@dataclass(slots=True)
class _Life:
    """A summary of the records of one group and epoch. Times are in nanoseconds."""

    topic: str | None = None
    began: int | None = None
    last_commit: int | None = None
    commits: set[tuple[str, int]] = field(default_factory=set)
    contents: dict[object, int] = field(default_factory=dict)
    conflict: bool = False
    lifecycle: bool = False

    def take(self, item: _Read) -> None:
        record = item.record
        subject: object = None
        if record.type == SNAPSHOT:
            subject = (record.topic, record.revision)
            self.commits.add((record.topic, record.revision))
            last = self.last_commit
            self.last_commit = record.timestamp if last is None else max(last, record.timestamp)
        else:
            self.lifecycle = True
        if record.type == REGISTRATION:
            self.topic = self.topic or record.topic
            began = self.began
            self.began = record.timestamp if began is None else min(began, record.timestamp)
        if self.contents.setdefault(subject, item.content) != item.content:
            self.conflict = True


def _lives(read: Iterable[_Read]) -> Iterator[Row]:
    """One row for each group and epoch that has a registration or a snapshot.

    A tombstone proves that the group also existed in the previous epoch.
    """
    lives: dict[tuple[str, int], _Life] = {}
    highest: dict[str, int] = {}
    ended: dict[tuple[str, int], int] = {}
    for item in read:
        record = item.record
        lives.setdefault((record.group, record.epoch), _Life()).take(item)
        if record.type != SNAPSHOT:
            highest[record.group] = max(highest.get(record.group, 0), record.epoch)
        if record.type == TOMBSTONE:
            key = (record.group, record.epoch - 1)
            ended[key] = min(ended.get(key, record.timestamp), record.timestamp)
            lives.setdefault(key, _Life())
    for (group, epoch), life in lives.items():
        if life.began is None and not life.commits and (group, epoch) not in ended:
            continue  # the epoch has only a tombstone
        state = "unregistered"
        if life.conflict:
            state = "conflict"
        elif highest.get(group, 0) > epoch:
            state = "over"
        elif life.lifecycle:
            state = "current"
        yield {
            "group_name": group,
            "epoch": epoch,
            "topic": life.topic,
            "state": state,
            "began": life.began,
            "ended": ended.get((group, epoch)),
            "last_commit": life.last_commit,
            "commits": len(life.commits),
        }


# -- losses --------------------------------------------------------------------------------


def _losses(read: Iterable[_Read], disputed: set[_Revision]) -> Iterator[Row]:
    """Pairs of consecutive commits whose second offset is lower than the first, or missing."""
    left_out = {(group, topic) for group, topic, *_ in disputed}
    histories: dict[tuple[str, str], list[ConsumerRecord]] = {}
    registered: dict[str, tuple[int, bool]] = {}
    for item in read:
        record = item.record
        if record.type != SNAPSHOT:
            life = (record.epoch, record.type == REGISTRATION)
            registered[record.group] = max(registered.get(record.group, life), life)
        elif (record.group, record.topic) not in left_out:
            histories.setdefault((record.group, record.topic), []).append(record)
    for (group, topic), history in histories.items():
        history.sort(key=lambda record: (record.epoch, record.revision))
        epoch, lives = registered.get(group, (0, False))
        for partition, before, after in _lowered(history, epoch if lives else 0):
            yield {
                "group_name": group,
                "topic": topic,
                "partition": partition,
                "epoch_before": before.epoch,
                "offset_before": before.offset,
                "committed_before": before.at,
                "epoch_after": after.epoch,
                "offset_after": after.offset,
                "committed_after": after.at,
            }


class _Commit(NamedTuple):
    """A committed offset and the time of its commit. Both are ``None`` if there was no commit."""

    epoch: int
    offset: int | None
    at: int | None


def _lowered(
    history: Iterable[ConsumerRecord], registered: int
) -> Iterator[tuple[int, _Commit, _Commit]]:
    """Find committed offsets that are lower than in the previous commit, or missing.

    An offset is missing if the group was registered again and has not committed an offset for the
    partition since then. For each offset, yield the partition, the old commit and the new one.
    ``registered`` is the epoch of the current registration, or 0 if there is none.
    """
    last: dict[int, tuple[int, ConsumerRecord]] = {}
    for record in history:
        for item in record.offsets:
            held = last.get(item.partition)
            if held is not None and item.offset < held[0]:
                before = _Commit(held[1].epoch, held[0], held[1].timestamp)
                yield item.partition, before, _Commit(record.epoch, item.offset, record.timestamp)
            last[item.partition] = (item.offset, record)
    for partition, (offset, record) in last.items():
        if registered > record.epoch:
            before = _Commit(record.epoch, offset, record.timestamp)
            yield partition, before, _Commit(registered, None, None)
