"""Prepare a database of schema 2 for ``004.sql``, the only script that needs more than SQL.

This module defines the functions of that script, and computes what the script needs and
schema 2 did not store: the ranges of damaged offsets, and the number of records that each group has
not read. It rebuilds the runs of consecutive offsets of each segment from the stored rows, because
the log directory may be gone, and passes them to the code that a build uses
(:mod:`inspect_db.offsets.partition_offsets`).

For example, a segment has offsets 0 to 4, damaged bytes, and then offsets 7 to 9. The table
``damage`` gets 5 to 6 as *damaged*, and 7 to 9 as *unreachable*: these records are intact, but a
broker stops reading before them. ``_unread`` gets a row for each committed offset, whose ``place``
says whether it is in its log, below the start or beyond the end, or whether there is ``no_log``.
"""

import hashlib
import re
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

import apsw
import numpy as np

from cursus.formats import timestamps
from cursus.replay.interfaces import SegmentRef, SegmentScan
from cursus.replay.verdicts import CAUSES
from inspect_db.migrations.names import read_script
from inspect_db.offsets.offset_runs import OffsetRuns, RecordKind
from inspect_db.offsets.partition_offsets import LiveSegment, PartitionOffsets, analyse_offsets
from inspect_db.values import (
    from_number,
    from_number_or_none,
    to_sql_name,
    to_sql_number,
    to_sql_time,
)

#: The tables that this module fills for ``004.sql``. ``_reached`` has the part of each segment
#: that a broker can read.
_WORK_TABLES: Final = """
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
#: The last two columns say whether the log must start at offset 0, because retention does not apply
#: to it, and whether the database has a row for each of its records.
_PARTITIONS: Final = """
select topic, partition, hwm_checkpoint,
    internal or event_sourcing or (cleanup_policy = 'compact' and revision = 1),
    records_mode = 'all' or (records_mode = 'internal' and internal)
from partitions
left join topics using (topic)
cross join build
"""
#: The last column says whether the segment is known to be a single run of ordinary records.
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
#: The next two statements list the byte ranges of a segment that have valid records. A row has the
#: position, the length, the first and last offset, and whether these are control records.
#: ``_RANGES_FROM_RECORDS`` has a row for each record. ``_RANGES_FROM_SUMMARY`` needs no stored
#: records, but is less exact.
_RANGES_FROM_RECORDS: Final = """
select position, length, record_offset, record_offset, control_type is not null
from record_rows
cross join record_shapes using (shape_id)
where file_id = ?
order by position
"""
_RANGES_FROM_SUMMARY: Final = """
select 0, end_position, first_offset, last_offset, 0
from segments
where file_id = ?1 and record_count > 0
union all
select position, length, first_offset, last_offset, 0 from unreachable_runs where file_id = ?1
order by 1
"""


def prepare(copy: apsw.Connection) -> None:
    """Fill the work tables, define the functions, and rename the tables that are replaced."""
    copy.execute(_WORK_TABLES)
    for topic, partition, hwm, starts_at_zero, has_records in _fetch_all(copy, _PARTITIONS):
        _convert_partition(
            copy, (topic, partition), from_number_or_none(hwm), starts_at_zero, has_records
        )
    functions: dict[str, Any] = {
        "cause_of": CAUSES.get,
        "long_time": _convert_time,
        "unix_time": lambda nanoseconds: to_sql_time(timestamps.from_unix_ns(nanoseconds)),
        "short_digest": _short_digest,
        "to_sql_name": to_sql_name,
    }
    for name, function in functions.items():
        copy.create_scalar_function(name, function, 1, deterministic=True)
    for table in sorted(set(re.findall(r"\b_old_([a-z_]+)", read_script(4)))):
        copy.execute(f"alter table {table} rename to _old_{table}")


def _fetch_all(copy: apsw.Connection, sql: str, *values: Any) -> list[Any]:
    return copy.execute(sql, values).fetchall()


def _convert_time(text: str) -> str | None:
    """Convert a time of schema 2 to the current form, which has nine decimal digits."""
    try:
        return to_sql_time(timestamps.parse(text))
    except ValueError:
        return None  # schema 2 stores a bare number if the year is out of range


def _short_digest(data: bytes) -> int:
    return int.from_bytes(hashlib.blake2b(data, digest_size=8).digest(), "big", signed=True)


def _convert_partition(
    copy: apsw.Connection,
    key: tuple[Any, Any],
    hwm: int | None,
    starts_at_zero: bool,
    has_records: bool,
) -> None:
    """Compute and store the damage of one partition, and the unread records of its groups.

    ``key`` is the stored topic and partition. The counts of unread records are null if they cannot
    be exact without a row for each record.
    """
    live_segments = []
    counts_are_exact = True
    for row in _fetch_all(copy, _SEGMENTS, *key):
        file_id, base, size, active, deleted, compacted, end_state, end_position, is_one_run = row
        # Only the role of the segment and the end of its scan matter here.
        ref = SegmentRef(
            path="",
            topic="",
            partition=0,
            base=from_number(base),
            size=size,
            active=active,
            deleted=deleted,
            gaps_allowed=compacted,
            internal=False,
        )
        scan = SegmentScan(
            ref,
            end_state,
            end_position,
            first_offset=None,
            last_offset=None,
            record_count=0,
            expected_next=0,
            findings=(),
        )
        byte_ranges = copy.execute(
            _RANGES_FROM_RECORDS if has_records and not is_one_run else _RANGES_FROM_SUMMARY,
            (file_id,),
        )
        segment = LiveSegment.of(scan, _join_runs(byte_ranges, end_position))
        copy.execute(
            "insert into _reached select file_id, ?, min(?, record_count) from segments "
            "where file_id = ?",
            (segment.readable.bytes, to_sql_number(segment.readable.records), file_id),
        )
        if not deleted:
            live_segments.append(segment)
            counts_are_exact = counts_are_exact and (has_records or is_one_run)
    lost = [(0, it.scan.segment.base - 1) for it in live_segments[:1] if starts_at_zero]
    log = analyse_offsets(live_segments, lost=lost, hwm=hwm)
    copy.execute(
        "insert into _log_ends values (?, ?, ?, ?, ?)",
        (*key, *map(to_sql_number, (log.log_end, log.count("missing"), log.count("damaged")))),
    )
    copy.executemany(
        "insert into damage values (?, ?, ?, ?, ?, ?)",
        [
            (*key, kind, *map(to_sql_number, (low, high, high - low + 1)))
            for kind, low, high in log.damage
        ],
    )
    _store_unread_counts(copy, key, log, counts_are_exact=counts_are_exact)


def _store_unread_counts(
    copy: apsw.Connection, key: tuple[Any, Any], log: PartitionOffsets, *, counts_are_exact: bool
) -> None:
    """Compare each committed offset of a partition with its log, and update ``_unread``."""
    commits = "select rowid, committed_offset from _unread where topic = ? and partition = ?"
    for rowid, stored_offset in _fetch_all(copy, commits, *key):
        offset = from_number(stored_offset)
        counts = (
            (log.count_unread(offset), log.count_unreachable(offset))
            if counts_are_exact
            else (None, None)
        )
        copy.execute(
            "update _unread set place = ?, unread = ?, unreachable = ? where rowid = ?",
            (log.locate_offset(offset), *counts, rowid),
        )


class _Run(NamedTuple):
    """Records with consecutive offsets, of which the first is at byte ``position``."""

    first: int
    last: int
    position: int
    is_control: int
    follows_damage: bool


def _join_runs(byte_ranges: Iterator[Any], first_damage: int) -> OffsetRuns:
    """Join adjacent byte ranges of a segment whose offsets are consecutive.

    ``first_damage`` is the position at which the scan of the segment stopped.
    """
    runs: list[_Run] = []
    end = 0
    for position, length, low, high, is_control in byte_ranges:
        first = from_number(low)
        last = max(first, from_number(high))
        follows_damage = position != end or position == first_damage
        previous = runs[-1] if runs and not follows_damage else None
        if previous and previous.last + 1 == first and previous.is_control == is_control:
            runs[-1] = previous._replace(last=last)
        else:
            runs.append(_Run(first, last, position, is_control, follows_damage))
        end = position + length
    # One array for each field of _Run. ``is_control`` becomes the index into the list of kinds.
    firsts, lasts, positions, kinds, after_damage = np.array(runs, np.uint64).reshape(-1, 5).T
    return OffsetRuns(
        kinds=[RecordKind(), RecordKind(control=True)],
        first=firsts,
        last=lasts,
        position=positions.astype(np.int64),
        kind=kinds.astype(np.int32),
        epoch=np.zeros(len(kinds), np.int64),
        after_damage=after_damage.astype(np.bool_),
        end=end,
    )
