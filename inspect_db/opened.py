"""Use a database from Python: ``import inspect_db``, then ``inspect_db.open(path)``."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from types import TracebackType
from typing import Any, Self

from inspect_db.judging import Judgement, stored_judgement
from inspect_db.sql.catalogue import moment, query_or_table
from inspect_db.sql.plain import Time, plain
from inspect_db.sql.session import Reply, ask, questioned
from inspect_db.sql.words import column_keys
from inspect_db.values import SIGNED_MAX, SqlName, SqlValue, number


@dataclass(frozen=True, slots=True)
class Answer:
    """The result of a query. ``docs/schema.md`` describes the form of the values.

    ``notes`` say why the answer may be incomplete. The command prints them on stderr.
    """

    columns: tuple[str, ...]
    rows: list[tuple[SqlValue, ...]]
    notes: tuple[str, ...] = ()

    def dicts(self) -> list[dict[str, SqlValue]]:
        """The rows as dictionaries. Of two columns with one name, the first becomes ``name:1``."""
        keys = column_keys(self.columns)
        return [dict(zip(keys, row, strict=True)) for row in self.rows]


class Database:
    """A database that is open for reading.

    ``evidence`` is the log directory or archive that ``payload()`` and similar functions read.
    ``attached`` maps SQL names to the paths of other databases. Every method can raise
    :class:`inspect_db.failure.Failure`.
    """

    def __init__(
        self, path: str, evidence: str | None = None, attached: Mapping[str, str] | None = None
    ) -> None:
        self._open = ExitStack()
        self._connection = self._open.enter_context(questioned(path, evidence, attached))

    def query(self, name: str, /, **given: object) -> Answer:
        """Run a named query with parameters, or read a table with values of its columns."""
        found = {key: plain(key, value) for key, value in given.items()}
        values = {key: _text(value) for key, value in found.items() if value is not None}
        return _read(ask(self._connection, query_or_table(name), values))

    def sql(self, statement: str, /, **values: Any) -> Answer:
        """Run one SQL statement. ``values`` contains the values of its ``:parameters``.

        Integers above 2**63-1, times, and values of NumPy and pandas get their stored form.
        """
        stored = {key: _stored(key, plain(key, value)) for key, value in values.items()}
        return _read(ask(self._connection, statement, stored, typed=False))

    @property
    def judgement(self) -> Judgement:
        """The verdict with its steps, findings and actions."""
        return stored_judgement(self._connection)

    def close(self) -> None:
        """Close the database."""
        self._open.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()


def _read(reply: Reply) -> Answer:
    return Answer(reply.columns, list(reply.rows), reply.notes)


def _stored(key: str, value: Any) -> Any:
    if isinstance(value, Time):
        return moment(f"parameter {key}", value)
    return number(value) if isinstance(value, int) and value > SIGNED_MAX else value


def _text(value: object) -> SqlName:
    if isinstance(value, float) and value.is_integer():  # a DataFrame turns integers into floats
        value = int(value)
    return value if isinstance(value, bytes) else str(value)
