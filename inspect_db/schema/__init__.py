"""Load the SQL scripts that create a database, and parse the descriptions in their comments.

The scripts are the ``.sql`` files of this package. Their comments are also the documentation that
the web pages and the reference show. :func:`parse_description` expects this layout::

    create table topics ( -- Description of the table.
        topic any not null, -- Description of the column.

A database must work in any SQLite 3.37 without functions of our own. So expressions that many views
and queries need are macros, such as ``@minus(log_end, log_start)``. :func:`expand` replaces each
with plain SQL from the ``_expand_`` function of the same name. The arguments must be column names
or literals. ``@include(folder, name)`` stands for the SQL in another file of the package.
SQL in Python passes through :func:`expand` too.

``@is_in_history(state)`` says which commits count, in a list of them and for a conclusion.

Two macros exist because offsets are unsigned 64-bit numbers, while SQLite's integers are signed. A
number that does not fit is stored as a text of 20 digits, such as ``'09223372036854775808'``.

Columns that are joined with each other need the same type, because SQLite cannot look up an
``integer`` in the index of an ``any`` column. So partitions and producer epochs are ``integer``,
while offsets, revisions and lifecycle epochs are ``any``.
"""

import re
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from functools import cache
from importlib import resources
from typing import Any, Final, Protocol

import apsw


class SqlConnection(Protocol):
    """The methods that ``apsw`` and ``sqlite3`` connections share."""

    def execute(self, sql: str, values: Any = (), /) -> Any:
        """Run one statement. The result has ``fetchone`` and ``fetchall``."""


def _expand_minus(a: str, b: str) -> str:
    """Return SQL for the exact value of ``a - b``, where each is an integer or a 20-digit text.

    SQLite's own result is used unless it overflows to a real. The result must equal that of
    :func:`inspect_db.values.to_sql_difference`.
    """
    # Numbers that do not fit in 64 signed bits are subtracted in two halves of ten digits.
    half = 10**10

    def high(number: str) -> str:
        return f"iif(typeof({number}) = 'text', substr({number}, 1, 10), {number} / {half})"

    def low(number: str) -> str:
        return f"iif(typeof({number}) = 'text', substr({number}, 11), {number} % {half})"

    ordered = "select iif(a < b, '-', '') as sign, max(a, b) as x, min(a, b) as y"
    # The low half always borrows 1 from the high half, so it is never negative.
    subtracted = (
        f"select sign, {high('x')} - {high('y')} - 1 as high, "
        f"{low('x')} - {low('y')} + {half} as low from ({ordered})"
    )
    # If the borrowed 1 was not needed, it is carried back here.
    joined = (
        f"select sign, printf('%010d%010d', high + low / {half}, low % {half}) as digits "
        f"from ({subtracted})"
    )
    fits_integer = f"digits < '0{2**63}' or sign || digits = '-0{2**63}'"
    exact = (
        f"select iif({fits_integer}, cast(sign || digits as integer), sign || digits) "
        f"from ({joined})"
    )
    return (
        f"(select iif(typeof(a - b) <> 'real', a - b, ({exact})) from (select {a} as a, {b} as b))"
    )


def _expand_time_of_second(second: str) -> str:
    """Return SQL for the stored form of a time in seconds since 1970. ``strftime`` is slower."""
    return f"(replace(datetime({second}, 'unixepoch'), ' ', 'T') || '.000000000Z')"


def _expand_json_number(document: str, key: str) -> str:
    """Return SQL that reads an unsigned number from JSON, as an integer or a 20-digit text."""
    # json_extract rounds a large number to a real. Given a second path, which matches nothing, it
    # returns the text "[N,null]" instead. Trimming that leaves the exact digits.
    value = f"json_extract({document}, '$.{key}')"
    digits = f"trim(json_extract({document}, '$.{key}', '$[0]'), '[,nul]')"
    return f"iif(typeof({value}) = 'real', substr('0' || {digits}, -20), {value})"


def _expand_is_start(registered: str, committed: str) -> str:
    """Return SQL that tests whether a commit came within 5 seconds of its group's registration.

    A consumer that creates a group commits its starting offset at once. Only the time distinguishes
    this commit from one that follows consumed records.
    """
    return f"((julianday({committed}) - julianday({registered})) * 86400 between 0 and 5)"


def _expand_life(group: str, epoch: str) -> str:
    """Return SQL for the first epoch of a group's *life*: the epochs between which it only grew.

    Revisions go on through a life, so its commits are one sequence. A column needs its table's name
    here, or it would refer to ``group_lives``.
    """
    return (
        "coalesce((select life.grown_from from group_lives as life "
        f"where (life.group_name, life.epoch) = ({group}, {epoch})), {epoch})"
    )


def _expand_begins_batch(group: str, ended: str, last_commit: str, window: str) -> str:
    """Return SQL that tests whether a tombstone is not of one batch with the previous row's.

    When a topic is truncated or deleted, the broker ends its groups at once, in the order of their
    names. So a batch of tombstones is a sign of that.
    """
    previous = f"lag({ended}) over {window}"
    return (
        f"not coalesce(cast(lag({group}) over {window} as blob) < cast({group} as blob)\n"
        f"    and (julianday({ended}) - julianday({previous})) * 86400 < 2\n"
        f"    and coalesce({last_commit}, '') <= {previous}, 0)"
    )


def _expand_next_reset(topic: str, time: str, position: str = "0") -> str:
    """Return SQL for the time of a topic's first recorded truncation or deletion from ``time`` on.

    It does not precede ``position`` in the history. A column needs its table's name here.
    """
    return (
        f"(select min(reset.at) from operations as reset where reset.topic = {topic} and "
        f"reset.kind in ('topic_truncated', 'topic_deleted') and reset.at >= {time} and "
        f"reset.position >= coalesce({position}, 0))"
    )


def _expand_is_default_group(name: str) -> str:
    """Return the SQL of ``keys.is_default_group``."""
    return f"({name} = 'default-group' or {name} glob 'default-group@*')"


def _expand_is_in_history(state: str) -> str:
    """Return SQL that tests whether a commit, registration or tombstone is listed in a history.

    This leaves out only the segments that are marked as deleted, which no broker reads.
    """
    return f"{state} <> 'deleted'"


def read_sql_script(folder: str, name: str) -> str:
    """The SQL in a file of the package."""
    return expand((resources.files("inspect_db") / folder / name).read_text("utf-8"))


_MACROS: Final[dict[str, Callable[..., str]]] = {
    "minus": _expand_minus,
    "time_of_second": _expand_time_of_second,
    "json_number": _expand_json_number,
    "is_start": _expand_is_start,
    "life": _expand_life,
    "begins_batch": _expand_begins_batch,
    "next_reset": _expand_next_reset,
    "is_default_group": _expand_is_default_group,
    "is_in_history": _expand_is_in_history,
    "include": read_sql_script,
}
_MACRO_CALL: Final = re.compile(rf"@({'|'.join(_MACROS)})\(([^()]+)\)")


def _expand_call(call: re.Match[str]) -> str:
    # Users read the expanded SQL, so further lines get the indentation of the first.
    line = call.string[call.string.rfind("\n", 0, call.start()) + 1 : call.start()]
    indentation = line.removesuffix(line.lstrip())
    return _MACROS[call[1]](*call[2].split(", ")).rstrip().replace("\n", f"\n{indentation}")


def expand(sql: str) -> str:
    """Replace the macros in ``sql``."""
    return _MACRO_CALL.sub(_expand_call, sql)


@cache
def schema_scripts() -> tuple[tuple[str, str], ...]:
    """The name and text of each script in ``schema/``, in the order in which they are executed."""
    folder = resources.files("inspect_db") / "schema"
    scripts = sorted(item.name for item in folder.iterdir() if item.name.endswith(".sql"))
    return tuple((name, read_sql_script("schema", name)) for name in scripts)


@contextmanager
def empty_database() -> Iterator[apsw.Connection]:
    """Create a database in memory that has the schema of this release and no rows."""
    with closing(apsw.Connection(":memory:")) as connection:
        for _, text in schema_scripts():
            connection.execute(text)
        yield connection


#: The views with a row for each record.
RECORD_VIEWS: Final = ("records", "committed_records")
#: The views that are too large to count or sort.
LARGE_VIEWS: Final = (*RECORD_VIEWS, "passed_records")
#: The columns of records that come from the checksum files.
SLOT_COLUMNS: Final = ("appended_at", "checksum_state")
#: Views that act as tables, each with its primary key. They accept inserts, but their rows are
#: stored in a compact (packed) form in internal tables.
PACKED_TABLES: Final = {
    "consumer_records": ("file_id", "position"),
    "snapshots": ("file_id", "position"),
    "snapshot_offsets": ("file_id", "position", "partition"),
}


def quote_name(name: str) -> str:
    """Quote the name of a table or column for SQL."""
    return '"{}"'.format(name.replace('"', '""'))


def column_types(connection: apsw.Connection, table: str) -> dict[str, str]:
    """The declared type of each column that an insert can set."""
    sql = "select name, type from pragma_table_info(?)"
    types = {str(name): str(declared) for name, declared in connection.execute(sql, (table,))}
    if table not in PACKED_TABLES:
        return types
    # A view declares no types, so take them from the internal tables behind it.
    stored: dict[str, str] = {}
    for source in ("_histories", "_consumer_records", "_base_offsets"):
        stored |= column_types(connection, source)
    return {name: stored[name] for name in types if name in stored}


# -- comments in the schema ------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class SchemaObject:
    """A table or view. ``columns`` maps the name of each column to its description."""

    type: str
    name: str
    comment: str
    columns: dict[str, str]

    @property
    def summary(self) -> str:
        """The first sentence of the description, for lists of tables."""
        return re.split(r"(?<=\.) ", self.comment)[0]

    @property
    def hidden(self) -> bool:
        """Is this an internal table?

        Only ``build --update`` and views use internal tables.
        """
        return self.name.startswith("_")


_CREATE_LINE: Final = re.compile(r"create (table|view) (\w+) \( -- (.+)", re.IGNORECASE)
_COLUMN_LINE: Final = re.compile(r"    (\w+)(?: .*?)??,? -- (.+)")


def parse_description(statement: str) -> SchemaObject:
    """Read the comments in the statement that creates a table or view."""
    head, *lines = statement.splitlines()
    head_match = _CREATE_LINE.fullmatch(head)
    if head_match is None:
        raise ValueError(f"no comment after the name: {head}")
    columns: dict[str, str] = {}
    for line in lines:
        if line.startswith(")"):
            break
        if match := _COLUMN_LINE.fullmatch(line):
            column, description = match.groups()
            columns[column] = description
    object_type, name, comment = head_match.groups()
    return SchemaObject(object_type.lower(), name, comment, columns)


def _schema_text() -> str:
    return "\n".join(text for _, text in schema_scripts())


@cache
def _all_objects() -> tuple[SchemaObject, ...]:
    statements = re.findall(
        r"^create (?:table|view) \w+ \( -- .+?;$", _schema_text(), re.MULTILINE | re.DOTALL
    )
    return tuple(parse_description(statement) for statement in statements)


def schema_objects() -> dict[str, SchemaObject]:
    """Every documented table and view with its comments, by name."""
    return {item.name: item for item in _all_objects() if not item.hidden}


@cache
def hidden_tables() -> tuple[str, ...]:
    """The names of the internal tables and views, which no listing shows."""
    names = re.findall(r"^create (?:table|view) (\w+)", _schema_text(), re.MULTILINE)
    return tuple(name for name in names if name not in schema_objects())
