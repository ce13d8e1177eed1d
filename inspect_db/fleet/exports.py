"""Write and publish Parquet exports, for ``inspect-db export`` and ``inspect-db fleet``.

The export directory has a subdirectory for each table, and in it a file for each broker.

::

    DIR/records/NAME-DIGEST.parquet     published
    DIR/.writing-DIGEST-RANDOM/records  being written, or left by a killed export
    DIR/.ready-DIGEST/records           complete, and about to be published

One rename cannot replace files in many directories. So an export is committed by renaming
``.writing`` to ``.ready``, and its files are then moved under a lock. If it is killed in between,
the next export or query moves the rest.
"""

import fcntl
import hashlib
import os
import re
import secrets
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from typing import Final

from cursus import layout
from cursus.evidence.fs.identity import is_inside
from cursus.host.private_files import PRIVATE_DIRECTORY, open_private
from cursus.host.system import sync_to_disk
from cursus.host.user_files import sync_folder
from inspect_db import sources
from inspect_db.check.judgement import Judgement, judge
from inspect_db.db.database import read_connection
from inspect_db.failure import Failure
from inspect_db.load import BuildOptions, build
from inspect_db.sources.extract import private_folder
from inspect_db.sql.notes.gaps import find_gaps, summarise_gaps
lazy from inspect_db.fleet import tables
lazy from inspect_db.fleet.tables import has_rows

#: This subdirectory identifies an export directory.
_MARKER_DIRECTORY: Final = "exports"
_READY: Final = ".ready-"
#: The export of an empty directory has no rows in these tables.
_DATA_TABLES: Final = ("topics", "partitions", "records", "consumer_groups", "transactions")


class NotReplaced(Failure):
    """The source is empty or partly unreadable, so the earlier export remains."""


@dataclass(frozen=True, slots=True)
class ExportResult:
    """The result of an export. ``judgement`` says whether a broker would start on the source.

    ``rows`` counts the rows of each table, and ``omissions`` says what each incomplete table lacks.
    ``unreadable_reason`` says which files of the source could not be read, or is empty.
    """

    broker: str
    judgement: Judgement
    rows: dict[str, int]
    omissions: dict[str, str]
    unreadable_reason: str


def export(
    path_or_source: str | sources.Source,
    folder: str,
    options: BuildOptions,
    broker: str | None = None,
    *,
    force: bool = False,
) -> ExportResult:
    """Export a broker's files or database, in place of an earlier export of the same broker.

    ``broker`` defaults to the absolute path of the source. ``options`` do not apply to a database.
    Without ``force``, a source that is empty or has unreadable files does not replace an export
    that has data. Raises :class:`NotReplaced`, any other :class:`Failure`, and ``OSError``.
    """
    with ExitStack() as stack:
        source = stack.enter_context(sources.open_source(path_or_source))
        if source.kind != "reports":
            require_outside(folder, source.enclosing_log_dir or source.name)
        prepare(folder)
        database = source.name
        if source.kind != "database":
            database = os.path.join(stack.enter_context(private_folder()), "export.db")
            build(source, database, options)
        judgement = judge(database)
        raw_name = os.fsencode(broker or source.name)
        name = raw_name.decode(errors="backslashreplace")
        slug = re.sub(r"[^A-Za-z0-9]+", "-", name)[-40:].strip("-")
        key = f"{slug or 'broker'}-{hashlib.sha256(raw_name).hexdigest()[:16]}"
        staging = os.path.join(folder, f".writing-{key}-{secrets.token_hex(4)}")
        os.mkdir(staging, PRIVATE_DIRECTORY)
        stack.callback(shutil.rmtree, staging, ignore_errors=True)
        with read_connection(database) as connection:
            # A gap is data that the database lacks, for example because a file was unreadable.
            gaps = find_gaps(connection)
            table_summaries = tables.write(
                connection, name, gaps, lambda table: os.path.join(staging, table)
            )
        unreadable_reason = summarise_gaps([gap for gap in gaps if gap.is_unreadable])
        empty_reason = (
            "the source is empty (no manifest and no topics)" if judgement.holds_nothing else ""
        )
        _publish(
            folder,
            staging,
            key,
            reason_to_keep_old="" if force else unreadable_reason or empty_reason,
        )
    rows = {table: count for table, _, count, _ in table_summaries}
    lacking = {table: lacks for table, lacks, _, _ in table_summaries if lacks}
    return ExportResult(name, judgement, rows, lacking, unreadable_reason)


def require_outside(folder: str, log_dir: str) -> None:
    """Raise :class:`Failure` if ``folder`` is ``log_dir`` or inside it."""
    if is_inside(folder, log_dir):
        raise Failure(
            f"{folder} is inside {log_dir}; nothing is ever written there: choose another place"
        )


def prepare(folder: str) -> None:
    """Create an export directory, or accept an existing one.

    Raises :class:`Failure` and ``OSError``.
    """
    with suppress(FileExistsError):
        os.mkdir(folder, PRIVATE_DIRECTORY)
    if _list_names(folder) and not _is_export_directory(folder):
        raise Failure(f"{folder} is not a directory of exports; name a new or empty directory")
    os.makedirs(os.path.join(folder, _MARKER_DIRECTORY), PRIVATE_DIRECTORY, exist_ok=True)


def _is_export_directory(folder: str) -> bool:
    """Is this an export directory? It may be a log directory with a topic called ``exports``."""
    mark = os.path.join(folder, _MARKER_DIRECTORY)
    if not os.path.isdir(mark):
        return False
    names = _list_names(mark)
    return not names or any(name.endswith(".parquet") for name in names)


@contextmanager
def lock_for_reading(folder: str) -> Iterator[list[str]]:
    """Yield the names of the exported tables, and block publishing until the caller is done.

    An interrupted publication is completed first.
    """
    if not (
        _is_export_directory(folder)
        and (_list_names(os.path.join(folder, _MARKER_DIRECTORY)) or _list_ready(folder))
    ):
        raise Failure(f"{folder} has no exports; `inspect-db export SOURCE -o DIR` writes one")
    while True:
        with _lock_exports(folder, fcntl.LOCK_SH):
            if not _list_ready(folder):
                names = (name for name in os.listdir(folder) if re.fullmatch("[a-z_]+", name))
                yield sorted(name for name in names if os.path.isdir(os.path.join(folder, name)))
                return
        with _lock_exports(folder, fcntl.LOCK_EX):
            _move_ready(folder)


def _publish(folder: str, staging: str, key: str, reason_to_keep_old: str) -> None:
    """Sync the files in ``staging``, and move them into place as the export ``key``.

    If ``reason_to_keep_old`` is not empty, raise :class:`NotReplaced` instead of replacing an
    export with data.
    """
    for name in _list_names(staging):
        with open(os.path.join(staging, name), "rb") as file:
            sync_to_disk(file.fileno())
    sync_folder(staging)
    with _lock_exports(folder, fcntl.LOCK_EX):
        _move_ready(folder)
        old_files = (os.path.join(folder, table, f"{key}.parquet") for table in _DATA_TABLES)
        if reason_to_keep_old and any(map(has_rows, old_files)):
            raise NotReplaced(
                f"the earlier export remains, because {reason_to_keep_old}; --force replaces it"
            )
        os.rename(staging, os.path.join(folder, _READY + key))
        sync_folder(folder)
        _move_ready(folder)
        for name in os.listdir(folder):
            if name.startswith(f".writing-{key}-"):
                shutil.rmtree(os.path.join(folder, name), ignore_errors=True)


def _list_ready(folder: str) -> list[str]:
    return [name for name in os.listdir(folder) if name.startswith(_READY)]


def _move_ready(folder: str) -> None:
    """Publish the files of all committed exports. The caller holds the exclusive lock."""
    for name in _list_ready(folder):
        ready = os.path.join(folder, name)
        tables = _list_names(ready)
        for table in tables:
            os.makedirs(os.path.join(folder, table), PRIVATE_DIRECTORY, exist_ok=True)
            target = os.path.join(folder, table, f"{name.removeprefix(_READY)}.parquet")
            os.rename(os.path.join(ready, table), target)
        for table in (*tables, "."):
            sync_folder(os.path.join(folder, table))
        shutil.rmtree(ready)


def _list_names(folder: str) -> list[str]:
    """List a directory, without the entries that desktops and file systems add (``.DS_Store``)."""
    with os.scandir(folder) as entries:
        return [
            entry.name
            for entry in entries
            if not layout.is_ignored_name(entry.name, directory=entry.is_dir())
        ]


@contextmanager
def _lock_exports(folder: str, kind: int) -> Iterator[None]:
    """Lock the export directory through a lock file, because NFS cannot lock a directory.

    A reader may have no permission to create the file, so it needs no lock while the file is
    missing.
    """
    path = os.path.join(folder, ".lock")
    if kind == fcntl.LOCK_SH and not os.path.exists(path):
        yield
        return
    with open(path, "rb") if kind == fcntl.LOCK_SH else open_private(path, "ab") as file:
        fcntl.flock(file, kind)
        yield
