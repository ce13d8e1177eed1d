"""Open a database for queries, with SQL functions that read records."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager, nullcontext

import apsw

from inspect_db import functions
from inspect_db.database import reading
from inspect_db.queries_catalogue import attach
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


def _reader(log_dir: str | None) -> closing[EvidenceReader] | nullcontext[None]:
    if log_dir is None:
        return nullcontext()
    open_directory(log_dir, walk=False).close()
    return closing(EvidenceReader(log_dir))


def _allow(operation: int, *_: object) -> int:
    denied = {apsw.SQLITE_ATTACH, apsw.SQLITE_DETACH}
    return apsw.SQLITE_DENY if operation in denied else apsw.SQLITE_OK
