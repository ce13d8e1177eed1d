"""Open a database for queries, with SQL functions that read records."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager

import apsw

from inspect_db import functions, sources
from inspect_db.coverage import statement_refusal
from inspect_db.database import reading
from inspect_db.queries_catalogue import QueryError, attach
from inspect_db.reading import EvidenceReader, open_directory


@contextmanager
def questioned(
    path: str, log_dir: str | None, attached: Mapping[str, str] | None = None
) -> Iterator[apsw.Connection]:
    """Open a read-only connection to a database and the ``attached`` databases.

    SQL statements cannot attach other files. ``payload()`` and similar functions read records below
    ``log_dir``. Without ``log_dir``, they raise an error. Raises :class:`Failure`.
    """
    with reading(path) as connection, _reader(log_dir) as reader:
        functions.register(connection, reader, connection.create_scalar_function)
        for name, other in (attached or {}).items():
            attach(connection, name, other)
        connection.authorizer = _allow
        # The handler lets Python react to Ctrl-C during a long statement.
        connection.set_progress_handler(lambda: False, 100_000)
        yield connection


@contextmanager
def _reader(log_dir: str | None) -> Iterator[EvidenceReader | None]:
    if log_dir is None:
        yield None
        return
    with sources.opened(log_dir) as source:
        open_directory(source.files(), walk=False).close()
        with closing(EvidenceReader(source.files())) as reader:
            yield reader


def require_known(connection: apsw.Connection, sql: str) -> None:
    """Raise :class:`QueryError` if a statement of a user needs more than the evidence had."""
    try:
        refusal = statement_refusal(connection, sql)
    except apsw.Error as error:
        raise QueryError(str(error)) from None
    if refusal is not None:
        raise QueryError(refusal)


def _allow(operation: int, *_: object) -> int:
    denied = {apsw.SQLITE_ATTACH, apsw.SQLITE_DETACH}
    return apsw.SQLITE_DENY if operation in denied else apsw.SQLITE_OK
