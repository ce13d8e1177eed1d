"""Use a database from Python: ``import inspect_db``, then ``inspect_db.open(path)``."""

import reprlib
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from html import escape
from types import TracebackType
from typing import Any, Final, Self

from cursus.console.display import safe_text
from cursus.console.terminal import format_quantity
from cursus.formats.arguments import argument_error
from inspect_db.check.judgement import Judgement, read_judgement
from inspect_db.result_cells import format_cell
from inspect_db.sql.catalogue import QueryError, get_query_or_table
from inspect_db.sql.python_values import convert_for_query, convert_for_statement
from inspect_db.sql.session import QueryResult, execute, open_for_queries, run_query
from inspect_db.syntax.lexer import column_keys
from inspect_db.values import SqlValue
lazy from inspect_db.sources import Source

#: Display limits: rows in the ``repr`` of a result, rows in a notebook, and characters of a value.
_ROWS_IN_REPR: Final = 3
_ROWS_IN_NOTEBOOK: Final = 20
_MAX_CELL_CHARACTERS: Final = 80


@dataclass(frozen=True, slots=True)
class Answer:
    """The result of a query. ``docs/schema.md`` describes the form of the values.

    ``notes`` say why the result may be incomplete. The command prints them on stderr.
    """

    columns: tuple[str, ...]
    rows: list[tuple[SqlValue, ...]]
    notes: tuple[str, ...] = ()

    def dicts(self) -> list[dict[str, SqlValue]]:
        """The rows as dictionaries. Of two columns with one name, the first becomes ``name:1``."""
        keys = column_keys(self.columns)
        return [dict(zip(keys, row, strict=True)) for row in self.rows]

    def __repr__(self) -> str:
        short = reprlib.Repr()
        short.maxlist = _ROWS_IN_REPR
        short.maxtuple = 12
        short.maxstring = 40
        return (
            f"<Answer with {format_quantity(len(self.rows), 'row')}: "
            f"columns={short.repr(self.columns)}, "
            f"rows={short.repr(self.rows)}, notes={self.notes!r}>"
        )

    def _repr_html_(self) -> str:
        """The table that Jupyter shows."""
        shown = self.rows[:_ROWS_IN_NOTEBOOK]
        count = format_quantity(len(self.rows), "row")
        if len(shown) < len(self.rows):
            count = f"The first {len(shown)} of {count}"
        notes = "".join(
            f"<p><b>Note:</b> {_escape_html(safe_text(note))}</p>" for note in self.notes
        )
        body = "".join(_html_row("td", row, self.columns) for row in shown)
        head = _html_row("th", self.columns, self.columns)
        return f"{notes}<table><thead>{head}</thead><tbody>{body}</tbody></table><p>{count}</p>"


def _html_row(tag: str, values: Iterable[SqlValue], columns: Iterable[str]) -> str:
    texts = (
        "" if value is None else format_cell(value, _MAX_CELL_CHARACTERS, column)
        for value, column in zip(values, columns, strict=False)
    )
    return "<tr>" + "".join(f"<{tag}>{_escape_html(text)}</{tag}>" for text in texts) + "</tr>"


def _escape_html(text: str) -> str:
    # Jupyter would show the text between two dollar signs in one element as a formula.
    return escape(text).replace("$", "<span>$</span>")


class Database:
    """A database that is open for reading.

    ``evidence`` is the log directory or archive that ``payload()`` and similar functions read.
    ``attached`` maps SQL names to the paths of any SQLite files. Every method can raise
    :class:`inspect_db.failure.Failure`.
    """

    def __init__(
        self,
        path: str,
        evidence: str | Source | None = None,
        attached: Mapping[str, str] | None = None,
    ) -> None:
        if attached and not hasattr(attached, "items"):
            raise argument_error("attached", attached, "a mapping from SQL names to paths")
        self._resources = ExitStack()
        self._connection = self._resources.enter_context(open_for_queries(path, evidence, attached))

    def query(self, name: str, /, **parameters: object) -> Answer:
        """Run a named query with parameters, or read a table with values of its columns."""
        if " " in name.strip():
            raise QueryError(f"no query {name!r}; to run a statement, call sql() instead")
        converted = {key: convert_for_query(key, value) for key, value in parameters.items()}
        values = {key: value for key, value in converted.items() if value is not None}
        return self._fetch(run_query(self._connection, get_query_or_table(name), values))

    def sql(self, statement: str, /, **values: Any) -> Answer:
        """Run one SQL statement. ``values`` contains the values of its ``:parameters``.

        Integers above 2**63-1, times, and values of NumPy and pandas get their stored form.
        """
        stored = {key: convert_for_statement(key, value) for key, value in values.items()}
        return self._fetch(run_query(self._connection, statement, stored, entered_as_text=False))

    def _fetch(self, result: QueryResult) -> Answer:
        return Answer(result.columns, list(result.rows), result.notes)

    @property
    def judgement(self) -> Judgement:
        """Whether a broker would start on the log directory, with the problems and its repairs."""
        return read_judgement(self._connection)

    def close(self) -> None:
        """Close the database."""
        self._resources.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()


def iter_rows(database: Database, statement: str) -> Iterator[tuple[SqlValue, ...]]:
    """Yield the rows of one of our own statements, which can be too many for an :class:`Answer`."""
    return execute(database._connection, statement)[1]
