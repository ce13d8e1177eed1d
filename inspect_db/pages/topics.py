"""The JSON documents that describe a topic and a partition: definition, files and consumers."""

from __future__ import annotations

import json
from typing import Final

from inspect_db.db.record_reader import Rows
from inspect_db.pages import (
    LINES,
    Object,
    findings_where,
    first,
    if_known,
    objects,
    partial_note,
    plain,
    total,
    uncommitted,
)
from inspect_db.pages.pagination import Listing, paged
from inspect_db.pages.transactions import blocking
from inspect_db.values import SqlName, from_name

#: Maximum number of partitions or segments on one page.
PARTS: Final = 100
#: The only damage of a partition is an unfinished last record that was never acknowledged.
TORN_TAIL: Final = (
    "(cut_position is not null and damaged_offsets = 1 and readable and not missing_offsets "
    "and not unreachable_records and coalesce(hwm_checkpoint, 0) <= log_end)"
)
_DAMAGED_PARTITIONS: Final = (
    "from partitions as p where p.topic = t.topic "
    "and (p.damaged_offsets or p.missing_offsets or p.unreachable_records or not p.readable)"
)
_PARTITION: Final = (
    "topic, partition, log_start, log_end, next_offset, hwm_checkpoint, hwm_effective, "
    "live_segments, deleted_segments, live_records, unreachable_records, missing_offsets, "
    "damaged_offsets, cut_position, readable, data_records, unreachable_data_records"
)


TOPICS: Final = Listing(
    "t.topic, t.state, t.declared, t.declared_partitions, t.partitions_on_disk, "
    "t.missing_partitions, t.segments, t.lifecycle_epoch, t.marker_epoch, t.cleanup_policy, "
    "s.bytes, s.records, s.data_records, s.groups, s.lag, s.last_activity, "
    f"exists (select 1 {_DAMAGED_PARTITIONS}) as damaged, "
    f"(select coalesce(min({TORN_TAIL}), 0) {_DAMAGED_PARTITIONS}) as torn_tail",
    "topics as t join _topic_totals as s using (topic)",
    searched="t.topic",
    key="t.topic",
    sorts={
        "-bytes": "s.bytes",
        "name": "t.topic",
        "-partitions": "t.partitions_on_disk",
        "-records": "s.data_records",
        "-lag": "s.lag",
        "-activity": "s.last_activity",
    },
    filters={
        "behind": "s.lag > 0",
        "undeclared": "t.declared = 0",
        "incomplete": "t.missing_partitions > 0",
    },
)


def unreachable(rows: Rows) -> dict[str, int]:
    """The number of unreachable records of each topic that has any."""
    sql = (
        "select topic, sum(coalesce(unreachable_data_records, unreachable_records)) as records "
        "from partitions where unreachable_records group by topic"
    )
    found = if_known(lambda: objects(rows, sql))
    return {item["topic"]: item["records"] for item in found or ()}


def topic(rows: Rows, name: SqlName, page: int = 1) -> Object | None:
    """The JSON document that describes a topic.

    The result is ``None`` if the database does not contain the topic. If only consumer metadata
    refers to a topic, its document has no definition and no partitions.
    """
    definition = first(
        rows,
        "select declared, state, lifecycle_epoch, marker_epoch, revision, declared_partitions, "
        "missing_partitions, "
        "partitions_on_disk, replication_factor, idempotent, event_sourcing, cleanup_policy, "
        "partitioner, auth_policy, retention_hours, retention_bytes, read_acl, write_acl, "
        "min_in_sync_replicas, instance_id, truncate_revision, truncate_epoch, aggregate_replay, "
        "retention_time from topics where topic = ?",
        (name,),
    )
    for key in ("read_acl", "write_acl"):
        if definition and definition[key] is not None:
            definition[key] = json.loads(definition[key])
    count = total(rows, "select count(*) from partitions where topic = ?", (name,))
    position = paged(page, count, PARTS)
    parts = objects(
        rows,
        f"select {_PARTITION}, {TORN_TAIL} as torn_tail, "
        "(select coalesce(sum(size), 0) from segments as s "
        "where (s.topic, s.partition) = (p.topic, p.partition)) as bytes from partitions as p "
        f"where topic = ? order by partition limit {PARTS} offset {position['skipped']}",
        (name,),
    )
    if definition is None and not parts and not if_known(lambda: _named(rows, name)):
        return None
    sums = first(
        rows,
        "select count(*) as segments, coalesce(sum(size), 0) as bytes, "
        "iif(count(*), sum(payload_bytes), 0) as payload_bytes, "
        "max(largest_record) as largest_record from segments where topic = ?",
        (name,),
    )
    return {
        "topic": from_name(name),
        "definition": definition,
        "parts": parts,
        "parts_total": count,
        **position,
        "records": total(
            rows, "select coalesce(sum(live_records), 0) from partitions where topic = ?", (name,)
        ),
        "data_records": total(
            rows, "select total(data_records) from _topic_totals where topic = ?", (name,)
        ),
        "sums": sums,
        **(if_known(lambda: _groups(rows, name)) or {"groups": None, "groups_total": None}),
        **(if_known(lambda: blocking(rows, "topic = ?", (name,))) or _UNKNOWN_BLOCKING),
        **findings_where(rows, "f.file_id in (select file_id from files where topic = ?)", (name,)),
        **partial_note(rows),
    }


_UNKNOWN_BLOCKING: Final = dict.fromkeys(("blocking", "blocking_total"))


def _groups(rows: Rows, name: SqlName) -> Object:
    return {
        "groups": objects(
            rows,
            "select group_name, state, epoch, partition_count, lag, last_activity, lost "
            "from consumer_groups left join _group_totals using (group_name) "
            f"where topic = ? order by group_name limit {LINES}",
            (name,),
        ),
        "groups_total": total(
            rows, "select count(*) from consumer_groups where topic = ?", (name,)
        ),
    }


def _named(rows: Rows, name: SqlName) -> bool:
    """Does consumer metadata refer to this topic?"""
    return any(
        total(rows, f"select exists (select 1 from {table} where topic = ?)", (name,))
        for table in ("lifecycle_records", "snapshots", "committed_offsets")
    )


def partition(rows: Rows, name: SqlName, number: int | str, page: int = 1) -> Object | None:
    """The JSON document that describes a partition.

    The result is ``None`` if the database does not contain the partition. A partition can exist
    without files if it is declared or has committed offsets. The values that would come from its
    files are then null.
    """
    address = (name, number)
    found = first(
        rows,
        f"select {_PARTITION}, {TORN_TAIL} as torn_tail from partitions "
        "where topic = ? and partition = ?",
        address,
    )
    if found is None:
        if not _expected(rows, name, number):
            return None
        found = dict.fromkeys((*_PARTITION.split(", "), "torn_tail"))
        found |= {"partition": plain("partition", number)}
    where = "s.topic = ? and s.partition = ?"
    count = total(rows, f"select count(*) from segments as s where {where}", address)
    position = paged(page, count, PARTS)
    return {
        **found,
        "topic": from_name(name),
        "segments": objects(
            rows,
            "select s.file_id, f.path, s.base_offset, s.state, s.active, s.compacted, s.size, "
            "s.ends, s.end_position, s.first_offset, s.last_offset, s.records, "
            "s.control_records, "
            "s.previous_last, s.seam, s.records - s.reachable_records as unreachable_records "
            f"from segments as s join files as f on f.file_id = s.file_id where {where} "
            f"order by s.state desc, s.base_offset limit {PARTS} offset {position['skipped']}",
            address,
        ),
        "segments_total": count,
        **position,
        **(
            if_known(lambda: blocking(rows, "topic = ? and partition = ?", address))
            or _UNKNOWN_BLOCKING
        ),
        **(if_known(lambda: _damage(rows, address)) or {"damage": None, "damage_total": None}),
        **(if_known(lambda: _committed(rows, address)) or dict.fromkeys(_OF_GROUPS)),
        **partial_note(rows),
        **findings_where(
            rows,
            "f.file_id in (select file_id from files where topic = ? and partition = ?)",
            address,
        ),
    }


def _damage(rows: Rows, address: tuple[SqlName, int | str]) -> Object:
    source = "from damage where topic = ? and partition = ?"
    return {
        "damage": objects(
            rows,
            f"select kind, first_offset, last_offset, records {source} "
            f"order by first_offset limit {LINES}",
            address,
        ),
        "damage_total": total(rows, f"select count(*) {source}", address),
    }


_OF_GROUPS: Final = ("committed", "committed_total", "uncommitted", "uncommitted_total")


def _committed(rows: Rows, address: tuple[SqlName, int | str]) -> Object:
    source = "from committed_offsets where topic = ? and partition = ?"
    return {
        "committed": objects(
            rows,
            f"select group_name, committed_offset, unread, unreachable, place, disputed {source} "
            f"order by committed_offset limit {LINES}",
            address,
        ),
        "committed_total": total(rows, f"select count(*) {source}", address),
        **uncommitted(rows, "topic = ? and partition = ?", address),
    }


def _expected(rows: Rows, name: SqlName, number: int | str) -> bool:
    """Is the partition declared, or does a group read it?"""
    known = total(
        rows,
        "select exists (select 1 from group_partitions where topic = ?1 and partition = ?2) "
        "or exists (select 1 from topics where topic = ?1 and declared_partitions > ?2) "
        "or exists (select 1 from offset_history where topic = ?1 and partition = ?2)",
        (name, number),
    )
    return bool(known)


#: Maximum number of items of each kind in a diagram: segments, damaged ranges, committed offsets.
DRAWN: Final = 5000


def outline(rows: Rows, name: SqlName, number: int | str) -> Object:
    """The segments, damaged ranges and committed offsets that the diagram of a partition shows."""
    address = (name, number)
    where = f"where topic = ? and partition = ? order by {{}} limit {DRAWN}"
    damage = f"select kind, first_offset, last_offset from damage {where.format('first_offset')}"
    committed = f"select committed_offset from committed_offsets {where.format('committed_offset')}"
    return {
        "segments": objects(
            rows,
            "select base_offset, first_offset, last_offset, previous_last, active, state, "
            f"compacted, seam from segments {where.format('state desc, base_offset')}",
            address,
        ),
        "damage": if_known(lambda: objects(rows, damage, address)) or [],
        "committed": if_known(lambda: objects(rows, committed, address)) or [],
    }
