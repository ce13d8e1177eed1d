"""Write an older database to a new file in the current schema, for ``inspect-db migrate``.

The new file appears complete and durable, or not at all. The old one is only read.
"""

import os
from contextlib import closing
from typing import NamedTuple

from cursus.evidence import detect
from cursus.evidence.fs.identity import is_inside
from inspect_db.db.database import (
    connect_as_stored,
    read_source_path,
    require_readable_version,
    write_migrated_copy,
)
from inspect_db.failure import Failure
from inspect_db.load.publish import database_files as files
from inspect_db.load.unfinished import resolve_target_path, unfinished_database
from inspect_db.migrations import SCHEMA_VERSION
from inspect_db.schema.unrecorded import Unrecorded, read_unrecorded


class MigrationResult(NamedTuple):
    """The ``old_version`` of the schema, what the old build did not record, and warnings."""

    old_version: int
    unrecorded: Unrecorded
    warnings: list[str]


def migrate(path: str, destination: str) -> MigrationResult:
    """Migrate the database at ``path`` to a file that does not exist. Raises :class:`Failure`."""
    version = require_readable_version(path)
    if version == SCHEMA_VERSION:
        raise Failure(f"{path} has the current schema, so use it as it is; no file was written")
    target = resolve_target_path(destination)
    _check_free(target)
    _check_outside_log_directories(target, read_source_path(path))
    with unfinished_database(target) as temp_path:
        warnings = write_migrated_copy(path, temp_path)
        with closing(connect_as_stored(temp_path)) as connection:
            unrecorded = read_unrecorded(connection)
        files.sync_file(temp_path)
        files.copy_permissions(path, temp_path)
        _check_free(target)  # a large database has taken minutes
        files.move_database(temp_path, target)
    return MigrationResult(version, unrecorded, warnings)


def _check_free(target: str) -> None:
    # SQLite would apply a journal of this name to the new file, or delete it.
    for path in (target, f"{target}-journal", f"{target}-wal", f"{target}-shm"):
        if os.path.lexists(path):
            raise Failure(f"{path} exists, and is not overwritten; choose another path")


def _check_outside_log_directories(target: str, source: str | None) -> None:
    """Refuse any directory that looks like a broker's, and the ``source`` of the database."""
    folder = os.path.realpath(os.path.dirname(target))
    is_in_log_directory = detect.recognise(folder).kind in {"log_directory", "topic", "inside"}
    if source is not None and is_inside(folder, source):
        # A folder of JSON reports is of the kind ``other``.
        is_in_log_directory |= detect.recognise(source).kind != "other"
    if is_in_log_directory:
        raise Failure(
            f"{target} is inside a log directory; nothing is ever written there: "
            "choose another path"
        )
