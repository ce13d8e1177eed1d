"""Create the JSON documents for our pages in the browser.

A document is the content of a page without HTML or links. The ``.json`` URL of a page returns the
document, so its keys are public. Names are text (with ``surrogateescape``), and numbers can have
any size. Long lists are truncated, and ``…_total`` is the full length of a list.

Each subject has a subpackage; start with ``diagnosis.overview``. This module has the query helpers
that they share. :mod:`inspect_db.datasette.views` renders the documents.

:mod:`inspect_db.values` defines the stored forms: a name that is not plain text is a blob, and a
number beyond 64 signed bits is a text of ``DIGITS`` digits. The comments in ``schema/*.sql``
describe each column.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final

from cursus import layout
from cursus.replay.partial import INCREMENTAL, ONE_TOPIC
from inspect_db.db.record_reader import SqlConnection
from inspect_db.schema.columns import NUMBERS, column_kind
from inspect_db.schema.coverage import coverage_of
from inspect_db.schema.coverage import read_if_available as read_if_available
from inspect_db.values import DIGITS, from_name, from_number

#: Each list on a page shows at most this number of items. The linked table shows all items.
LIST_LIMIT: Final = 25
JsonObject = dict[str, Any]


def decode_stored(column: str, value: Any) -> Any:
    """Convert a value of ``column`` from its stored form to text or a number."""
    if isinstance(value, bytes):
        return from_name(value)
    if (
        isinstance(value, str)
        and len(value.lstrip("-")) == DIGITS
        and column_kind(column) in NUMBERS
    ):
        try:
            return from_number(value)
        except ValueError:
            return value
    return value


def fetch_all(
    connection: SqlConnection, sql: str, values: Sequence[Any] | Mapping[str, Any] = ()
) -> list[JsonObject]:
    """Run a query, and return its rows as dictionaries."""
    cursor = connection.execute(sql, values)
    columns = [item[0] for item in cursor.description]
    return [
        {column: decode_stored(column, value) for column, value in zip(columns, row, strict=True)}
        for row in cursor.fetchall()
    ]


def fetch_one(
    connection: SqlConnection, sql: str, values: Sequence[Any] | Mapping[str, Any] = ()
) -> JsonObject | None:
    """Run a query, and return its first row as a dictionary, or ``None`` if it has no rows."""
    items = fetch_all(connection, sql, values)
    return items[0] if items else None


def fetch_int(connection: SqlConnection, sql: str, values: Sequence[Any] = ()) -> int:
    """Run a query that returns one number, and return that number."""
    return int(connection.execute(sql, values).fetchone()[0])


def fetch_list(
    connection: SqlConnection,
    key: str,
    sql: str,
    values: Sequence[Any] = (),
    limit: int = LIST_LIMIT,
) -> JsonObject:
    """Return the first rows of a query as ``key``, and the number of all rows as ``key_total``.

    Both are ``None`` if the build could not load the data.
    """
    items = read_if_available(lambda: fetch_all(connection, f"{sql} limit {limit}", values))
    total = None if items is None else len(items)
    if total == limit:
        total = fetch_int(connection, f"select count(*) from ({sql})", values)
    return {key: items, f"{key}_total": total}


def put_problems_first(problem: str, count: int, size: int = LIST_LIMIT) -> str:
    """The terms to put at the start of an ``order by``, for a list that shows ``size`` rows.

    If not all ``count`` rows fit, those with the highest value of ``problem`` come first, so that a
    shortened list never looks healthier than the whole. A complete list keeps its usual order.
    """
    return f"coalesce({problem}, 0) desc, " if count > size else ""


def read_partial_note(connection: SqlConnection) -> JsonObject:
    """Return the key ``partial`` if the database was not built from a whole log directory."""
    coverage = coverage_of(connection)
    return {} if coverage is None else {"partial": coverage.note}


def is_manifest_missing(connection: SqlConnection) -> bool:
    """Does the input lack the manifest? Then no topic can be called an orphan."""
    sql = (
        "select count(*) from findings "
        "where code in ('manifest_missing_with_persisted_topics', ?1, ?2) "
        "and (code <> ?2 or instr(detail, json_quote(?3)))"
    )
    return bool(fetch_int(connection, sql, (ONE_TOPIC, INCREMENTAL, layout.MANIFEST)))


def is_built_from_reports(connection: SqlConnection) -> bool:
    """Was the database built from JSON reports? They have no records to link to."""
    # Among partial databases, only those that were built from reports lack the table ``damage``.
    coverage = coverage_of(connection)
    return coverage is not None and "damage" not in coverage.tables


def are_groups_recovered(connection: SqlConnection) -> bool | None:
    """Would a broker restore the groups? The result is ``None`` if this is unknown."""
    (ready,) = connection.execute("select ready from consumer_recovery").fetchone()
    return None if ready is None else bool(ready)


FINDING_COLUMNS: Final = (
    "f.finding_id, f.code, f.severity, f.effect, f.step, f.path, f.file_id, f.position, "
    "f.length, f.message, f.action, f.lost_bytes, f.lost_records, f.lost_first_offset, "
    "f.lost_last_offset"
)


def list_findings_where(
    connection: SqlConnection, condition: str, values: Sequence[Any]
) -> JsonObject:
    """The first findings that match an SQL condition, and the number of all that match.

    In the condition, ``f`` is the alias of the table ``findings``.
    """
    count = fetch_int(connection, f"select count(*) from findings as f where {condition}", values)
    first = put_problems_first("(f.severity = 'error') + (f.severity <> 'info')", count)
    return {
        "findings": fetch_all(
            connection,
            f"select {FINDING_COLUMNS}, c.meaning from findings as f "
            "join finding_codes as c on c.code = f.code "
            f"where {condition} order by {first}f.finding_id limit {LIST_LIMIT}",
            values,
        ),
        "findings_total": count,
    }


#: How much attention a row of ``committed_offsets`` or ``group_partitions`` needs, from 0 to 2.
POSITION_PROBLEM: Final = "iif(place <> 'in_log' or unreachable or disputed, 2, unread > 0)"


def list_uncommitted(connection: SqlConnection, where: str, values: Sequence[Any]) -> JsonObject:
    """List the partitions that a group reads, but for which it has never committed an offset.

    ``place`` says whether the partition has a log. ``disputed`` is 1 if the group has two
    conflicting offset histories on disk.
    """
    source = f"from group_partitions where committed_offset is null and {where}"
    count = fetch_int(connection, f"select count(*) {source}", values)
    first = put_problems_first(POSITION_PROBLEM, count)
    return {
        "uncommitted": fetch_all(
            connection,
            "select group_name, topic, partition, committed_offset, log_start, log_end, unread, "
            f"unreachable, place, disputed {source} "
            f"order by {first}group_name, topic, partition limit {LIST_LIMIT}",
            values,
        ),
        "uncommitted_total": count,
    }
