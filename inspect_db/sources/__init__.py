"""Open a path that the user names, and recognise which kind of input ("evidence") it is.

Every command that reads evidence calls :func:`open_source`, and gets a :class:`Source` of one kind:

=================  ======================================================================
``directory``      a log directory: on disk, in a tar or zip archive, or in a regression case
``incremental``    a log directory in an incremental archive, which omits some of its files
``topic``          the directory of one topic, on disk or in an archive
``reports``        JSON reports of ``cursus-storage``: files, or a directory or archive
``database``       a database of ``inspect-db build``
=================  ======================================================================

A path can continue inside an archive, as in ``logs.tar.gz/node2/data``. Messages and databases use
such paths, and never the private directory into which the archive is unpacked.

Opening ``logs.tar.gz/node2`` takes two steps. :func:`_resolve_path` unpacks the archive, and
returns a :class:`Candidate` whose ``location`` has the temporary ``path`` to read and the user's
``name`` to show. :func:`_recognise_source` then looks at what is there, and descends into further
directories and archives until it finds evidence.

docs/inspector-reference.md describes the rules for users.
"""

import atexit
import os
import stat
import threading
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from typing import Final
lazy import logging

from cursus import layout
from cursus.console.display import safe_text
from cursus.console.name_lists import join_first
from cursus.evidence.fs.location import Location
from cursus.host.system import UNIX, require_unix
from inspect_db.failure import Failure, MachineFailure
from inspect_db.sources import cases, folders
from inspect_db.sources.file_types import ARCHIVES, detect_file_type
from inspect_db.sources.source import PLAIN_TAR, Candidate, Source
lazy from inspect_db.sources import archive_origin, archives, extract

__all__ = [
    "PLAIN_TAR",
    "Source",
    "UserPaths",
    "find_enclosing_archive",
    "open_cached_source",
    "open_single_file",
    "open_source",
]

#: One path, or the paths of several reports.
UserPaths = str | Sequence[str]
#: A zip from a ticket system often contains the tarball that somebody has attached.
MAX_NESTING: Final = 2
_SAVE_TO_FILE_ADVICE: Final = "Save the data to a file (COMMAND > FILE), and name that file"


@contextmanager
def open_source(user_path: UserPaths | Source) -> Iterator[Source]:
    """Open and recognise the evidence, and remove any unpacked copy at the end.

    A :class:`Source` that is already open is passed through. Raises :class:`Failure`.
    """
    if isinstance(user_path, Source):
        yield user_path
        return
    paths = [user_path] if isinstance(user_path, str) else list(user_path)
    with ExitStack() as stack:
        for path in paths:
            _refuse_pipe(path)
            if not UNIX and not _is_database(path):
                require_unix(f"{path} is not a database, and other evidence", Failure)
        if not paths:
            raise Failure("the log directory is not given")
        if len(paths) == 1:
            yield _recognise_source(_resolve_path(paths[0], stack), stack)
        else:
            yield _open_reports([_resolve_path(path, stack) for path in paths])


def _open_reports(candidates: Sequence[Candidate]) -> Source:
    """Combine several paths, which must all be JSON reports."""
    locations = [candidate.location for candidate in candidates]
    for location in locations:
        if os.path.isdir(location.path) or _detect_type(location) not in {"json", None}:
            raise Failure(
                f"{location.name} is not a JSON report. Only reports of "
                "`cursus-storage` can be named together"
            )
    return folders.source_from_reports(locations, candidates[0].archive)


@contextmanager
def open_single_file(user_path: str) -> Iterator[Location]:
    """Find one file, which may be inside an archive. Raises :class:`Failure`."""
    _refuse_pipe(user_path)
    with ExitStack() as stack:
        candidate = _resolve_path(user_path, stack)
        if _is_archive(candidate.location.path):
            raise Failure(
                f"{user_path} is an archive. Name one file in it, as in {user_path}/DIR/FILE. "
                "`inspect-db inventory` lists the files"
            )
        yield candidate.location if candidate.archive else Location(user_path, user_path)


def find_enclosing_archive(user_path: str) -> str | None:
    """Return the archive that a path names or leads into, or ``None``. Nothing is unpacked."""
    path = _existing_prefix(_make_absolute(user_path))
    return path if _is_archive(path) else None


_cached_sources: Final[dict[str, Source]] = {}
_cache_lock: Final = threading.Lock()
_exit_stack: Final = ExitStack()
atexit.register(_exit_stack.close)


def open_cached_source(user_path: str) -> Source:
    """Like :func:`open_source`, for a server: an archive is unpacked once, and removed at exit."""
    with _cache_lock:
        key = _make_absolute(user_path)
        source = _cached_sources.get(key) or _exit_stack.enter_context(open_source(user_path))
        if source.archive is not None:
            _cached_sources[key] = source
        return source


def _recognise_source(candidate: Candidate, stack: ExitStack) -> Source:
    """Recognise the evidence at ``candidate``, descending into archives and directories."""
    location = candidate.location
    if candidate.archive is None and (case := cases.find_case(location.path)):
        return cases.unpack_case(case, location.name, stack)
    if not os.path.isfile(location.path):
        try:
            source_or_inner = folders.find_source(candidate)
        except Failure:
            _raise_specific_error(candidate)
            raise
        if isinstance(source_or_inner, Source):
            return _add_archive_details(source_or_inner, candidate)
        return _recognise_source(source_or_inner, stack)
    kind = _detect_type(location)
    if kind in ARCHIVES:
        return _recognise_source(_unpack_archive(candidate, stack), stack)
    if kind == "database" and candidate.archive is None:
        return Source("database", location)
    if os.path.basename(location.name) == layout.MANIFEST:
        raise Failure(f"{location.name} is the manifest. Name the log directory that contains it")
    if kind == "json" or location.name.lower().endswith(".json"):
        return folders.source_from_reports([location], candidate.archive)
    if kind == "database":
        raise Failure(f"{location.name} is a database. Unpack it first")
    if kind is not None:
        raise Failure(f"{location.name} is a {kind} archive. Unpack it first, or use tar or zip")
    if not os.path.getsize(location.path):
        raise Failure(f"{location.name} is an empty file")
    raise Failure(
        f"{location.name} is not a database made by `inspect-db build`, a log directory, a tar or "
        "zip archive, or a JSON report. `inspect-db dump` decodes one file of a log directory. "
        "If this is a part of an archive that `split` has cut, join the parts with cat"
    )


def _add_archive_details(source: Source, candidate: Candidate) -> Source:
    """Record whether the archive omits files, or was made while a broker was writing.

    Raises :class:`Failure` if the evidence has a link or a device that was not unpacked.
    """
    if candidate.unpacked is None or source.kind == "reports":
        return source
    if reason := _describe_skipped_member(candidate):
        raise Failure(f"{candidate.archive} {reason}")
    archived = archive_origin.describe_archiving(source.location, candidate.unpacked)
    location = replace(source.location, archived=archived)
    if source.kind == "directory" and archived.omitted:
        source = replace(source, kind="incremental")
    return replace(source, location=location, is_uncompressed_tar=candidate.is_uncompressed_tar)


def _describe_skipped_member(candidate: Candidate) -> str | None:
    """Return an error text if the unpacked copy of ``candidate`` is incomplete, or else ``None``.

    Unpacking skips devices, and links that lead out of the archive. That matters only if such an
    entry is the candidate itself, one of its parent directories, or inside it.
    """
    if candidate.unpacked is None:
        return None
    here = candidate.location.path
    for path, reason in candidate.unpacked.skipped.items():
        if os.path.commonpath([path, here]) in {path, here}:
            return reason
    return None


def _raise_specific_error(candidate: Candidate) -> None:
    """Raise a more specific error for a directory without evidence, if there is one."""
    if candidate.unpacked is not None and not folders.has_log_directory(candidate):
        here = f"{candidate.location.path}/"
        if any(path.startswith(here) for path in candidate.unpacked.omitted):
            raise Failure(
                f"{candidate.archive} is an incremental archive that has no file of a log "
                "directory. Ask for the full archive and all later incremental archives"
            )
        if reason := _describe_skipped_member(candidate):
            raise Failure(f"{candidate.archive} has no log directory, but {reason}")


def _refuse_pipe(user_path: str) -> None:
    # Evidence is read more than once, and a database must be able to name it.
    with suppress(OSError, ValueError):
        if stat.S_IFMT(os.stat(user_path).st_mode) in {stat.S_IFIFO, stat.S_IFSOCK}:
            raise Failure(f"{user_path} is a pipe. {_SAVE_TO_FILE_ADVICE}")
    if user_path == "-" and not os.path.lexists(user_path):
        raise Failure(f"standard input is not read. {_SAVE_TO_FILE_ADVICE}")


def _resolve_path(user_path: str, stack: ExitStack) -> Candidate:
    """Follow a path, and unpack each archive through which it leads."""
    path = _make_absolute(user_path)
    return _follow_archives(Candidate(Location(path, path)), stack)


def _follow_archives(candidate: Candidate, stack: ExitStack) -> Candidate:
    """Unpack each archive in the path of ``candidate``, and return the path inside the last one."""
    path = _existing_prefix(candidate.location.path)
    missing_suffix = candidate.location.path.removeprefix(path)
    name = candidate.location.name.removesuffix(missing_suffix)
    if missing_suffix and _is_archive(path):
        archive = _unpack_archive(replace(candidate, location=Location(path, name)), stack)
        return _follow_archives(archive.join(missing_suffix.lstrip("/")), stack)
    if missing_suffix and candidate.archive is not None:
        if reason := _describe_skipped_member(candidate):
            raise Failure(f"{candidate.archive} {reason}")
        names = join_first(sorted(os.listdir(path)), limit=10) if os.path.isdir(path) else ""
        missing = missing_suffix.split("/")[1]
        raise Failure(f"{name} contains no {missing}" + (f"; it has {names}" if names else ""))
    return candidate


def _existing_prefix(path: str) -> str:
    """Return the longest prefix of an absolute path that exists."""
    while not os.path.lexists(path) and path != os.path.dirname(path):  # a drive can be missing
        path = os.path.dirname(path)
    return path


def _unpack_archive(candidate: Candidate, stack: ExitStack) -> Candidate:
    """Unpack the archive at ``candidate`` into a private directory, which ``stack`` removes."""
    location = candidate.location
    if candidate.depth == MAX_NESTING:
        raise Failure(f"{location.name} is inside {MAX_NESTING} other archives. Unpack it first")
    try:
        root = os.path.join(stack.enter_context(extract.private_folder()), "unpacked")
    except OSError as error:
        message = f"{location.name} cannot be unpacked: {error.strerror}; set TMPDIR"
        raise MachineFailure(message) from None
    archive_format = str(_detect_type(location))
    unpacked = archives.unpack(location.path, location.name, archive_format, root)
    if archive_format == "tar":
        # Unless a program has set up logging, this goes to stderr. So no command can forget it.
        logging.getLogger(__name__).warning("note: %s: %s", safe_text(location.name), PLAIN_TAR)
    return Candidate(
        Location(root, location.name),
        archive=candidate.archive or location.name,
        unpacked=unpacked,
        depth=candidate.depth + 1,
        is_uncompressed_tar=archive_format == "tar",
    )


def _make_absolute(user_path: str) -> str:
    if not user_path.strip():
        raise Failure("the log directory is not given")
    try:
        return layout.to_absolute_path(user_path)
    except OSError as error:
        raise Failure(f"{user_path}: {error.strerror}") from None


def _detect_type(location: Location) -> str | None:
    try:
        return detect_file_type(location.path)
    except (OSError, ValueError) as error:
        raise Failure(f"{location.name}: {getattr(error, 'strerror', None) or error}") from None


def _is_database(path: str) -> bool:
    with suppress(OSError, ValueError):
        return detect_file_type(path) == "database"
    return False


def _is_archive(path: str) -> bool:
    try:
        return detect_file_type(path) in ARCHIVES
    except OSError, ValueError:
        return False
