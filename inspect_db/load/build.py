"""Create a database file under a temporary name, and rename it when it is complete.

:func:`build` is the entry point of every build. It checks the destination, and leaves the content
to :mod:`inspect_db.load.pipeline`, and the renaming to :mod:`inspect_db.load.publish`.

The new file is in the same directory as the old one and has the name ``.NAME.building-PID-RANDOM``.
Worker processes write their shards to the same directory (``….shard-WORKER-NUMBER``). The old
database is not changed until the new file replaces it. If a build fails, it removes its unfinished
files. If it is killed, the next build removes them.
"""

import os
import re
import secrets
import shutil
from collections.abc import Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from typing import Final, NoReturn

import apsw

from cursus.evidence.confirm import CheckAttempts, retry_until_confirmed
from cursus.evidence.directory import LogDirectoryError
from cursus.evidence.fs.identity import is_inside
from cursus.evidence.live_copy import freeze_backups
from inspect_db import sources
from inspect_db.db.database import NO_TEMPORARY_SPACE, is_database_file, read_source_path
from inspect_db.failure import Failure
from inspect_db.load.backup_history.backups import Backup, list_backups
from inspect_db.load.from_reports import fill_from_reports
from inspect_db.load.options import BuildError, BuildOptions, BuildResult, Progress
from inspect_db.load.pipeline import fill_database
from inspect_db.load.publish import publish_database
from inspect_db.load.writer import open_for_writing
from inspect_db.schema.coverage import coverage_of
from inspect_db.schema.partial import restrict

#: A file system counts as full if it has no more than this number of free bytes.
_FULL_DISK_BYTES: Final = 1 << 20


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
    target = os.path.abspath(destination)
    _check_target_path(target)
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
        stack.enter_context(freeze_backups(options.history))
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
    directory, base = os.path.split(target)
    temp_path = os.path.join(directory, f".{base}.building-{os.getpid()}-{secrets.token_hex(4)}")
    try:
        _remove_abandoned(target)

        def attempt(check_attempts: CheckAttempts) -> BuildResult:
            _remove_unfinished(temp_path)
            # The source is JSON output of ``cursus-storage``, and not the files of a broker.
            if source.reports is not None:
                return fill_from_reports(source.reports, source.name, target, temp_path, options)
            return fill_database(
                source.location, target, temp_path, options, progress, check_attempts, backups
            )

        result = retry_until_confirmed(attempt)
        if source.kind != "directory":
            _restrict_to_coverage(temp_path)
            result = replace(result, bytes=os.path.getsize(temp_path))
        result = publish_database(temp_path, result, options)
    except apsw.Error as error:
        _raise_write_error(target, error)
    except LogDirectoryError as error:
        raise BuildError.of(error) from None
    except OSError as error:
        raise BuildError(f"{target}: {error.strerror or error}") from None
    finally:
        _remove_unfinished(temp_path)
    return result


def _restrict_to_coverage(temp_path: str) -> None:
    """Remove the tables and values that partial evidence cannot provide.

    Partial evidence is one topic directory, an incremental archive or a set of reports. Its
    *coverage* lists the tables that it can fill.
    """
    with closing(open_for_writing(temp_path)) as connection:
        coverage = coverage_of(connection)
        assert coverage is not None
        restrict(connection, coverage)


def _raise_write_error(target: str, error: apsw.Error) -> NoReturn:
    """Raise the :class:`BuildError` that explains an error of SQLite."""
    if isinstance(error, apsw.FullError):
        # The unfinished database still exists. If this database filled the disk, the disk is still
        # full.
        if shutil.disk_usage(os.path.dirname(target)).free > _FULL_DISK_BYTES:
            raise BuildError(NO_TEMPORARY_SPACE) from None
        raise BuildError(f"{target}: no space left for the database") from None
    if isinstance(error, (apsw.CantOpenError, apsw.ReadOnlyError, apsw.PermissionsError)):
        raise BuildError(f"{target}: the database cannot be written there") from None
    raise BuildError(f"{target}: the database cannot be written ({error})") from None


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


def _check_target_path(target: str) -> None:
    directory = os.path.dirname(target)
    if not os.path.isdir(directory):
        raise BuildError(f"{directory}: no such directory")
    try:
        target.encode()
    except UnicodeEncodeError:
        raise BuildError(f"{target}: SQLite needs a path in UTF-8; pass another path") from None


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


def _remove_unfinished(path: str) -> None:
    """Remove an unfinished database, its shards, and an unfinished copy of the old one."""
    directory, base = os.path.split(path)
    with suppress(OSError):
        for name in os.listdir(directory):
            if name.startswith((f"{base}.shard-", f"{base}.old")):
                os.unlink(os.path.join(directory, name))
    for suffix in ("", "-journal", "-wal", "-shm"):
        with suppress(OSError):  # the caller already reports an earlier error
            os.unlink(path + suffix)


def _remove_abandoned(target: str) -> None:
    """Remove the unfinished files of builds whose process no longer exists."""
    directory, base = os.path.split(target)
    pattern = re.compile(
        rf"(\.{re.escape(base)}\.building-([0-9]+)-[0-9a-f]+)"
        r"(?:-journal|\.shard-[0-9-]+|\.old[a-z-]*)?"
    )
    for name in os.listdir(directory):
        match = pattern.fullmatch(name)
        if match is None:
            continue
        try:
            # Group 2 is the process ID. Signal 0 only tests whether the process exists.
            os.kill(int(match[2]), 0)
        except ProcessLookupError:
            _remove_unfinished(os.path.join(directory, match[1]))
        except OSError, OverflowError:
            continue
