"""The JSON documents for the aggregates of an event-sourcing topic."""

from __future__ import annotations

from typing import Final

from cursus.formats.metadata import aggregate_files
from inspect_db.db.record_reader import EvidenceReader, ReadRefused, Rows, read
from inspect_db.pages import LINES, Object, first, objects, payloads, total
from inspect_db.pages.pagination import Choice, Listing
from inspect_db.pages.record_list import Place, Wanted, record_list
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
_OF: Final = "where topic = ? and partition = ? and key = ?"


def aggregates(rows: Rows, topic: SqlName, choice: Choice) -> Object | None:
    """A page of the aggregates of a topic, or ``None`` if the topic is unknown."""
    if not total(rows, "select count(*) from topics where topic = ?", (topic,)):
        return None
    return {"topic": from_name(topic), **_LIST.read(rows, choice, (topic,))}


def aggregate(
    rows: Rows,
    reader: EvidenceReader | None,
    address: tuple[SqlName, SqlNumber, SqlName],
    place: Place | None,
) -> Object | None:
    """The newest events and the snapshots of a key in a partition, or ``None`` if it has none."""
    topic, partition, key = address
    known = first(rows, f"select version from aggregates {_OF}", address)
    snapshots = objects(
        rows,
        "select version, payload_bytes, current, file_id, position, length "
        f"from aggregate_snapshots {_OF} order by current desc, version desc, position desc "
        f"limit {LINES}",
        address,
    )
    if known is None and not snapshots:
        return None
    wanted = Wanted(place=place, newest=True, key=key)
    return {
        "topic": from_name(topic),
        "partition": int(partition),
        "key": from_name(key),
        "version": known and known["version"],
        "events": record_list(rows, reader, topic, partition, wanted),
        "gaps": objects(
            rows, f"select expected, found from aggregate_gaps {_OF} limit {LINES}", address
        ),
        "snapshots": [item | _saved_state(rows, reader, key, item) for item in snapshots],
        "snapshots_total": total(rows, f"select count(*) from aggregate_snapshots {_OF}", address),
    }


def _saved_state(
    rows: Rows, reader: EvidenceReader | None, key: SqlName, snapshot: Object
) -> Object:
    if reader is None:
        return {"payload": None, "refused": None}
    size = snapshot["payload_bytes"]
    # In both formats, the payload follows the key with its length, the version, and its own length.
    named = 2 + len(key.encode() if isinstance(key, str) else key)
    start = snapshot["position"] + named + aggregate_files.VERSION_LENGTH.size
    try:
        found = read(rows, reader, snapshot["file_id"], start, min(size, payloads.SHOWN))
    except ReadRefused as error:
        return {"payload": None, "refused": str(error)}
    return {"payload": payloads.excerpt(found.data if found else b""), "refused": None}


def near(rows: Rows, topic: SqlName, key: SqlName) -> list[Object]:
    """The aggregates of a topic that come just before and after a key, in any partition."""
    sql = "select key, partition from aggregates where topic = ? and key {} ? order by key {}"
    before = objects(rows, f"{sql.format('<', 'desc')} limit 2", (topic, key))
    return before[::-1] + objects(rows, f"{sql.format('>=', 'asc')} limit 3", (topic, key))
