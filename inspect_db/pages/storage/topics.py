"""Create the JSON documents for the list of topics, for one topic, and for one partition.

They have the definition from the manifest, the segments, the damage and the consumer groups. A
record is *unreachable* if it is intact, but comes after damage at which a broker stops reading.

``from_name`` converts a stored name to text. If the database was built from only a part of a log
directory, ``read_if_available`` returns ``None`` for a query that reads a missing table, and
``read_partial_note`` adds a note that says so.

In the documents, ``parts`` are partitions, and ``data_records`` are records other than transaction
markers. ``blocking`` lists the transactions at which read-committed consumers wait. Of a segment,
``ends`` says how the file ends (such as ``clean`` or ``torn``), ``previous_last`` is the last
offset before it, and ``seam`` says how it follows that offset (such as ``contiguous`` or ``gap``).
"""

import json
from dataclasses import replace
from typing import Final

from cursus import layout
from inspect_db.db.record_reader import SqlConnection
from inspect_db.pages import (
    LIST_LIMIT,
    POSITION_PROBLEM,
    JsonObject,
    decode_stored,
    fetch_all,
    fetch_int,
    fetch_one,
    list_findings_where,
    list_uncommitted,
    put_problems_first,
    read_if_available,
    read_partial_note,
)
from inspect_db.pages.consumers.problems import HAS_PROBLEM, READS_TOPIC
from inspect_db.pages.pagination import Listing, ListOptions, locate_page
from inspect_db.pages.storage.lost_offsets import Jumps, list_lost
from inspect_db.pages.storage.problems import (
    DAMAGED_PARTITIONS,
    PARTITION_HAS_ERRORS,
    PARTITION_PROBLEM,
    SEGMENT_HAS_ERRORS,
    SEGMENT_PROBLEM,
    TOPIC_HAS_ERRORS,
    TOPIC_PROBLEM,
    TORN_TAIL,
)
from inspect_db.pages.transactions import list_blocking
from inspect_db.schema.coverage import coverage_of
from inspect_db.sql.default_group import read_lag_of_other_groups
from inspect_db.sql.result_cache import run_cached
from inspect_db.values import SqlName, from_name, to_sql_name

#: Maximum number of partitions or segments on one page.
ROWS_PER_PAGE: Final = 100
#: The columns of a partition. ``hwm_checkpoint`` is the high watermark on disk, and
#: ``hwm_effective`` the one after startup.
_PARTITION: Final = (
    "topic, partition, log_start, log_end, next_offset, hwm_checkpoint, hwm_effective, "
    "live_segments, deleted_segments, live_records, unreachable_records, missing_offsets, "
    "damaged_offsets, cut_position, readable, data_records, unreachable_data_records"
)
#: Reports have no times of commits, so a build from reports stores the year 1 in ``_topic_totals``.
LAST_ACTIVITY: Final = "iif(last_activity >= '0002', last_activity, null)"
#: For each partition, the last record that has a time, and whether nothing was written after it.
_LAST_APPENDS: Final = """
with timed as (
    select partition, max(u.last_offset) + 1 as end_offset, second
    from segments as s cross join _record_runs as u using (file_id)
    where topic = ?1 and state = 'live' and last_position = (
        select last_position from _record_runs where file_id = s.file_id and +second is not null
        order by last_position desc limit 1
    )
    group by partition
)
select strftime('%Y-%m-%dT%H:%M:%S.000000000Z', second, 'unixepoch') as appended_at,
       readable and coalesce(end_offset, 0)
           >= max(log_end + unreachable_records, coalesce(hwm_checkpoint, 0)) as is_last
from partitions left join timed using (partition) where topic = ?1
"""


#: The list of topics. ``lifecycle_epoch`` counts the truncations of a topic according to the
#: manifest, and ``marker_epoch`` according to the epoch file in its directory.
TOPICS: Final = Listing(
    "t.topic, t.state, t.declared, t.declared_partitions, t.partitions_on_disk, "
    "t.missing_partitions, t.undeclared_partitions, "
    "t.segments, t.lifecycle_epoch, t.marker_epoch, t.cleanup_policy, "
    f"s.bytes, s.records, s.data_records, s.groups, s.lag, {LAST_ACTIVITY} as last_activity, "
    f"exists (select 1 {DAMAGED_PARTITIONS}) as damaged, {TOPIC_HAS_ERRORS} as has_errors, "
    f"(select coalesce(min({TORN_TAIL}), 0) {DAMAGED_PARTITIONS}) as torn_tail",
    "topics as t join _topic_totals as s using (topic)",
    searched="t.topic",
    key="t.topic",
    sorts={
        "-bytes": "s.bytes",
        "name": "t.topic",
        "-partitions": "t.partitions_on_disk",
        "-records": "s.data_records",
        "-lag": "s.lag",
        "-activity": LAST_ACTIVITY,
    },
    filters={
        "behind": "s.lag > 0",
        "undeclared": "t.declared = 0",
        "incomplete": "t.missing_partitions > 0",
        "troubled": TOPIC_PROBLEM,
    },
    problem=TOPIC_PROBLEM,
)


def list_without_unused_lag(connection: SqlConnection, options: ListOptions) -> JsonObject:
    """One page of :data:`TOPICS`, in which the lag of an unused default group does not count."""
    lags = read_if_available(lambda: run_cached(read_lag_of_other_groups, connection))
    if lags is None:
        return TOPICS.read(connection, options)
    source = (
        "topics as t join (select topic, bytes, records, data_records, groups, last_activity, "
        "iif(key is null, lag, value) as lag from _topic_totals "
        "left join (select distinct key, value from json_each(?)) on key = topic"
        ") as s using (topic)"
    )
    return replace(TOPICS, source=source).read(connection, options, (lags,))


def count_unreachable(connection: SqlConnection) -> dict[str, int]:
    """The number of unreachable records of each topic that has any."""
    sql = (
        "select topic, sum(coalesce(unreachable_data_records, unreachable_records)) as records "
        "from partitions where unreachable_records group by topic"
    )
    topics = read_if_available(lambda: fetch_all(connection, sql))
    return {item["topic"]: item["records"] for item in topics or ()}


def read_directory_epoch(
    connection: SqlConnection, name: SqlName, *, may_list_files: bool = True
) -> int | None:
    """Return the lifecycle epoch according to a topic's directory, or ``None`` if it is unknown.

    An orphan has no other epoch. The first truncation creates the epoch file, so a directory
    without that file is in epoch 1. An unreadable file, or partial evidence, proves nothing.
    """
    topic = fetch_one(
        connection, "select marker_epoch, segments from topics where topic = ?", (name,)
    )
    if topic and topic["marker_epoch"] is not None:
        return int(topic["marker_epoch"])
    # Without segments, the directory may be absent, or impossible to list.
    if not (topic and topic["segments"] and may_list_files) or coverage_of(connection):
        return None
    path = to_sql_name(layout.topic_file(from_name(name), layout.LIFECYCLE_EPOCH))
    has_file = fetch_int(connection, "select count(*) from files where path = ?", (path,))
    return None if has_file else 1


def describe_topic(
    connection: SqlConnection, name: SqlName, page: int = 1, *, is_known: bool = False
) -> JsonObject | None:
    """The JSON document that describes a topic.

    The result is ``None`` if the database does not contain the topic. If only consumer metadata
    refers to a topic, or it ``is_known`` only from the history of operations, its document has no
    definition and no partitions.
    """
    definition = fetch_one(
        connection,
        "select declared, state, lifecycle_epoch, marker_epoch, revision, declared_partitions, "
        "missing_partitions, undeclared_partitions, "
        "partitions_on_disk, replication_factor, idempotent, event_sourcing, cleanup_policy, "
        "partitioner, auth_policy, retention_hours, retention_bytes, read_acl, write_acl, "
        "min_in_sync_replicas, instance_id, truncate_revision, truncate_epoch, aggregate_replay, "
        "retention_time, snapshot_retention from topics where topic = ?",
        (name,),
    )
    for key in ("read_acl", "write_acl"):
        if definition and definition[key] is not None:
            definition[key] = json.loads(definition[key])
    count = fetch_int(connection, "select count(*) from partitions where topic = ?", (name,))
    page_info = locate_page(page, count, ROWS_PER_PAGE)
    first = put_problems_first(PARTITION_PROBLEM, count, ROWS_PER_PAGE)
    partitions = fetch_all(
        connection,
        f"select {_PARTITION}, {TORN_TAIL} as torn_tail, {PARTITION_HAS_ERRORS} as has_errors, "
        "(select coalesce(sum(size), 0) from segments as s "
        "where (s.topic, s.partition) = (p.topic, p.partition)) as bytes from partitions as p "
        f"where topic = ? order by {first}partition "
        f"limit {ROWS_PER_PAGE} offset {page_info['skipped']}",
        (name,),
    )
    if (
        definition is None
        and not partitions
        and not is_known
        and not read_if_available(lambda: _is_in_consumer_metadata(connection, name))
    ):
        return None
    sums = fetch_one(
        connection,
        "select count(*) as segments, coalesce(sum(size), 0) as bytes, "
        "iif(count(*), sum(payload_bytes), 0) as payload_bytes, "
        "max(largest_record) as largest_record from segments where topic = ?",
        (name,),
    )
    return {
        "topic": from_name(name),
        "definition": definition,
        "parts": partitions,
        "parts_total": count,
        "missing": list_missing_partitions(connection, name)
        if definition and definition["missing_partitions"] and not page_info["skipped"]
        else [],
        **page_info,
        "records": fetch_int(
            connection,
            "select coalesce(sum(live_records), 0) from partitions where topic = ?",
            (name,),
        ),
        "data_records": fetch_int(
            connection, "select total(data_records) from _topic_totals where topic = ?", (name,)
        ),
        "sums": sums,
        **(
            read_if_available(lambda: _list_groups(connection, name))
            or {"groups": None, "groups_total": None}
        ),
        **(
            read_if_available(lambda: list_blocking(connection, "topic = ?", (name,)))
            or _UNKNOWN_BLOCKING
        ),
        **list_findings_where(
            connection, "f.file_id in (select file_id from files where topic = ?)", (name,)
        ),
        **list_lost(connection, name),
        **read_partial_note(connection),
        "directory_epoch": read_directory_epoch(connection, name),
    }


#: The segment of a long loss has a compaction marker too.
_IS_COMPACTED: Final = """s.compacted and not exists (
    select 1 from lost_offsets as l where (l.topic, l.partition) = (s.topic, s.partition)
        and l.first_offset <= s.base_offset and l.last_offset >= s.last_offset
) as compacted"""
_UNKNOWN_BLOCKING: Final = dict.fromkeys(("blocking", "blocking_total"))


def read_last_append(connection: SqlConnection, topic: SqlName) -> JsonObject:
    """When the topic was last written. This needs permission to view ``records``.

    ``last_appended_at`` is ``None`` if the last record of any partition has no time, or is gone.
    The topic may then have been written after ``last_known_appended_at``.
    """
    partitions = read_if_available(lambda: fetch_all(connection, _LAST_APPENDS, (topic,))) or []
    known = max(filter(None, (item["appended_at"] for item in partitions)), default=None)
    is_exact = (
        known
        and all(item["is_last"] for item in partitions)
        and not list_missing_partitions(connection, topic)
    )
    return {"last_appended_at": known if is_exact else None, "last_known_appended_at": known}


def list_missing_partitions(connection: SqlConnection, topic: SqlName) -> list[int]:
    """The first declared partitions that have no live segment."""
    cursor = connection.execute(
        "with recursive n (n) as (select 0 union all select n + 1 from n "
        "where n + 1 < (select declared_partitions from topics where topic = ?1)) "
        "select n from n where not exists (select 1 from partitions "
        f"where topic = ?1 and partition = n and live_segments) limit {LIST_LIMIT}",
        (topic,),
    )
    return [partition for (partition,) in cursor.fetchall()]


def _list_groups(connection: SqlConnection, name: SqlName) -> JsonObject:
    """List the groups of a topic. ``lost`` counts a group's partitions whose log is missing."""
    values = {"topic": name}
    sql = f"select count(*) from consumer_groups as g where {READS_TOPIC}"
    (count,) = connection.execute(sql, values).fetchone()
    first = put_problems_first(f"iif({HAS_PROBLEM}, 2, lag > 0)", count)
    return {
        "groups": fetch_all(
            connection,
            "select group_name, state, epoch, partition_count, lag, last_activity, lost, "
            "damage_ahead from consumer_groups as g left join _group_totals as s "
            f"using (group_name) where {READS_TOPIC} "
            f"order by {first}group_name limit {LIST_LIMIT}",
            values,
        ),
        "groups_total": count,
    }


def _is_in_consumer_metadata(connection: SqlConnection, name: SqlName) -> bool:
    """Does consumer metadata refer to this topic?"""
    return any(
        fetch_int(connection, f"select exists (select 1 from {table} where topic = ?)", (name,))
        for table in ("lifecycle_records", "snapshots", "committed_offsets")
    )


def describe_partition(
    connection: SqlConnection, name: SqlName, number: int | str, page: int = 1
) -> JsonObject | None:
    """The JSON document that describes a partition.

    The result is ``None`` if the database does not contain the partition. A partition can exist
    without files if it is declared or has committed offsets. The values that would come from its
    files are then null.
    """
    topic_partition = (name, number)
    summary = fetch_one(
        connection,
        f"select {_PARTITION}, {TORN_TAIL} as torn_tail from partitions "
        "where topic = ? and partition = ?",
        topic_partition,
    )
    if summary is None:
        if not _is_expected(connection, name, number):
            return None
        summary = dict.fromkeys((*_PARTITION.split(", "), "torn_tail"))
        summary |= {"partition": decode_stored("partition", number)}
    where = "s.topic = ? and s.partition = ?"
    count = fetch_int(
        connection, f"select count(*) from segments as s where {where}", topic_partition
    )
    page_info = locate_page(page, count, ROWS_PER_PAGE)
    first = put_problems_first(SEGMENT_PROBLEM, count, ROWS_PER_PAGE)
    return {
        **summary,
        "topic": from_name(name),
        "segments": fetch_all(
            connection,
            "select s.file_id, f.path, s.base_offset, s.state, s.active, s.size, "
            f"{_IS_COMPACTED}, "
            "s.ends, s.end_position, s.first_offset, s.last_offset, s.records, "
            f"s.control_records, {SEGMENT_HAS_ERRORS} as has_errors, "
            "s.previous_last, s.seam, s.records - s.reachable_records as unreachable_records "
            f"from segments as s join files as f on f.file_id = s.file_id where {where} "
            f"order by {first}s.state desc, s.base_offset "
            f"limit {ROWS_PER_PAGE} offset {page_info['skipped']}",
            topic_partition,
        ),
        "segments_total": count,
        **page_info,
        **(
            read_if_available(
                lambda: list_blocking(connection, "topic = ? and partition = ?", topic_partition)
            )
            or _UNKNOWN_BLOCKING
        ),
        **list_lost(connection, name, number),
        **_list_ranges(connection, "damage", "kind, records", topic_partition),
        **_list_ranges(
            connection, "removals", "cause, removed_at, exceeded_limit", topic_partition
        ),
        **(
            read_if_available(lambda: _list_committed(connection, topic_partition))
            or dict.fromkeys(_COMMITTED_KEYS)
        ),
        **read_partial_note(connection),
        **list_findings_where(
            connection,
            "f.file_id in (select file_id from files where topic = ? and partition = ?)",
            topic_partition,
        ),
    }


def _list_ranges(
    connection: SqlConnection, table: str, columns: str, topic_partition: tuple[SqlName, int | str]
) -> JsonObject:
    """List the first ranges of offsets that a table has for a partition, with further columns."""
    source = f"from {table} where topic = ? and partition = ?"
    sql = f"select first_offset, last_offset, {columns} {source} order by 1 limit {LIST_LIMIT}"
    ranges = read_if_available(lambda: fetch_all(connection, sql, topic_partition))
    if ranges is None:
        return {table: None, f"{table}_total": None}
    total = fetch_int(connection, f"select count(*) {source}", topic_partition)
    return {table: ranges, f"{table}_total": total}


_COMMITTED_KEYS: Final = ("committed", "committed_total", "uncommitted", "uncommitted_total")


def _list_committed(
    connection: SqlConnection, topic_partition: tuple[SqlName, int | str]
) -> JsonObject:
    """List the groups of a partition, with and without a committed offset.

    ``place`` says whether the offset is in the log, below its start, or beyond its end.
    ``disputed`` is 1 if the group has two conflicting offset histories on disk.
    """
    source = "from committed_offsets where topic = ? and partition = ?"
    count = fetch_int(connection, f"select count(*) {source}", topic_partition)
    first = put_problems_first(POSITION_PROBLEM, count)
    return {
        "committed": fetch_all(
            connection,
            f"select group_name, committed_offset, unread, unreachable, place, disputed {source} "
            f"order by {first}committed_offset limit {LIST_LIMIT}",
            topic_partition,
        ),
        "committed_total": count,
        **list_uncommitted(connection, "topic = ? and partition = ?", topic_partition),
    }


def _is_expected(connection: SqlConnection, name: SqlName, number: int | str) -> bool:
    """Is the partition declared, or does a group read it?"""
    exists = fetch_int(
        connection,
        "select exists (select 1 from group_partitions where topic = ?1 and partition = ?2) "
        "or exists (select 1 from topics where topic = ?1 and declared_partitions > ?2) "
        "or exists (select 1 from offset_history where topic = ?1 and partition = ?2)",
        (name, number),
    )
    return bool(exists)


#: Maximum number of items of each kind in a diagram: segments, damaged ranges, committed offsets.
MAX_DRAWN: Final = 5000


def read_diagram_data(connection: SqlConnection, name: SqlName, number: int | str) -> JsonObject:
    """The segments, damaged ranges and committed offsets that the diagram of a partition shows."""
    topic_partition = (name, number)
    # Each query fills in the ``{}`` with its own sort order.
    where = f"where topic = ? and partition = ? order by {{}} limit {MAX_DRAWN}"
    # A loss that retention has passed can be so far back that the log would shrink to a line.
    recent = (
        "select d.* from (select topic, partition, kind, first_offset, last_offset from damage "
        "union all select topic, partition, 'missing', first_offset, last_offset from lost_offsets"
        ") as d join partitions as p using (topic, partition) "
    )
    recent += "where d.last_offset + 1 >= p.base_offset + 0"
    damage = f"select kind, first_offset, last_offset from ({recent}) {where.format('2')}"
    committed = f"select committed_offset from committed_offsets {where.format('committed_offset')}"
    return {
        "segments": fetch_all(
            connection,
            "select base_offset, first_offset, last_offset, previous_last, active, state, "
            f"{_IS_COMPACTED}, seam from segments as s {where.format('state desc, base_offset')}",
            topic_partition,
        ),
        "jumps": Jumps(connection, name).by_partition.get(int(number), []),
        "damage": read_if_available(lambda: fetch_all(connection, damage, topic_partition)) or [],
        "committed": read_if_available(lambda: fetch_all(connection, committed, topic_partition))
        or [],
    }
