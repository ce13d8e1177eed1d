"""Run the named queries that search for records: by text, by key, or by transaction.

:mod:`inspect_db.sql.session` and the web pages call this module. Only the pages set limits on rows
and time.

The database may have only the start of each payload, so plain SQL cannot search for a text.
Instead, a ``ChunkReader`` goes through the log files in *chunks* of a few MiB, and picks the
payloads that may contain the text's bytes (the *needle*). Without a ``reader`` for the files, it
uses the payloads in the database. The rows of these candidates are copied into a temporary
database, with their payloads, and the SQL of the query runs there. So the same SQL decides what
matches, wherever a payload comes from.

A search by key needs no payloads. It also runs chunk by chunk, so that a limit can stop it.

A result comes with *notes*, sentences that tell the user what it leaves out. For example, the
records of an aborted transaction may be only in the transaction journal (``not in_log``).
:func:`notes_on_journal` repeats the search there, and reports the number of matches.
"""

import math
import time
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from dataclasses import dataclass, field, replace
from functools import cache, partial
from itertools import chain
from operator import itemgetter
from typing import Final, NamedTuple

import apsw
import apsw.ext

from cursus.console.shell import quote
from cursus.console.terminal import format_quantity
from inspect_db.db.database import NO_TEMPORARY_SPACE
from inspect_db.db.record_reader import EvidenceReader, SqlConnection
from inspect_db.schema import schema_objects
from inspect_db.schema.coverage import coverage_of, why_no_staged_records
from inspect_db.sql import checks, name_lookup
from inspect_db.sql.catalogue import NamedQuery, QueryError, named_queries
from inspect_db.sql.notes import causes, payloads
from inspect_db.sql.payload_scan import (
    JOURNAL,
    LOGS,
    Address,
    Chunk,
    ChunkReader,
    RecordPlace,
    TextFilter,
)
from inspect_db.sql.python_values import CollectionText, NumberText
from inspect_db.syntax.lexer import words_of
from inspect_db.values import SqlName, SqlValue, from_name, name_bytes, to_sql_name

#: The queries with a parameter ``text``, and the table that each one searches.
SEARCHES: Final = {"payload_search": LOGS, "journal_records": JOURNAL}
#: The queries that read the logs, and what the note on the journal says about a record.
_LOG_QUERIES: Final = {
    "records_of_key": " with this key",
    "payload_search": " with this text",
    "transaction_outcomes": "",
}
#: A note names at most this many files.
_MAX_LISTED_FILES: Final = 3
#: One statement copies the rows at this many positions.
_POSITIONS_PER_STATEMENT: Final = 100


@dataclass(frozen=True, slots=True)
class SearchResult:
    """The result of a search. If a limit has ended it, ``stopped_at`` is where it can continue.

    ``gaps`` are those of the ``notes`` that say what was not searched. ``values`` has the stored
    form of the parameters.
    """

    columns: tuple[str, ...]
    rows: Iterator[tuple[SqlValue, ...]]
    notes: tuple[str, ...]
    stopped_at: RecordPlace | None = None
    gaps: tuple[str, ...] = ()
    values: Mapping[str, SqlValue] = field(default_factory=dict)

    @property
    def stopped(self) -> bool:
        """Has a limit ended the search?"""
        return self.stopped_at is not None


class _Stop(NamedTuple):
    """Where a limit has ended a search, and the note that says so."""

    place: RecordPlace
    note: str


def is_search(query: NamedQuery, arguments: Mapping[str, object]) -> bool:
    """Return whether the query searches payloads for a text, and so cannot run as plain SQL."""
    return query.name in SEARCHES and "text" in arguments


def drop_payload_need_if_readable(query: NamedQuery, reader: EvidenceReader | None) -> NamedQuery:
    """Let a search pass validation without stored payloads, if ``reader`` can read the files."""
    return replace(query, needs=("records",)) if reader and query.name in SEARCHES else query


def run_search(
    connection: SqlConnection,
    reader: EvidenceReader | None,
    query: NamedQuery,
    arguments: Mapping[str, SqlName],
    *,
    start: RecordPlace | None = None,
    max_rows: int | None = None,
    seconds: float = math.inf,
    escaped: bool = False,
    row_filter: str = "true",
    accepts_cut_payloads: bool = False,
) -> SearchResult:
    """Check and run a search by key or text, without the note on the journal.

    A search for a text begins at ``start``. Each search ends after ``max_rows`` rows or about
    ``seconds``. It skips the records that do not meet the SQL condition ``row_filter``. Raises
    :class:`QueryError`.

    ``escaped`` says that the arguments may contain the backslash escapes that the web pages print.

    Without a ``reader``, a search for a text fails if the database lacks a part of a payload. With
    ``accepts_cut_payloads``, that is one of the result's ``gaps`` instead.
    """
    started = time.monotonic()
    row_limit = math.inf if max_rows is None else max_rows
    if not is_search(query, arguments):
        values, messages = checks.validate_query(connection, query, arguments, escaped=escaped)
        messages += causes.notes_on_query(connection, query, values)
        chunks = ChunkReader(
            connection, None, LOGS if query.name in _LOG_QUERIES else JOURNAL, row_filter
        )
        result_rows, stop = _run_by_chunks(chunks, query, values, row_limit, started + seconds)
        stop_notes = (stop.note,) if stop else ()
        return SearchResult(
            _result_columns(query),
            iter(result_rows),
            notes=(*stop_notes, *messages),
            stopped_at=stop.place if stop else None,
            gaps=stop_notes,
            values=values,
        )
    text = arguments["text"]
    # Validate the other parameters. Empty bytes stand in for the text, because validation would
    # look it up in the database, whereas ``_resolve_text`` looks in the files.
    values, messages = checks.validate_query(
        connection,
        drop_payload_need_if_readable(query, reader),
        {**arguments, "text": b""},
        escaped=escaped,
    )
    read_chunks = partial(ChunkReader, connection, reader, SEARCHES[query.name], row_filter)
    chunks = read_chunks(start)
    cut = None if reader else payloads.note_on_search(connection, chunks.table.name, row_filter)
    if cut and not accepts_cut_payloads:
        raise QueryError(cut)
    with _translate_full_disk():
        if isinstance(text, str):
            # All records decide what the text means, so that it is the same after any ``start``.
            text, lookup_notes = _resolve_text(read_chunks(), text, escaped, started + seconds / 2)
            messages += lookup_notes
        values["text"] = text = to_sql_name(text)
        search = _Search(chunks, query, text)
        search.copy_candidates(row_limit, started + seconds)
        result = search.run_query(values)
    gaps = (*search.iter_notes(), *([cut] if cut else []))
    messages += [*gaps, *causes.notes_on_query(connection, query, values)]
    return SearchResult(
        _result_columns(query),
        result,
        notes=tuple(messages),
        stopped_at=search.stop.place if search.stop else None,
        gaps=gaps,
        values=values,
    )


def _run_by_chunks(
    chunks: ChunkReader,
    query: NamedQuery,
    values: Mapping[str, SqlValue],
    max_rows: float,
    deadline: float,
) -> tuple[list[tuple[SqlValue, ...]], _Stop | None]:
    """Run a query that needs no payloads, chunk by chunk.

    Return its rows, and where a limit has stopped it.
    """
    table = chunks.table.name
    position_column = _result_columns(query).index("position")
    # The common table expression hides the real table, so that the query sees only one chunk.
    sql = (
        f"with {table} as (select * from main.{table} where file_id = :file_id "
        f"and position >= :start and position < :end and {chunks.row_filter}) "
        f"select * from ({query.sql}\n) order by position"
    )
    result_rows: list[tuple[SqlValue, ...]] = []
    for number, chunk in enumerate(chunks.iter_ranges()):
        if number and time.monotonic() > deadline:
            return result_rows, _stop_at(chunks, chunk, (chunk.start, 0))
        bounds = {"file_id": chunk.file_id, "start": chunk.start, "end": chunk.end}
        for row in chunks.connection.execute(sql, {**values, **bounds}).fetchall():
            if len(result_rows) >= max_rows:
                return result_rows, _stop_at(chunks, chunk, (row[position_column], 0), max_rows)
            result_rows.append(tuple(row))
    return result_rows, None


def _stop_at(
    chunks: ChunkReader, chunk: Chunk, address: Address, max_rows: float | None = None
) -> _Stop:
    """Describe a search that has ended at its time limit, or else after ``max_rows`` rows."""
    place = RecordPlace(chunk.file_id, *address)
    limit_name = (
        "time limit" if max_rows is None else f"limit of {format_quantity(int(max_rows), 'row')}"
    )
    note = (
        f"the search stopped at its {limit_name}, after {chunks.count_before(place):,} of "
        f"{format_quantity(chunks.count_all(), 'record')}, "
        f"at byte {place.position:,} of {chunk.path}. `inspect-db query` has no such limit."
    )
    return _Stop(place, note)


@cache
def _result_columns(query: NamedQuery) -> tuple[str, ...]:
    with closing(apsw.Connection(":memory:")) as empty:
        for table in (LOGS.name, JOURNAL.name):
            empty.execute(f"create table {table} ({', '.join(schema_objects()[table].columns)})")
        described = apsw.ext.query_info(empty, query.sql).description
    return tuple(item[0] for item in described)


@contextmanager
def _translate_full_disk() -> Iterator[None]:
    try:
        yield
    except apsw.FullError, apsw.CantOpenError:
        raise QueryError(NO_TEMPORARY_SPACE) from None


def _resolve_text(
    chunks: ChunkReader, text: str, escaped: bool, deadline: float
) -> tuple[SqlName, list[str]]:
    """Resolve a pasted search text to the value that it means, and return that with notes.

    A text with quotes or escapes has several *readings*: ``"abc"`` may be meant with or without its
    quotes. ``name_lookup`` chooses the first reading that occurs in a database. The payloads may be
    only in the files, so this function finds an example payload for each reading, and gives
    ``name_lookup`` a small database of those.
    """
    is_number = isinstance(text, NumberText)
    forms = name_lookup.all_readings(str(text))
    if isinstance(text, NumberText):
        forms.append(text.original_text)
    needles = [form for form in dict.fromkeys(map(name_bytes, forms)) if form]
    is_ambiguous = len(needles) > 1 or "…" in text or isinstance(text, CollectionText)
    # One payload for each needle, and for whether the needle is the whole payload.
    examples: dict[tuple[bytes, bool], bytes] = {}
    timeout_notes = []
    for chunk in chunks.iter_candidates(TextFilter(needles)) if is_ambiguous and needles else ():
        for payload in chunk.payloads.values():
            examples |= {(form, form == payload): payload for form in needles if form in payload}
        # Once the text itself is found, it no longer matters whether a payload equals a reading.
        seen = {needle for needle, _ in examples}
        if not is_number and name_bytes(to_sql_name(str(text))) in seen:
            needles[:] = [form for form in needles if form not in seen]
        if not needles:
            break
        if time.monotonic() > deadline:
            timeout_notes = [
                "the text has quotes or escapes, and not all its meanings were looked for."
            ]
            break
    with closing(apsw.Connection(":memory:")) as example_db:
        example_db.execute("create table records (payload)")
        example_db.executemany(
            "insert into records values (?)", [(to_sql_name(form),) for form in examples.values()]
        )
        lookups = name_lookup.build_lookups("select payload from records")
        value, lookup_notes = name_lookup.resolve_pasted_name(
            example_db, lookups, "parameter text", text, escaped=escaped
        )
    return value, lookup_notes + timeout_notes


@dataclass
class _Search:
    """A search for one text. ``stop`` says where a limit has ended it.

    The counts and errors of unreadable files are by file ID.
    """

    chunks: ChunkReader
    query: NamedQuery
    text: SqlName
    stop: _Stop | None = None
    _grown_file_ids: set[int] = field(default_factory=set)
    _unsearched_counts: Counter[int] = field(default_factory=Counter)
    _read_errors: dict[int, str] = field(default_factory=dict)

    def __post_init__(self) -> None:
        table = self.chunks.table.name
        words = {"payload", *words_of(self.query.sql)}
        self._columns = [column for column in schema_objects()[table].columns if column in words]
        self._shows_payload = "payload" in _result_columns(self.query)
        self._temp_database = apsw.Connection("")  # SQLite moves it to a temporary file as it grows
        self._temp_database.execute(f"create table {table} ({', '.join(self._columns)}); begin")

    def copy_candidates(self, max_rows: float, deadline: float) -> None:
        """Copy up to ``max_rows`` candidate rows, until the clock has passed ``deadline``."""
        text_filter = TextFilter(
            [name_bytes(self.text)], self.text if isinstance(self.text, str) else ""
        )
        remaining = max_rows
        for number, chunk in enumerate(self.chunks.iter_candidates(text_filter)):
            if number and time.monotonic() > deadline:
                self.stop = _stop_at(self.chunks, chunk, (chunk.start, 0))
                return
            if chunk.has_file_grown:
                self._grown_file_ids.add(chunk.file_id)
            if chunk.unsearched_count:
                self._unsearched_counts[chunk.file_id] += chunk.unsearched_count
                self._read_errors.setdefault(chunk.file_id, chunk.read_error)
            if len(chunk.payloads) > remaining:
                addresses = sorted(chunk.payloads)
                chunk.payloads = {
                    address: chunk.payloads[address] for address in addresses[: int(remaining)]
                }
                self._copy_rows(chunk)
                self.stop = _stop_at(self.chunks, chunk, addresses[int(remaining)], max_rows)
                return
            remaining -= len(chunk.payloads)
            self._copy_rows(chunk)

    def _copy_rows(self, chunk: Chunk) -> None:
        """Copy the candidate rows of a chunk, with their payloads, to the temporary database."""
        if not chunk.payloads:
            return
        table = self.chunks.table
        needle = name_bytes(self.text)
        payload_index = self._columns.index("payload")
        sql = (
            f"select position, {table.item_sql}, {', '.join(self._columns)} from {table.name} "
            f"where file_id = ? and position in ({', '.join('?' * _POSITIONS_PER_STATEMENT)})"
        )
        positions = list({position for position, _ in chunk.payloads})
        # Pad the list to whole statements with a position that no record has.
        positions += [-1] * (-len(positions) % _POSITIONS_PER_STATEMENT)
        stored_rows = chain.from_iterable(
            self.chunks.connection.execute(
                sql, (chunk.file_id, *positions[start : start + _POSITIONS_PER_STATEMENT])
            )
            for start in range(0, len(positions), _POSITIONS_PER_STATEMENT)
        )

        def with_payloads() -> Iterator[list[SqlValue]]:
            for position, item, *row in stored_rows:
                if (payload := chunk.payloads.get((position, item))) is not None:
                    # The text alone matches as well, and keeps the temporary file small.
                    needle_suffices = needle and not self._shows_payload and needle in payload
                    row[payload_index] = needle if needle_suffices else to_sql_name(payload)
                    yield row

        placeholders = ", ".join("?" * len(self._columns))
        self._temp_database.executemany(
            f"insert into {table.name} values ({placeholders})", with_payloads()
        )

    def run_query(self, values: Mapping[str, SqlValue]) -> Iterator[tuple[SqlValue, ...]]:
        """Run the query on the copied rows."""
        self._temp_database.set_progress_handler(
            lambda: False, 100_000
        )  # lets Python react to Ctrl-C
        return iter(self._temp_database.execute(self.query.sql, dict(values)))

    def iter_notes(self) -> Iterator[str]:
        """What the search has not covered."""
        chunks = self.chunks
        if self.stop:
            yield self.stop.note
        for file_id, count in list(self._unsearched_counts.items())[:_MAX_LISTED_FILES]:
            error = self._read_errors[file_id]
            yield f"{format_quantity(count, 'payload')} could not be searched: {error}."
        if others := list(self._unsearched_counts.values())[_MAX_LISTED_FILES:]:
            yield (
                f"{format_quantity(sum(others), 'payload')} in "
                f"{format_quantity(len(others), 'other file')} "
                "could not be searched either."
            )
        if self._grown_file_ids:
            yield (
                f"{format_quantity(len(self._grown_file_ids), 'file has', 'files have')} "
                "grown since "
                "the database was built. To search the new records too, build it again."
            )
        unreadable = (
            "select path from segments join files using (file_id) where ends = 'unreadable'"
        )
        if chunks.table is LOGS and (paths := chunks.connection.execute(unreadable).fetchall()):
            yield (
                f"the build could not read {format_quantity(len(paths), 'segment')} "
                "to the end, such as "
                f"{from_name(paths[0][0])}. The unread records were not searched."
            )


def notes_on_journal(
    connection: SqlConnection,
    reader: EvidenceReader | None,
    query: NamedQuery,
    arguments: Mapping[str, SqlName],
    *,
    seconds: float = math.inf,
    escaped: bool = False,
) -> tuple[str, ...]:
    """The notes on the records that belong in a result, but are only in the journal."""
    # A partial database has no journal, and every result says so.
    if query.name not in _LOG_QUERIES or coverage_of(connection):
        return ()
    if problem := why_no_staged_records(connection):
        return (problem,)
    journal_query = named_queries()["journal_records"]
    # A Python collection is refused as an argument unless its printed form occurs in the data. It
    # has passed that test for the logs, so make it plain text to skip the test for the journal.
    arguments = {
        key: str(value) if isinstance(value, CollectionText) else value
        for key, value in arguments.items()
    }
    arguments = {
        item.name: arguments[item.name]
        for item in journal_query.parameters
        if item.name in arguments
    }
    if problem := checks.why_unanswerable(connection, journal_query):
        if not connection.execute("select 1 from journal_frames limit 1").fetchall():
            return ()
        return (f"records that are only in the journal are not counted. {problem}",)
    if not connection.execute("select 1 from staged_records where not in_log limit 1").fetchall():
        return ()
    result = run_search(
        connection,
        reader,
        journal_query,
        arguments,
        seconds=seconds,
        escaped=escaped,
        row_filter="not in_log",
        accepts_cut_payloads=True,
    )
    outcomes = Counter(map(itemgetter(result.columns.index("outcome")), result.rows))
    limits = tuple(f"in the journal, {note}" for note in result.gaps)
    if not (total := outcomes.total()):
        return limits
    breakdown = ", ".join(f"{count:,} {word!s}" for word, count in outcomes.most_common())
    return (
        f"the journal has {'at least ' if result.stopped else ''}{format_quantity(total, 'record')}"
        f"{_LOG_QUERIES[query.name]} that no log has ({breakdown}). "
        f"To see {'them' if total > 1 else 'it'}, "
        f"run the query {journal_query.name}{_describe_parameters(arguments)}",
        *limits,
    )


def _describe_parameters(arguments: Mapping[str, SqlName]) -> str:
    """Return the parameters for the end of a note. Values that would need quoting are left out."""
    pairs = [f"{key}={from_name(value)}" for key, value in arguments.items()]
    if any(quote(pair) != pair or len(pair) > 80 for pair in pairs):
        return f" with the same {' and '.join(arguments)}."
    return "".join(f" -p {pair}" for pair in pairs) or "."
