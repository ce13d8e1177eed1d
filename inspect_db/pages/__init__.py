"""Create the JSON documents for our pages.

A document is the content of a page without HTML or links. The ``.json`` URL of a page returns the
document. Names are text (with ``surrogateescape``), and numbers can have any size. Long lists are
truncated, and ``…_total`` is the full length of a list.

Each page has one module. Start with ``overview``. :mod:`inspect_db.datasette` renders the
documents.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, TypeVar

from inspect_db.compat import advice
from inspect_db.db.record_reader import Rows
from inspect_db.schema.columns import NUMBERS, kind
from inspect_db.schema.coverage import coverage_of, lacking
from inspect_db.values import DIGITS, from_name, from_number

#: Each list on a page shows at most this number of items. The linked table shows all items.
LINES: Final = 25
Object = dict[str, Any]
_T = TypeVar("_T")


def plain(column: str, value: Any) -> Any:
    """Convert a value from its stored form to plain text or a number."""
    if isinstance(value, bytes):
        return from_name(value)
    if isinstance(value, str) and len(value.lstrip("-")) == DIGITS and kind(column) in NUMBERS:
        try:
            return from_number(value)
        except ValueError:
            return value
    return value


def objects(rows: Rows, sql: str, values: Sequence[Any] | Mapping[str, Any] = ()) -> list[Object]:
    """Run a query, and return its rows as objects. A finding gets today's advice."""
    cursor = rows.execute(sql, values)
    columns = [item[0] for item in cursor.description]
    found = [
        {column: plain(column, value) for column, value in zip(columns, row, strict=True)}
        for row in cursor.fetchall()
    ]
    if found and {"code", "action"} <= set(columns):
        schema = total(rows, "select schema_version from build")
        for item in found:
            item["action"] = advice.current(item["code"], item["action"], schema)
    return found


def first(rows: Rows, sql: str, values: Sequence[Any] = ()) -> Object | None:
    """Run a query, and return its first row as an object."""
    found = objects(rows, sql, values)
    return found[0] if found else None


def total(rows: Rows, sql: str, values: Sequence[Any] = ()) -> int:
    """The number that a query returns."""
    return int(rows.execute(sql, values).fetchone()[0])


def if_known(read: Callable[[], _T]) -> _T | None:
    """The result of ``read``, or ``None`` if it needs more evidence than the database had."""
    try:
        return read()
    except Exception as error:  # sqlite3 and apsw have no common error class
        if lacking(error) is None:
            raise
        return None


def partial_note(rows: Rows) -> Object:
    """The key ``partial``, if the database was not built from a whole log directory."""
    coverage = coverage_of(rows)
    return {} if coverage is None else {"partial": coverage.note}


def lacks_manifest(rows: Rows) -> bool:
    """Without a manifest, no topic is declared, and so none can be called an orphan."""
    sql = "select count(*) from findings where code = 'manifest_missing_with_persisted_topics'"
    return bool(total(rows, sql))


def recovered(rows: Rows) -> bool | None:
    """Would a broker restore the groups? The result is ``None`` if this is unknown."""
    (ready,) = rows.execute("select ready from consumer_recovery").fetchone()
    return None if ready is None else bool(ready)


FINDING: Final = (
    "f.finding_id, f.code, f.severity, f.effect, f.step, f.path, f.file_id, f.position, "
    "f.length, f.message, f.action, f.lost_bytes, f.lost_records, f.lost_first_offset, "
    "f.lost_last_offset"
)


def findings_where(rows: Rows, condition: str, values: Sequence[Any]) -> Object:
    """The first findings that match an SQL condition, and the number of all that match.

    In the condition, ``f`` is the alias of the table ``findings``.
    """
    return {
        "findings": objects(
            rows,
            f"select {FINDING}, c.meaning from findings as f "
            "join finding_codes as c on c.code = f.code "
            f"where {condition} order by f.finding_id limit {LINES}",
            values,
        ),
        "findings_total": total(
            rows, f"select count(*) from findings as f where {condition}", values
        ),
    }


def uncommitted(rows: Rows, where: str, values: Sequence[Any]) -> Object:
    """The partitions that a group reads, but for which it has never committed an offset."""
    source = f"from group_partitions where committed_offset is null and {where}"
    return {
        "uncommitted": objects(
            rows,
            "select group_name, topic, partition, committed_offset, log_start, log_end, unread, "
            f"unreachable, place, disputed {source} "
            f"order by group_name, topic, partition limit {LINES}",
            values,
        ),
        "uncommitted_total": total(rows, f"select count(*) {source}", values),
    }
