"""Open a path that the user names, and recognise which kind of evidence it is.

Every command that reads evidence calls :func:`open_source`, and gets a :class:`Source` of one kind:

=================  ======================================================================
``directory``      a log directory, on disk or at any depth of a tar or zip archive
``topic``          the directory of one topic, on disk or in an archive
``reports``        JSON reports of ``cursus-storage``: files, or a directory or archive
``database``       a database of ``inspect-db build``
=================  ======================================================================

A path can continue inside an archive, as in ``logs.tar.gz/node2/data``. Messages and databases use
such paths, and never the private directory into which the archive is unpacked.

``archives`` reads archives, ``extract`` writes their members, ``folders`` finds the evidence in a
directory, ``archive_origin`` says how it was archived, and ``reports`` decodes reports.
docs/database.md describes the rules for users.

*Evidence* is whatever a command inspects. A ``place`` is a path that may hold evidence, with the
archives that were unpacked to reach it. Its ``location`` has the ``path`` to read and the ``name``
to show.
"""

from __future__ import annotations

import atexit
import os
import stat
import threading
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from typing import Final

from cursus import layout
from cursus.console.display import safe_text
from cursus.evidence.fs.files import names_in
from cursus.evidence.fs.location import Location
from cursus.system import UNIX, require_unix
from inspect_db.failure import Failure
from inspect_db.sources import folders, split_archives
from inspect_db.sources.file_types import ARCHIVES, file_type
from inspect_db.sources.source import PLAIN_TAR, Candidate, Source

__all__ = [
    "PLAIN_TAR",
    "Named",
    "Source",
    "find_enclosing_archive",
    "open_cached_source",
    "open_single_file",
    "open_source",
]

#: One path, or the paths of several reports.
Named = str | Sequence[str]
#: A zip from a ticket system often contains the tarball that somebody has attached.
MAX_NESTING: Final = 2
_FIRST_NAMES: Final = 20
_SAVE_IT: Final = "Save the data to a file (COMMAND > FILE), and name that file"


@contextmanager
def open_source(named: Named | Source) -> Iterator[Source]:
    """Open and recognise the evidence, and remove any unpacked copy at the end.

    A :class:`Source` that is already open is passed through. Raises :class:`Failure`.
    """
    if isinstance(named, Source):
        yield named
        return
    paths = [named] if isinstance(named, str) else list(named)
    with ExitStack() as stack:
        for path in paths:
            _refuse_pipe(path)
            if not UNIX and not _is_database(path):
                require_unix(f"{path} is not a database, and other evidence", Failure)
        if len(paths) == 1:
            yield _recognise_source(_resolve_path(paths[0], stack), stack)
            return
        if not paths:
            raise Failure("the log directory is not given")
        places = [_resolve_path(path, stack) for path in paths]
        for place in places:
            _refuse_split_part(place.location)
            if os.path.isdir(place.location.path) or _detect_type(place.location) not in {
                "json",
                None,
            }:
                raise Failure(
                    f"{place.location.name} is not a JSON report. Only reports of "
                    "`cursus-storage` can be named together"
                )
        yield folders.source_from_reports([place.location for place in places], places[0].archive)


@contextmanager
def open_single_file(named: str) -> Iterator[Location]:
    """Find one file, which may be inside an archive. Raises :class:`Failure`."""
    _refuse_pipe(named)
    with ExitStack() as stack:
        place = _resolve_path(named, stack)
        if _is_archive(place.location.path):
            raise Failure(
                f"{named} is an archive. Name one file in it, as in {named}/FOLDER/FILE. "
                "`inspect-db inventory` lists the files"
            )
        yield place.location if place.archive else Location(named, named)


def find_enclosing_archive(named: str) -> str | None:
    """Return the archive that a path names or leads into, or ``None``. Nothing is unpacked."""
    path = _existing_prefix(_absolute(named))
    return path if _is_archive(path) else None


_cached_sources: Final[dict[str, Source]] = {}
_cache_lock: Final = threading.Lock()
_exit_stack: Final = ExitStack()
atexit.register(_exit_stack.close)


def open_cached_source(named: str) -> Source:
    """Like :func:`open_source`, for a server: an archive is unpacked once, and removed at exit."""
    with _cache_lock:
        source = _cached_sources.get(key := _absolute(named)) or _exit_stack.enter_context(
            open_source(named)
        )
        if source.archive is not None:
            _cached_sources[key] = source
        return source


def _recognise_source(place: Candidate, stack: ExitStack) -> Source:
    """Recognise the evidence at ``place``, and descend into archives and directories as needed."""
    location = place.location
    if not os.path.isfile(location.path):
        try:
            source_or_inner = folders.find_source(place)
        except Failure:
            _raise_specific_error(place)
            raise
        return (
            _add_archive_details(source_or_inner, place)
            if isinstance(source_or_inner, Source)
            else _recognise_source(source_or_inner, stack)
        )
    kind = _detect_type(location)
    if kind in ARCHIVES:
        return _recognise_source(_unpack_archive(place, stack), stack)
    if kind == "database" and place.archive is None:
        return Source("database", location)
    if os.path.basename(location.name) == layout.MANIFEST:
        raise Failure(f"{location.name} is the manifest. Name the log directory that contains it")
    if kind == "json" or location.name.lower().endswith(".json"):
        return folders.source_from_reports([location], place.archive)
    if kind == "database":
        raise Failure(f"{location.name} is a database. Unpack it first")
    _refuse_split_part(location)
    if kind is not None:
        raise Failure(f"{location.name} is a {kind} archive. Unpack it first, or use tar or zip")
    if not os.path.getsize(location.path):
        raise Failure(f"{location.name} is an empty file")
    raise Failure(
        f"{location.name} is not a database made by `inspect-db build`, a log directory, a tar or "
        "zip archive, or a JSON report. `inspect-db dump` decodes one file of a log directory"
    )


def _add_archive_details(source: Source, place: Candidate) -> Source:
    """Add what the archive around the evidence says about it."""
    if place.unpacked is None or source.kind == "reports":
        return source
    from inspect_db.sources import archive_origin

    for reason in _list_skipped_reasons(place):
        raise Failure(f"{place.archive} {reason}")
    location = replace(
        source.location, archived=archive_origin.describe_archiving(source.location, place.unpacked)
    )
    return replace(source, location=location, plain_tar=place.plain_tar)


def _list_skipped_reasons(place: Candidate) -> list[str]:
    """Return the error messages for the links and devices that were not unpacked.

    Only those at, above or below ``place`` count.
    """
    here = place.location.path
    skipped = place.unpacked.left_out.items() if place.unpacked else ()
    return [reason for path, reason in skipped if os.path.commonpath([path, here]) in {path, here}]


def _raise_specific_error(place: Candidate) -> None:
    """Raise a more specific error for a directory without evidence, if there is one."""
    if place.unpacked is not None and not folders.has_log_directory(place):
        here = f"{place.location.path}/"
        if any(path.startswith(here) for path in place.unpacked.omitted):
            raise Failure(
                f"{place.archive} is an incremental archive that has no file of a log directory. "
                "Ask for the full archive and all later incremental archives"
            )
        for reason in _list_skipped_reasons(place):
            raise Failure(f"{place.archive} has no log directory, but {reason}")
    with suppress(OSError):
        for name in sorted(names_in(place.location.path))[:_FIRST_NAMES]:
            if _is_archive((file := place.below(name).location).path):
                _refuse_split_part(file)


def _refuse_split_part(file: Location) -> None:
    """Raise :class:`Failure` with advice if ``file`` is one part of a split archive."""
    if advice := split_archives.advice(file):
        raise Failure(f"{file.name} {advice}") from None


def _refuse_pipe(named: str) -> None:
    # Evidence is read more than once, and a database must be able to name it.
    with suppress(OSError, ValueError):
        if stat.S_IFMT(os.stat(named).st_mode) in {stat.S_IFIFO, stat.S_IFSOCK}:
            raise Failure(f"{named} is a pipe. {_SAVE_IT}")
    if named == "-" and not os.path.lexists(named):
        raise Failure(f"standard input is not read. {_SAVE_IT}")


def _resolve_path(named: str, stack: ExitStack) -> Candidate:
    """Follow a path, and unpack each archive through which it leads."""
    path = _absolute(named)
    return _follow_archives(Candidate(Location(path, path)), stack)


def _follow_archives(place: Candidate, stack: ExitStack) -> Candidate:
    """Unpack each archive in the path of ``place``, and return the place inside the last one."""
    path = _existing_prefix(place.location.path)
    rest = place.location.path.removeprefix(path)
    name = place.location.name.removesuffix(rest)
    if rest and _is_archive(path):
        archive = _unpack_archive(replace(place, location=Location(path, name)), stack)
        return _follow_archives(archive.below(rest.lstrip("/")), stack)
    if rest and place.archive is not None:
        for reason in _list_skipped_reasons(place):
            raise Failure(f"{place.archive} {reason}")
        names = ", ".join(sorted(os.listdir(path))[:10]) if os.path.isdir(path) else ""
        missing = rest.split("/")[1]
        raise Failure(f"{name} contains no {missing}" + (f"; it has {names}" if names else ""))
    return place


def _existing_prefix(path: str) -> str:
    """Return the longest prefix of an absolute path that exists."""
    while not os.path.lexists(path) and path != os.path.dirname(path):  # a drive can be missing
        path = os.path.dirname(path)
    return path


def _unpack_archive(place: Candidate, stack: ExitStack) -> Candidate:
    """Unpack the archive at ``place`` into a private directory, which ``stack`` removes."""
    import logging

    from inspect_db.sources import archives, extract

    location = place.location
    if place.depth == MAX_NESTING:
        raise Failure(f"{location.name} is inside {MAX_NESTING} other archives. Unpack it first")
    try:
        root = os.path.join(stack.enter_context(extract.private_folder()), "unpacked")
    except OSError as error:
        raise Failure(f"{location.name} cannot be unpacked: {error.strerror}; set TMPDIR") from None
    form = str(_detect_type(location))
    try:
        unpacked = archives.unpack(location.path, location.name, form, root)
    except Failure:
        _refuse_split_part(location)
        raise
    if form == "tar":
        # Unless a program has set up logging, this goes to stderr. So no command can forget it.
        logging.getLogger("inspect_db.sources").warning(
            "note: %s: %s", safe_text(location.name), PLAIN_TAR
        )
    return Candidate(
        Location(root, location.name),
        place.archive or location.name,
        unpacked,
        place.depth + 1,
        plain_tar=form == "tar",
    )


def _absolute(named: str) -> str:
    if not named.strip():
        raise Failure("the log directory is not given")
    try:
        return layout.absolute(named)
    except OSError as error:
        raise Failure(f"{named}: {error.strerror}") from None


def _detect_type(location: Location) -> str | None:
    try:
        return file_type(location.path)
    except (OSError, ValueError) as error:
        raise Failure(f"{location.name}: {getattr(error, 'strerror', None) or error}") from None


def _is_database(path: str) -> bool:
    with suppress(OSError, ValueError):
        return file_type(path) == "database"
    return False


def _is_archive(path: str) -> bool:
    try:
        return file_type(path) in ARCHIVES
    except (OSError, ValueError):
        return False
