"""Answer the queries that look for records: by text, by key, or by transaction.

A search copies the rows whose payloads may contain the text into a temporary database, together
with their payloads (:mod:`inspect_db.sql.payload_scan`). The SQL of the query then runs there. So
the same SQL decides what matches, whether a payload comes from the database or from a file.

The journal has records that no log has. :func:`on_journal` counts them for a note.
"""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import closing, contextmanager
from dataclasses import dataclass, field, replace
from functools import cache
from itertools import chain
from operator import itemgetter
from typing import Final

import apsw
import apsw.ext

from cursus.console.shell import quote
from cursus.console.terminal import counted
from inspect_db.db.database import NO_TEMPORARY_SPACE
from inspect_db.db.record_reader import EvidenceReader, Rows
from inspect_db.schema import schema_objects
from inspect_db.schema.coverage import coverage_of, journal_lack
from inspect_db.sql import checks, name_lookup, notes
from inspect_db.sql.catalogue import NamedQuery, QueryError, named_queries
from inspect_db.sql.lexer import words_of
from inspect_db.sql.payload_scan import JOURNAL, LOGS, Part, Parts, Sought
from inspect_db.sql.python_values import Figure, Printed
from inspect_db.values import SqlName, SqlValue, from_name, name, name_bytes

#: The queries with a parameter ``text``, and the table that each one searches.
SEARCHES: Final = {"payload_search": LOGS, "journal_records": JOURNAL}
#: The queries that answer from the logs, and what the note on the journal says about a record.
_OF_LOGS: Final = {
    "records_of_key": " with this key",
    "payload_search": " with this text",
    "transaction_outcomes": "",
}
#: The notes on the logs that a search has read. Each needs other tables, and so other permissions.
ON_LOGS: Final = (notes.on_losses, notes.on_orphans, notes.on_unread_folders)
#: A note names at most this many files.
_NAMED: Final = 3
#: One statement copies the rows at this many positions.
_AT_A_TIME: Final = 100


@dataclass(frozen=True, slots=True)
class Found:
    """An answer. ``stopped`` is true if a limit has ended the search.

    ``gaps`` are those of the ``notes`` that say what was not searched.
    """

    columns: tuple[str, ...]
    rows: Iterator[tuple[SqlValue, ...]]
    notes: tuple[str, ...]
    stopped: bool = False
    gaps: tuple[str, ...] = ()


def is_search(query: NamedQuery, given: Mapping[str, object]) -> bool:
    """Does the question look for a text in payloads? Then it needs :func:`answer`."""
    return query.name in SEARCHES and "text" in given


def with_evidence(query: NamedQuery, reader: EvidenceReader | None) -> NamedQuery:
    """The query with what it needs from the database, if ``reader`` provides the payloads."""
    return replace(query, needs=("records",)) if reader and query.name in SEARCHES else query


def answer(
    rows: Rows,
    reader: EvidenceReader | None,
    query: NamedQuery,
    given: Mapping[str, SqlName],
    *,
    most: int | None = None,
    seconds: float = math.inf,
    escaped: bool = False,
    only: str = "true",
) -> Found:
    """Check and run a search by key or text, without the note on the journal.

    The search ends after ``most`` rows or about ``seconds``. It skips the records that do not meet
    the SQL condition ``only``. Raises :class:`QueryError`.
    """
    began, room = time.monotonic(), math.inf if most is None else most
    if not is_search(query, given):
        query, values, said = checks.checked(rows, query, given, escaped=escaped)
        said += notes.on_query(rows, query, values)
        parts = Parts(rows, None, LOGS if query.name in _OF_LOGS else JOURNAL, only)
        found, stop = _by_parts(parts, query, values, room, began + seconds)
        return Found(_columns(query), iter(found), (*stop, *said), bool(stop), stop)
    text = given["text"]
    # Bytes are taken as they are. What the text means depends on the payloads in the files.
    _, values, said = checks.checked(
        rows, with_evidence(query, reader), {**given, "text": b""}, escaped=escaped
    )
    parts = Parts(rows, reader, SEARCHES[query.name], only)
    with _temporary_space():
        if isinstance(text, str):
            text, remarks = _meant(parts, text, escaped, began + seconds / 2)
            said += remarks
        values["text"] = text = name(text)
        search = _Search(parts, query, text)
        search.run(room, began + seconds)
        result = search.result(values)
    gaps = tuple(search.notes())
    said += [*gaps, *notes.on_query(rows, query, values)]
    return Found(_columns(query), result, tuple(said), bool(search.stop), gaps)


def _by_parts(
    parts: Parts, query: NamedQuery, values: Mapping[str, SqlValue], most: float, end: float
) -> tuple[list[tuple[SqlValue, ...]], tuple[str, ...]]:
    """The rows of a query that needs no payloads, and the note if a limit has ended it."""
    table, position = parts.table.name, _columns(query).index("position")
    sql = (
        f"with {table} as (select * from main.{table} where file_id = :file_id "
        f"and position >= :start and position < :end and {parts.only}) "
        f"select * from ({query.sql}\n) order by position"
    )
    found: list[tuple[SqlValue, ...]] = []
    before: list[Part] = []
    for part in parts.ranges():
        if before and time.monotonic() > end:
            return found, (_stopped(parts, before, part, part.start),)
        bounds = {"file_id": part.file_id, "start": part.start, "end": part.end}
        for row in parts.rows.execute(sql, {**values, **bounds}).fetchall():
            if len(found) >= most:
                return found, (_stopped(parts, before, part, row[position], most),)
            found.append(tuple(row))
        before.append(part)
    return found, ()


def _stopped(
    parts: Parts, before: Iterable[Part], part: Part, position: int, most: float | None = None
) -> str:
    """The note on a search that has ended at its time limit, or else after ``most`` rows."""
    done = sum(map(parts.count, (*before, replace(part, end=position))))
    why = "time limit" if most is None else f"limit of {counted(int(most), 'row')}"
    return (
        f"the search stopped at its {why}, after {done:,} of "
        f"{counted(parts.total(), 'record')}, at byte {position:,} of {part.path}. "
        "`inspect-db query` has no such limit."
    )


@cache
def _columns(query: NamedQuery) -> tuple[str, ...]:
    with closing(apsw.Connection(":memory:")) as empty:
        for table in (LOGS.name, JOURNAL.name):
            empty.execute(f"create table {table} ({', '.join(schema_objects()[table].columns)})")
        described = apsw.ext.query_info(empty, query.sql).description
    return tuple(item[0] for item in described)


@contextmanager
def _temporary_space() -> Iterator[None]:
    try:
        yield
    except (apsw.FullError, apsw.CantOpenError):
        raise QueryError(NO_TEMPORARY_SPACE) from None


def _meant(parts: Parts, text: str, escaped: bool, end: float) -> tuple[SqlName, list[str]]:
    """What a pasted text means. Some payloads that contain its readings stand in for all."""
    number = isinstance(text, Figure)
    forms = [
        *name_lookup.all_readings(str(text)),
        *([text.spelled] if isinstance(text, Figure) else []),
    ]
    needles = [it for it in dict.fromkeys(map(name_bytes, forms)) if it]
    doubtful = len(needles) > 1 or "…" in text or isinstance(text, Printed)
    examples: dict[tuple[bytes, bool], bytes] = {}
    unsure = []
    for part in parts.each(Sought(needles)) if doubtful and needles else ():
        for payload in part.payloads.values():
            examples |= {(it, it == payload): payload for it in needles if it in payload}
        # Once the text itself is found, it no longer matters whether a payload equals a reading.
        seen = {needle for needle, _ in examples}
        if not number and name_bytes(name(str(text))) in seen:
            needles[:] = [it for it in needles if it not in seen]
        if not needles:
            break
        if time.monotonic() > end:
            unsure = ["the text has quotes or escapes, and not all its meanings were looked for."]
            break
    with closing(apsw.Connection(":memory:")) as few:
        few.execute("create table records (payload)")
        few.executemany("insert into records values (?)", [(name(it),) for it in examples.values()])
        lookups = name_lookup.lookups_in(["from", "records", "payload"])
        value, said = name_lookup.meant(few, lookups, "parameter text", text, escaped=escaped)
    return value, said + unsure


@dataclass
class _Search:
    """A search for one text. ``stop`` is the note that says where a limit has ended it."""

    parts: Parts
    query: NamedQuery
    text: SqlName
    stop: str = ""
    _grown: set[int] = field(default_factory=set)
    _missed: Counter[int] = field(default_factory=Counter)
    _reasons: dict[int, str] = field(default_factory=dict)

    def __post_init__(self) -> None:
        table, words = self.parts.table.name, {"payload", *words_of(self.query.sql)}
        self._columns = [it for it in schema_objects()[table].columns if it in words]
        self._shows_payload = "payload" in _columns(self.query)
        self._copy = apsw.Connection("")  # SQLite moves it to a temporary file as it grows
        self._copy.execute(f"create table {table} ({', '.join(self._columns)}); begin")

    def run(self, most: float, end: float) -> None:
        """Copy at ``most`` so many rows, until the clock has passed ``end``."""
        sought = Sought([name_bytes(self.text)], self.text if isinstance(self.text, str) else "")
        room = most
        before: list[Part] = []
        for part in self.parts.each(sought):
            if before and time.monotonic() > end:
                self.stop = _stopped(self.parts, before, part, part.start)
                return
            if part.grown:
                self._grown.add(part.file_id)
            if part.missed:
                self._missed[part.file_id] += part.missed
                self._reasons.setdefault(part.file_id, part.refused)
            if len(part.payloads) > room:
                addresses = sorted(part.payloads)
                part.payloads = {it: part.payloads[it] for it in addresses[: int(room)]}
                self._keep(part)
                self.stop = _stopped(self.parts, before, part, addresses[int(room)][0], most)
                return
            room -= len(part.payloads)
            self._keep(part)
            before.append(replace(part, payloads={}))

    def _keep(self, part: Part) -> None:
        if not part.payloads:
            return
        table, needle, at = self.parts.table, name_bytes(self.text), self._columns.index("payload")
        sql = (
            f"select position, {table.item}, {', '.join(self._columns)} from {table.name} "
            f"where file_id = ? and position in ({', '.join('?' * _AT_A_TIME)})"
        )
        positions = list({position for position, _ in part.payloads})
        positions += [-1] * (-len(positions) % _AT_A_TIME)
        found = chain.from_iterable(
            self.parts.rows.execute(sql, (part.file_id, *positions[start : start + _AT_A_TIME]))
            for start in range(0, len(positions), _AT_A_TIME)
        )

        def filled() -> Iterator[list[SqlValue]]:
            for position, item, *row in found:
                if (payload := part.payloads.get((position, item))) is not None:
                    # The text alone matches as well, and keeps the temporary file small.
                    enough = needle and not self._shows_payload and needle in payload
                    row[at] = needle if enough else name(payload)
                    yield row

        marks = ", ".join("?" * len(self._columns))
        self._copy.executemany(f"insert into {table.name} values ({marks})", filled())

    def result(self, values: Mapping[str, SqlValue]) -> Iterator[tuple[SqlValue, ...]]:
        """Run the query on the copied rows."""
        self._copy.set_progress_handler(lambda: False, 100_000)  # lets Python react to Ctrl-C
        return iter(self._copy.execute(self.query.sql, dict(values)))

    def notes(self) -> Iterator[str]:
        """What the search has not covered."""
        parts = self.parts
        if self.stop:
            yield self.stop
        if parts.reader is None:
            yield from filter(None, [notes.on_search(parts.rows, parts.table.name, parts.only)])
        for file_id, count in list(self._missed.items())[:_NAMED]:
            yield f"{counted(count, 'payload')} could not be searched: {self._reasons[file_id]}."
        if others := list(self._missed.values())[_NAMED:]:
            yield (
                f"{counted(sum(others), 'payload')} in {counted(len(others), 'other file')} "
                "could not be searched either."
            )
        if self._grown:
            yield (
                f"{counted(len(self._grown), 'file has', 'files have')} grown since the database "
                "was built. To search the new records too, build it again."
            )
        unreadable = (
            "select path from segments join files using (file_id) where ends = 'unreadable'"
        )
        if parts.table is LOGS and (paths := parts.rows.execute(unreadable).fetchall()):
            yield (
                f"the build could not read {counted(len(paths), 'segment')} to the end, such as "
                f"{from_name(paths[0][0])}. The unread records were not searched."
            )


def on_logs(
    rows: Rows,
    note: Callable[[Rows, SqlValue], tuple[str, ...]],
    query: NamedQuery,
    given: Mapping[str, SqlName],
    *,
    escaped: bool = False,
) -> tuple[str, ...]:
    """A ``note`` of :data:`ON_LOGS` about the topics that the query has searched, if any."""
    if query.name not in {"records_of_key", "payload_search"}:
        return ()
    if "topic" not in given:
        return note(rows, None)
    topic = {"topic": given["topic"]}
    _, values, _ = checks.checked(rows, named_queries()["damage"], topic, escaped=escaped)
    return note(rows, values["topic"])


def on_journal(
    rows: Rows,
    reader: EvidenceReader | None,
    query: NamedQuery,
    given: Mapping[str, SqlName],
    *,
    seconds: float = math.inf,
    escaped: bool = False,
) -> tuple[str, ...]:
    """The notes on the records that belong to an answer, but are only in the journal."""
    # A partial database has no journal, and every answer says so.
    if query.name not in _OF_LOGS or coverage_of(rows):
        return ()
    if lack := journal_lack(rows):
        return (lack,)
    staged = named_queries()["journal_records"]
    # The logs have such a value, so it is not refused, even if the journal lacks it.
    given = {key: str(it) if isinstance(it, Printed) else it for key, it in given.items()}
    given = {item.name: given[item.name] for item in staged.parameters if item.name in given}
    if lack := checks.lack(rows, staged):
        frames = rows.execute("select 1 from journal_frames limit 1").fetchall()
        return (f"records that are only in the journal are not counted. {lack}",) * len(frames)
    if not rows.execute("select 1 from staged_records where not in_log limit 1").fetchall():
        return ()
    found = answer(rows, reader, staged, given, seconds=seconds, escaped=escaped, only="not in_log")
    outcomes = Counter(map(itemgetter(found.columns.index("outcome")), found.rows))
    limits = tuple(f"in the journal, {note}" for note in found.gaps)
    if not (total := outcomes.total()):
        return limits
    each = ", ".join(f"{count:,} {word!s}" for word, count in outcomes.most_common())
    return (
        f"the journal has {'at least ' * found.stopped}{counted(total, 'record')}"
        f"{_OF_LOGS[query.name]} that no log has ({each}). To see {'them' if total > 1 else 'it'}, "
        f"run the query {staged.name}{_parameters(given)}",
        *limits,
    )


def _parameters(given: Mapping[str, SqlName]) -> str:
    """The end of the note. Each front end quotes differently, so it repeats only plain values."""
    pairs = [f"{key}={from_name(value)}" for key, value in given.items()]
    if any(quote(pair) != pair or len(pair) > 80 for pair in pairs):
        return f" with the same {' and '.join(given)}."
    return "".join(f" -p {pair}" for pair in pairs) or "."
