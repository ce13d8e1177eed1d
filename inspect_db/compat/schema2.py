"""The step from schema 2 to 4: ``from_2.sql``, and the part of it that needs Python.

Schema 2 has no ranges of damaged offsets and no counts of unread records. The code of a build
computes them here, from the stored offsets instead of the log directory.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterator
from typing import Any, Final

import apsw
import numpy as np

from cursus.formats import timestamps
from cursus.replay.interfaces import SegmentRef, SegmentScan
from cursus.replay.verdicts import CAUSES
from inspect_db.offsets.offset_runs import OffsetRuns, RecordKind
from inspect_db.offsets.partition_offsets import LiveSegment, partition_offsets
from inspect_db.schema import script
from inspect_db.values import from_number, from_number_or_none, number, time_text
from inspect_db.values import name as stored_name

_TABLES: Final = """
create table damage (topic, partition, kind, first_offset, last_offset, records);
create temp table _reached (file_id integer primary key, bytes, records);
create temp table _log_ends (topic, partition, log_end, missing_offsets, damaged_offsets);
create temp table _unread as
select group_name, topic, partition, committed_offset, 'no_log' as place, 0 as unread,
    0 as unreachable
from replayed_offsets;
create index temp._unread_by_partition on _unread (topic, partition, group_name);
create index _segments_in_order on segments (topic, partition, base_offset);
"""
_PARTITIONS: Final = """
select topic, partition, hwm_checkpoint,
    internal or event_sourcing or (cleanup_policy = 'compact' and revision = 1),
    records_mode = 'all' or (records_mode = 'internal' and internal)
from partitions
left join topics using (topic)
cross join build
"""
_SEGMENTS: Final = """
select file_id, base_offset, size, active, deleted, compacted, ends, end_position,
    not (compacted or ends = 'damaged' or coalesce(control, 0) or file_id in (
        select file_id from findings where severity = 'error' and file_id is not null
    ))
from segments
left join segment_sums using (file_id)
where topic = ? and partition = ?
order by base_offset
"""
#: Both statements give the position, length, first and last offset, and kind of parts of a segment.
_RECORDS: Final = """
select position, length, record_offset, record_offset, control_type is not null
from record_rows
cross join record_shapes using (shape_id)
where file_id = ?
order by position
"""
_OUTLINE: Final = """
select 0, end_position, first_offset, last_offset, 0
from segments
where file_id = ?1 and record_count > 0
union all
select position, length, first_offset, last_offset, 0 from unreachable_runs where file_id = ?1
order by 1
"""


def convert(copy: apsw.Connection) -> None:
    """Move the data of schema 2 into the tables of schema 4."""
    for (view,) in _rows(copy, "select name from sqlite_schema where type = 'view'"):
        if re.fullmatch(r"check_q\d+|cm_[a-z_]+", view):
            copy.execute(f"drop view {view}")
    copy.execute(_TABLES)
    for topic, partition, hwm, keeps_head, has_records in _rows(copy, _PARTITIONS):
        _partition(copy, (topic, partition), from_number_or_none(hwm), keeps_head, has_records)
    functions: dict[str, Any] = {
        "cause_of": CAUSES.get,
        "long_time": _long_time,
        "unix_time": lambda nanoseconds: time_text(timestamps.from_unix_ns(nanoseconds)),
        "short_digest": _short_digest,
    }
    for name, function in functions.items():
        copy.create_scalar_function(name, function, 1, deterministic=True)
    statements = script("compat", "from_2.sql")
    replaced = sorted(set(re.findall(r"\b_old_([a-z_]+)", statements)))
    for table in replaced:
        copy.execute(f"alter table {table} rename to _old_{table}")
    copy.execute(statements)
    for table in replaced:
        copy.execute(f"drop table _old_{table}")
    if copy.execute("select payload_bytes from build").get:
        # Schema 2 stored every payload as a BLOB, which the JSON functions do not read as text.
        copy.create_scalar_function("stored_name", _stored_name, 1, deterministic=True)
        copy.execute(
            "alter table _record_rows rename payload to blob_payload;"
            "alter table _record_rows add payload any;"
            "update _record_rows set payload = stored_name(blob_payload)"
        )


def _stored_name(*values: Any) -> Any:
    return None if values[0] is None else stored_name(values[0])


def _rows(copy: apsw.Connection, sql: str, *values: Any) -> list[Any]:
    return copy.execute(sql, values).fetchall()


def _long_time(text: str) -> str | None:
    try:
        return time_text(timestamps.parse(text))
    except ValueError:
        return None  # schema 2 stores a bare number if the year is out of range


def _short_digest(data: bytes) -> int:
    return int.from_bytes(hashlib.blake2b(data, digest_size=8).digest(), "big", signed=True)


def _partition(
    copy: apsw.Connection,
    key: tuple[Any, Any],
    hwm: int | None,
    keeps_head: bool,
    has_records: bool,
) -> None:
    live = []
    exact = True
    for row in _rows(copy, _SEGMENTS, *key):
        file_id, base, size, active, deleted, compacted, ends, end, one_run = row
        # Only the role of the segment and the end of its scan matter here.
        ref = SegmentRef("", "", 0, from_number(base), size, active, deleted, compacted, False)
        scan = SegmentScan(ref, ends, end, None, None, 0, 0, ())
        parts = copy.execute(_RECORDS if has_records and not one_run else _OUTLINE, (file_id,))
        segment = LiveSegment.of(scan, _runs(parts, end))
        copy.execute(
            "insert into _reached select file_id, ?, min(?, record_count) from segments "
            "where file_id = ?",
            (segment.reached.bytes, number(segment.reached.records), file_id),
        )
        if not deleted:
            live.append(segment)
            exact = exact and (has_records or one_run)
    log = partition_offsets(live, keeps_head=keeps_head, hwm=hwm)
    copy.execute(
        "insert into _log_ends values (?, ?, ?, ?, ?)",
        (*key, *map(number, (log.log_end, log.count("missing"), log.count("damaged")))),
    )
    copy.executemany(
        "insert into damage values (?, ?, ?, ?, ?, ?)",
        [(*key, kind, *map(number, (low, high, high - low + 1))) for kind, low, high in log.damage],
    )
    commits = "select rowid, committed_offset from _unread where topic = ? and partition = ?"
    for rowid, stored in _rows(copy, commits, *key):
        offset = from_number(stored)
        counts = (log.unread(offset), log.unreachable(offset)) if exact else (None, None)
        copy.execute(
            "update _unread set place = ?, unread = ?, unreachable = ? where rowid = ?",
            (log.place(offset), *counts, rowid),
        )


def _runs(parts: Iterator[Any], first_damage: int) -> OffsetRuns:
    """Join adjacent parts of a segment whose offsets are consecutive."""
    runs: list[list[int]] = []
    end = 0
    for position, length, low, high, kind in parts:
        first = from_number(low)
        last = max(first, from_number(high))
        damaged = position != end or position == first_damage
        if runs and not damaged and (runs[-1][1] + 1, runs[-1][3]) == (first, kind):
            runs[-1][1] = last
        else:
            runs.append([first, last, position, kind, damaged])
        end = position + length
    firsts, lasts, positions, kinds, after_damage = np.array(runs, np.uint64).reshape(-1, 5).T
    return OffsetRuns(
        [RecordKind(), RecordKind(control=True)],
        firsts,
        lasts,
        positions.astype(np.int64),
        kinds.astype(np.int32),
        np.zeros(len(kinds), np.int64),
        after_damage.astype(np.bool_),
        end,
    )
