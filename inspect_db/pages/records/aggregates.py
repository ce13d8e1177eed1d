"""Create the JSON documents for the aggregates of an event-sourcing topic.

An aggregate is the sequence of events with one key in one partition. A snapshot stores the state of
an aggregate at one version. :mod:`inspect_db.datasette.views` calls these functions.

``reader`` reads bytes from the log directory, if the server has one. ``from_name`` converts a
stored name to text.
"""

from functools import partial
from typing import Final

from inspect_db.db.record_reader import (
    EvidenceReader,
    ReadRefused,
    SqlConnection,
    read_snapshot_payload,
)
from inspect_db.pages import LIST_LIMIT, JsonObject, fetch_all, fetch_int, fetch_list, fetch_one
from inspect_db.pages.pagination import Listing, ListOptions
from inspect_db.pages.records import payloads
from inspect_db.pages.records.record_list import RecordLocation, RecordSelection, list_records
from inspect_db.pages.time_span import ALL_TIMES, TimeSpan
from inspect_db.values import SqlName, SqlNumber, from_name

_LIST: Final = Listing(
    "key, partition, version, exists (select 1 from aggregate_gaps as g "
    "where (g.topic, g.partition, g.key) = (a.topic, a.partition, a.key)) as has_gaps",
    "aggregates as a",
    searched="key",
    key="key, partition",
    sorts={"key": "key", "-version": "version", "partition": "partition"},
    where="topic = ?",
)
_WHERE_AGGREGATE: Final = "where topic = ? and partition = ? and key = ?"


def list_aggregates(
    connection: SqlConnection, topic: SqlName, options: ListOptions
) -> JsonObject | None:
    """A page of the aggregates of a topic, or ``None`` if the topic is unknown."""
    if not fetch_int(connection, "select count(*) from topics where topic = ?", (topic,)):
        return None
    return {"topic": from_name(topic), **_LIST.read(connection, options, (topic,))}


def describe_aggregate(
    connection: SqlConnection,
    reader: EvidenceReader | None,
    aggregate_id: tuple[SqlName, SqlNumber, SqlName],
    start: RecordLocation | None,
    span: TimeSpan = ALL_TIMES,
) -> JsonObject | None:
    """The newest events and the snapshots of a key in a partition, or ``None`` if it has none.

    The list of events begins at ``start``. In ``gaps``, the versions from ``expected`` up to, but
    not including, ``found`` are missing. A snapshot is ``current`` if a broker uses it.
    """
    topic, partition, key = aggregate_id
    current = fetch_one(
        connection, f"select version from aggregates {_WHERE_AGGREGATE}", aggregate_id
    )
    snapshots = fetch_all(
        connection,
        "select version, payload_bytes, current, file_id, position, length "
        f"from aggregate_snapshots {_WHERE_AGGREGATE} "
        f"order by current desc, version desc, position desc limit {LIST_LIMIT}",
        aggregate_id,
    )
    if current is None and not snapshots:
        return None
    selection = RecordSelection(location=start, newest=True, key=key, span=span)
    return {
        "topic": from_name(topic),
        "partition": int(partition),
        "key": from_name(key),
        "version": current and current["version"],
        "events": list_records(connection, reader, topic, partition, selection),
        **fetch_list(
            connection,
            "gaps",
            f"select expected, found from aggregate_gaps {_WHERE_AGGREGATE}",
            aggregate_id,
        ),
        "snapshots": [item | _describe_payload(connection, reader, item) for item in snapshots],
        "snapshots_total": fetch_int(
            connection, f"select count(*) from aggregate_snapshots {_WHERE_AGGREGATE}", aggregate_id
        ),
    }


def _describe_payload(
    connection: SqlConnection, reader: EvidenceReader | None, snapshot: JsonObject
) -> JsonObject:
    """Read the beginning of a snapshot's payload, or return in ``refused`` why that failed."""
    if reader is None:
        return {"payload": None, "refused": None}
    size = snapshot["payload_bytes"]
    read = partial(
        read_snapshot_payload, connection, reader, snapshot["file_id"], snapshot["position"]
    )
    try:
        data = read(payloads.MAX_SHOWN_BYTES) or b""
        if payloads.needs_rest(data, size):
            data = read(size) or b""
    except ReadRefused as error:
        return {"payload": None, "refused": str(error)}
    return {"payload": payloads.excerpt(data, size), "refused": None}


def find_adjacent_aggregates(
    connection: SqlConnection, topic: SqlName, key: SqlName
) -> list[JsonObject]:
    """The aggregates of a topic that come just before and after a key, in any partition."""
    sql = "select key, partition from aggregates where topic = ? and key {} ? order by key {}"
    before = fetch_all(connection, f"{sql.format('<', 'desc')} limit 2", (topic, key))
    return before[::-1] + fetch_all(connection, f"{sql.format('>=', 'asc')} limit 3", (topic, key))
