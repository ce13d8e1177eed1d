"""Open the database for the commands ``query`` and ``shell``.

The user can pass a database, or a log directory or archive. For the latter, a temporary database is
built.
"""

import os
import sys
from collections.abc import Mapping
from contextlib import ExitStack

import apsw

from inspect_db.cli.output import print_message
from inspect_db.db.database import is_database_file
from inspect_db.failure import Failure
from inspect_db.sql.session import AnyQuery, open_for_queries
from inspect_db.sql.stored_payloads import MAX_STORED_PAYLOAD_BYTES, reads_payloads
lazy from inspect_db import sources
lazy from inspect_db.load import BuildError, BuildOptions, build
lazy from inspect_db.sources.cases import choose_time_and_config
lazy from inspect_db.sources.extract import private_folder


class QuerySource(ExitStack):
    """Connections to the path that the user has passed. Leaving the block removes temporary files.

    Payloads would make a temporary database as large as the log directory, so it gets them only
    when a query reads them. ``evidence`` is the log directory from which SQL functions read
    records, and ``attached`` maps SQL names to other databases. ``history`` adds the commits in
    backups to a temporary database.

    Every method can raise :class:`Failure`.
    """

    def __init__(
        self,
        input_path: str,
        evidence: str | None,
        attached: Mapping[str, str],
        history: tuple[str, ...] = (),
    ) -> None:
        super().__init__()
        self._history = history
        self._input_path = input_path
        self._evidence = evidence
        self._attached = attached
        self._source: sources.Source | None = None
        self._connection: apsw.Connection | None = None
        self._built_without_payloads = False

    def connect(self, query: AnyQuery = "") -> apsw.Connection:
        """Return a connection that has the data for ``query``, an SQL text or named query."""
        if self._connection is None or (self._built_without_payloads and reads_payloads(query)):
            path = self._find_or_build(with_payloads=reads_payloads(query))
            has_log_files = self._source and self._source.has_files
            evidence = self._evidence or (self._source if has_log_files else None)
            self._connection = self.enter_context(open_for_queries(path, evidence, self._attached))
        return self._connection

    def _find_or_build(self, *, with_payloads: bool) -> str:
        """Return the path of the database. Build a temporary one if the input is not a database."""
        input_path = self._input_path
        if is_database_file(input_path):
            return input_path
        if not (os.path.exists(input_path) or sources.find_enclosing_archive(input_path)):
            return input_path  # opening it reports that it does not exist
        if self._source is None:
            self._source = self.enter_context(sources.open_source(input_path))
        source = self._source
        if source.kind == "database":
            return source.location.path
        if sys.stderr is not None and sys.stderr.isatty():
            what = "a temporary database with payloads" if with_payloads else "a temporary database"
            print_message(f"building {what}; `inspect-db build` creates a permanent one")
        path = os.path.join(self.enter_context(private_folder()), "temporary.db")
        as_of, config = choose_time_and_config(source.name)
        payload_bytes = MAX_STORED_PAYLOAD_BYTES if with_payloads else 0
        try:
            options = BuildOptions(
                as_of, payload_bytes=payload_bytes, config=config, history=self._history
            )
            result = build(source, path, options)
        except BuildError as error:
            raise Failure(str(error).replace(path, "the temporary database in TMPDIR")) from None
        for note in result.notes:
            print_message(note)
        if result.changed:
            print_message(
                "warning: files changed while they were read, so results mix two moments in time"
            )
        self._built_without_payloads = not with_payloads
        return path
