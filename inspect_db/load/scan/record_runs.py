"""Store the time and the checksum state of each record, in ``_record_runs``.

Adjacent records usually have the same, so they share a row. A row never spans two batches.
"""

from typing import Final

import apsw
import numpy as np

from cursus.formats.segment.columns import ExtendedColumns, RecordColumns
from cursus.formats.segment.record_checksums import INTACT, States
from cursus.formats.segment.text_column import UInt64s
from inspect_db.load.bulk import Column, insert_lists, to_sql_unsigned

#: SQLite cannot write a time after the year 9999.
_MAX_SECOND: Final = 253_402_300_799


def apply_later_formats(
    columns: RecordColumns, states: States, seconds: UInt64s
) -> tuple[States, UInt64s]:
    """Add the checksum states and times of those records that contain their own."""
    if not isinstance(columns, ExtendedColumns):
        return states, seconds
    is_later = columns.has_checksum
    own = columns.append_time_ms.astype(np.uint64) // 1000
    own[own > _MAX_SECOND] = 0
    return np.where(is_later, np.int8(INTACT), states), np.where(is_later, own, seconds)


def insert_runs(
    connection: apsw.Connection,
    file_id: int,
    columns: RecordColumns,
    states: States,
    seconds: UInt64s,
    from_position: int = 0,
) -> None:
    """Write the rows of a batch, which must have a record at ``from_position`` or after it."""
    states, seconds = apply_later_formats(columns, states, seconds)
    start = np.searchsorted(columns.position, from_position)
    changes = np.flatnonzero((seconds[1:] != seconds[:-1]) | (states[1:] != states[:-1])) + 1
    first = np.append(start, changes[changes > start])
    last = np.append(first[1:], len(columns)) - 1
    values: dict[str, Column] = {
        "file_id": file_id,
        "last_position": columns.position[last].tolist(),
        "first_position": columns.position[first].tolist(),
        "first_offset": to_sql_unsigned(columns.offset[first]),
        "last_offset": to_sql_unsigned(columns.offset[last]),
        "records": (last - first + 1).tolist(),
        "second": [second or None for second in seconds[first].tolist()],
        "checksum": states[first].tolist(),
    }
    insert_lists(connection, "_record_runs", len(first), values)
