"""Create a database file under a temporary name, and rename it when it is complete.

:func:`build` is the entry point of every build. It checks the destination, and leaves the content
to :mod:`inspect_db.load.pipeline`, and the renaming to :mod:`inspect_db.load.publish`.

The old database is not changed until the new file replaces it.
"""

import os
from collections.abc import Sequence
from contextlib import ExitStack, closing
from dataclasses import replace

from cursus.evidence.confirm import CheckAttempts, retry_until_confirmed
from cursus.evidence.copies import freeze_copies
from cursus.evidence.directory import LogDirectoryError
from cursus.evidence.fs.identity import is_inside
from inspect_db import sources
from inspect_db.db.database import is_database_file, read_source_path
from inspect_db.failure import Failure
from inspect_db.load.backup_history.backups import Backup, list_backups
from inspect_db.load.from_reports import fill_from_reports
from inspect_db.load.options import BuildError, BuildOptions, BuildResult, Progress
from inspect_db.load.pipeline import fill_database
from inspect_db.load.publish import publish_database
from inspect_db.load.unfinished import remove_unfinished, resolve_target_path, unfinished_database
from inspect_db.load.writer import open_for_writing
from inspect_db.schema.coverage import coverage_of
from inspect_db.schema.partial import restrict
from inspect_db.sources.file_types import is_archive


def build(
    log_dir: sources.UserPaths | sources.Source,
    destination: str,
    options: BuildOptions,
    progress: Progress | None = None,
) -> BuildResult:
    """Build a database of ``log_dir`` at ``destination``. Raises :class:`BuildError`.

    ``log_dir`` is any evidence that :func:`inspect_db.sources.open_source` accepts. If the build
    fails or is interrupted, an older database at ``destination`` is unchanged, and no new files
    remain.
    """
    target = resolve_target_path(destination)
    with ExitStack() as stack:
        try:
            source = stack.enter_context(sources.open_source(log_dir))
        except Failure as error:
            raise BuildError(str(error)) from None
        if source.kind == "database":
            raise BuildError(f"{source.name} is a database already; pass the log directory")
        _check_outside_source(source, target)
        _check_replaceable(target)
        if not options.force:
            _check_origin(source.name, target)
        # A backup that is made from now on could have commits that the build does not see.
        stack.enter_context(freeze_copies(options.history, is_archive))
        backups = list_backups(options.history)
        if options.history:
            _check_history(source, backups, target)
        return _build(source, target, options, progress, backups)


def _build(
    source: sources.Source,
    target: str,
    options: BuildOptions,
    progress: Progress | None,
    backups: Sequence[Backup],
) -> BuildResult:
    """Fill a temporary file and rename it. A running broker can make several attempts necessary."""
    with unfinished_database(target) as temp_path:

        def attempt(check_attempts: CheckAttempts) -> BuildResult:
            remove_unfinished(temp_path)
            # The source is JSON output of ``cursus-storage``, and not the files of a broker.
            if source.reports is not None:
                return fill_from_reports(source.reports, source.name, target, temp_path, options)
            return fill_database(
                source.location, target, temp_path, options, progress, check_attempts, backups
            )

        try:
            result = retry_until_confirmed(attempt)
        except LogDirectoryError as error:
            raise BuildError.of(error) from None
        if source.kind != "directory":
            _restrict_to_coverage(temp_path)
            result = replace(result, bytes=os.path.getsize(temp_path))
        return publish_database(temp_path, result, options)


def _restrict_to_coverage(temp_path: str) -> None:
    """Remove the tables and values that partial evidence cannot provide.

    Partial evidence is one topic directory, an incremental archive or a set of reports. Its
    *coverage* lists the tables that it can fill.
    """
    with closing(open_for_writing(temp_path)) as connection:
        coverage = coverage_of(connection)
        assert coverage is not None
        restrict(connection, coverage)


def _check_outside_source(source: sources.Source, target: str) -> None:
    if source.kind == "reports":
        return
    # The target can be a link in the log directory, or a link into it.
    for path in (os.path.dirname(target), target):
        if is_inside(path, source.enclosing_log_dir or source.name):
            raise BuildError(
                f"{target} is inside the log directory; nothing is ever written there: "
                "choose another path"
            )


def _check_history(source: sources.Source, backups: Sequence[Backup], target: str) -> None:
    if source.kind != "directory":
        raise BuildError(
            f"--history needs a whole log directory to compare the backups with, and {source.name} "
            "is only a part of one"
        )
    for backup in backups:
        if is_inside(os.path.dirname(target), backup.path):
            raise BuildError(
                f"{target} is inside the backup {backup.path}; nothing is ever written there: "
                "choose another path"
            )


def _check_replaceable(target: str) -> None:
    if os.path.isdir(target):
        raise BuildError(f"{target} is a directory; pass the path of a file")
    if os.path.lexists(target):
        is_regular = os.path.isfile(target) and not os.path.islink(target)
        if is_regular and not os.access(target, os.R_OK):
            raise BuildError(f"{target}: permission denied; the existing file cannot be read")
        if not is_regular or (os.path.getsize(target) and not is_database_file(target)):
            raise BuildError(
                f"{target} exists and was not made by inspect-db; it is not overwritten"
            )


def _check_origin(log_dir: str, target: str) -> None:
    """Refuse to replace a database that was built from another directory.

    This applies to databases of every version.
    """
    origin = read_source_path(target)
    if origin is not None and os.path.realpath(origin) != os.path.realpath(log_dir):
        raise BuildError(
            f"{target} is a database of {origin}, not of {os.path.abspath(log_dir)}; "
            "pass another path, or replace it with `inspect-db build --force`"
        )
