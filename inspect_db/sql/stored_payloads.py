"""Make the column ``payload`` whole in a statement that names it, or make that statement fail.

A build stores only the first ``--payload-bytes`` of each payload, and by default none. So
``where payload like '%x%'`` would silently miss records. :func:`require_whole_payloads` therefore
replaces each table of ours that has such a column::

    from records    from (select topic, …, case when WHOLE then payload else REST end as payload, …
                          from records) as records

``REST`` reads the log directory if that is at hand, and otherwise fails with the cause. SQLite
evaluates it only for the rows and columns that the statement uses. So nothing here needs to know
which topics a statement selects, or whether ``payload`` is an alias or a column of the user.

``select *`` does not name the column, and shows what the database has.

A view of the user is replaced by its own text if that needs this change, or those of
:mod:`inspect_db.sql.times` or :mod:`inspect_db.sql.binary_values`.
"""

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Final

from inspect_db.schema import RECORD_VIEWS, SqlConnection, hidden_tables, quote_name, schema_objects
from inspect_db.sql import functions
from inspect_db.sql.binary_values import compare_as_text
from inspect_db.sql.catalogue import NamedQuery, QueryError, Table
from inspect_db.sql.parameters import AdaptedStatement
from inspect_db.sql.scope import read_statement_scope
from inspect_db.sql.times.comparisons import convert_times
from inspect_db.sql.user_tables import (
    find_our_view,
    is_foreign,
    list_schemas,
    read_columns,
    read_written_columns,
)
from inspect_db.syntax.lexer import has_star, omit_column_lists, words_of
from inspect_db.syntax.structure import Source, Statement, read_statement, sources_of

#: The largest value of ``--payload-bytes``.
MAX_STORED_PAYLOAD_BYTES: Final = 1 << 20
#: The tables with the column, and the call that reads a whole payload from the log directory.
_READ_FROM_FILES: Final = {
    "records": "_payload_as_stored(payload(file_id, position))",
    "committed_records": "_payload_as_stored(payload(file_id, position))",
    "staged_records": "_payload_as_stored(_staged_payload(file_id, position, item))",
    "consumer_records": None,
}
_CAUSE: Final = "the statement reads the column payload, but "
_WITH_FILES: Final = (
    "add --evidence LOG_DIR, so that payloads are read from the log directory (in Python, "
    "inspect_db.open with evidence=)"
)
#: SQLite quotes the message in an error of its own.
_MESSAGE: Final = re.compile(rf"({_CAUSE}.+)'", re.DOTALL)
#: Parts of an SQL text, and what replaces them.
_Changes = dict[slice, str]


def names_payload(words: Sequence[str], column_lists: Iterable[Sequence[str]] = ()) -> bool:
    """Does a statement name a column ``payload``, other than in a list of all columns?

    ``column_lists`` has the columns of users' views.
    """
    if "payload" not in words:
        return False
    words = ["", *omit_column_lists(words, column_lists), ""]
    return any(
        word == "payload" and words[index - 1] != "as" and words[index + 1] not in {"(", "."}
        for index, word in enumerate(words)
    )


def reads_payloads(query: NamedQuery | Table | str) -> bool:
    """Is a query better off with stored payloads, even with the log directory at hand?"""
    if isinstance(query, NamedQuery):
        return False
    sql = query.sql(()) if isinstance(query, Table) else query
    words, tables = words_of(sql), {table for _, table in sources_of(sql)} - {"consumer_records"}
    return bool(tables & _READ_FROM_FILES.keys()) and (names_payload(words) or has_star(words))


def explain_error(error: BaseException) -> str | None:
    """Return the message if a missing payload has caused an error of SQLite."""
    match = _MESSAGE.search(str(error))
    return match[1].replace("''", "'") if match else None


def is_missing_payload(message: str) -> bool:
    """Is this a result of :func:`explain_error`?"""
    return message.startswith(_CAUSE)


def require_whole_payloads(
    connection: SqlConnection,
    statement: AdaptedStatement,
    values: Mapping[str, object],
    *,
    may_read_files: bool,
    is_generated: bool,
) -> AdaptedStatement:
    """Rewrite a statement that names ``payload``, itself or in a view of the user.

    If it ``is_generated`` for a table's page, what precedes the first ``from`` counts as ``*``.
    """
    words = words_of(statement.sql)
    if words[:1] not in (["select"], ["with"], ["values"], ["explain"]):
        return statement
    reads_files = may_read_files and functions.reader_of(connection) is not None
    # The visitor of a table's page needs no permission for other tables.
    rewriter = _Rewriter(connection, values, reads_files, may_read_build=not is_generated)
    skipped = words.index("from") if is_generated and "from" in words else 0
    changes = rewriter.list_changes(statement.sql, rewriter.names_payload(statement.sql, skipped))
    # SQLite names a column after its expression, which can have a subquery.
    originals = {new: statement.sql[place] for place, new in changes.items()}
    sql = _apply(statement.sql, changes)
    return replace(statement, sql=sql, originals={**statement.originals, **originals})


def _apply(sql: str, changes: _Changes) -> str:
    parts, copied_until = [], 0
    for place, new in sorted(changes.items(), key=lambda change: change[0].start):
        parts += [sql[copied_until : place.start], new]
        copied_until = place.stop
    return "".join(parts) + sql[copied_until:]


@dataclass(frozen=True, slots=True)
class _Rewriter:
    """Rewrites a statement, or the text of the last of ``open_views``."""

    connection: SqlConnection
    values: Mapping[str, object]
    reads_files: bool
    may_read_build: bool
    open_views: tuple[str, ...] = ()

    def names_payload(self, sql: str, skipped: int = 0) -> bool:
        """Like the function, but ``own.payload`` does not count if ``own`` is a user's table."""
        if "payload" not in (words := words_of(sql)):
            return False
        statement, column_lists, own_tables = read_statement(sql), [], set()
        for source in _list_stored_sources(statement):
            if source.table in schema_objects():
                continue
            if find_our_view(self.connection, source.schema, source.table):
                schema = source.schema or "main"
                column_lists.append([*read_columns(self.connection, schema, source.table)])
            else:
                own_tables.add(source)
        for index, word in enumerate(words):
            if word == "payload" and words[index - 1] == ".":
                sources = {*statement.find_sources(index)}
                words[index] = "own" if sources and sources <= own_tables else word
        return names_payload(words[skipped:], column_lists)

    def list_changes(self, sql: str, is_named: bool) -> _Changes:
        """The changes to ``sql``. There are none if no table in it needs whole payloads."""
        statement = read_statement(sql)
        by_name = defaultdict(list)
        for source in _list_stored_sources(statement):
            by_name[source.schema, source.table].append(source)
        changes: _Changes = {}
        for sources in by_name.values():
            if subquery := self._write_subquery(sql, sources[0], is_named):
                changes |= _replace_sources(statement, sources, subquery)
        return changes

    def _write_subquery(self, sql: str, source: Source, is_named: bool) -> str | None:
        if source.table in _READ_FROM_FILES:
            schema = source.schema or "main"
            if not (is_named and self._is_ours(schema)):
                return None
            if self.may_read_build and self._has_whole_payloads(sql, schema, source.table):
                return None
            reads_files = self.reads_files and schema == "main"
            return _select_whole_payloads(schema, source.table, reads_files=reads_files)
        if source.table in schema_objects() or source.table in hidden_tables():
            return None
        view = find_our_view(self.connection, source.schema, source.table)
        return view and self._inline_view(source.table, *view, is_named)

    def _has_whole_payloads(self, sql: str, schema: str, table: str) -> bool:
        """Is it cheap to see that no payload is cut in the topics that ``sql`` reads?

        Then the column stays as it is, so that SQLite can build an index for a join on it.
        """
        reads = read_statement_scope(sql, self.values).reads
        name = quote_name(schema)
        lookup = (
            f"select 1 from {name}.build as b, {name}.segments as s "
            "where not coalesce(s.largest_record <= b.payload_bytes, false) "
            "and (:topic is null or s.topic = :topic) limit 1"
        )
        return table in RECORD_VIEWS and not any(
            self.connection.execute(lookup, {"topic": topic}).fetchall()
            for topic in {scope.topic for _, read, scope in reads if read == table}
        )

    def _is_ours(self, schema: str) -> bool:
        return schema == "main" or (
            schema.lower() in map(str.lower, list_schemas(self.connection))
            and not is_foreign(self.connection, schema)
        )

    def _inline_view(self, name: str, schema: str, definition: str, is_named: bool) -> str | None:
        if definition in self.open_views:  # SQLite reports the circle
            return None
        view = read_statement(definition)
        select = written = _qualify(view.text(view.read_view()[1]), schema)
        with suppress(QueryError):  # the view must stay readable, and gets a note
            select = convert_times(self.connection, select, {}).sql
        select = compare_as_text(AdaptedStatement(select, {})).sql
        inner = replace(self, open_views=(*self.open_views, definition))
        select = _apply(select, inner.list_changes(select, is_named or inner.names_payload(select)))
        # SQLite would name a column without an alias after its new expression.
        if select == written or not (
            columns := read_written_columns(self.connection, schema, name)
        ):
            return None
        names = ", ".join(map(quote_name, columns))
        return f"(with _view ({names}) as ({select}) select * from _view)"


def _qualify(sql: str, schema: str) -> str:
    """Add the schema of a view to its tables, because outside it a name can mean another one."""
    statement = read_statement(sql)
    places = (statement.locate(it.span) for it in _list_stored_sources(statement) if not it.schema)
    return _apply(sql, {place: f"{quote_name(schema)}.{sql[place]}" for place in places})


def _list_stored_sources(statement: Statement) -> Iterator[Source]:
    """Yield the sources that are neither functions nor defined by the statement."""
    return (
        it for it in statement.sources if not it.is_function and statement.find_query(it) is None
    )


def _replace_sources(statement: Statement, sources: Sequence[Source], subquery: str) -> _Changes:
    """Put a subquery in place of each mention of one table."""
    schema, table = sources[0].schema or "main", sources[0].table
    # A subquery belongs to no schema, so ``main.records.key`` needs an alias.
    qualifiers = (range(it - 3, it) for it in statement.span[3:] if statement.words[it] == ".")
    uses = [
        statement.locate(it) for it in qualifiers if statement.column(it) == ("", schema, table)
    ]
    alias = quote_name(f"{schema}.{table}" if uses else table)
    changes = {} if all(it.has_alias for it in sources) else dict.fromkeys(uses, alias)
    for source in sources:
        suffix = "" if source.has_alias else f" as {alias}"
        changes[statement.locate(source.span)] = subquery + suffix
        if source.index_hint:  # a subquery can have none
            changes[statement.locate(source.index_hint)] = f"/*h{source.span.start}*/"
    return changes


def _select_whole_payloads(schema: str, table: str, *, reads_files: bool) -> str:
    """A subquery with the columns of ``table``, whose ``payload`` is whole or fails."""
    stored_bytes = "coalesce(length(cast(payload as blob)), 0)"
    size = "payload_bytes"
    if table == "consumer_records":
        size = (
            f"(select payload_bytes from {quote_name(schema)}.records "
            "where (file_id, position) = (_stored.file_id, _stored.position))"
        )
    if not (rest := reads_files and _READ_FROM_FILES[table]):
        # Only a trigger can call raise(). An invalid JSON path is an error that quotes any text.
        rest = f"json_extract('{{}}', {_write_message(schema, table, stored_bytes)})"
    # SQLite tests a condition with a subquery last, so only for rows that meet the other ones.
    whole = f"case {size} when 0 then '' when {stored_bytes} then payload else (select {rest}) end"
    columns = (
        f"{whole} as payload" if name == "payload" else name
        for name in schema_objects()[table].columns
    )
    return f"(select {', '.join(columns)} from {quote_name(schema)}.{table} as _stored)"


def _write_message(schema: str, table: str, stored_bytes: str) -> str:
    """The SQL expression for the message about the current row."""
    if table == "consumer_records":
        return (
            f"'{_CAUSE}consumer_records has only the beginning of a payload, and only of a faulty "
            "record. Use the view records, with the topic __consumer_offsets.'"
        )
    database = "the database" if schema == "main" else f"the database {schema}".replace("'", "''")
    build = f"Build it again with --payload-bytes {MAX_STORED_PAYLOAD_BYTES}"
    too_long = f"A build stores at most {MAX_STORED_PAYLOAD_BYTES} bytes of each"
    if schema == "main":
        advice = f"{build}, or {_WITH_FILES}", f"{too_long}, so {_WITH_FILES}"
    else:
        advice = build, f"{too_long}, so query that database itself, and {_WITH_FILES}"
    return (
        f"printf('%s%s lacks %s a payload of %,d bytes in the topic %s. %s.', '{_CAUSE}', "
        f"'{database}', iif({stored_bytes}, 'the end of', 'the content of'), payload_bytes, topic, "
        f"iif(payload_bytes <= {MAX_STORED_PAYLOAD_BYTES}, '{advice[0]}', '{advice[1]}'))"
    )
