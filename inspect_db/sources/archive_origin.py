"""Work out from an unpacked archive how its log directory was copied.

``sources`` calls this for evidence in an archive. There are two questions: which files an
incremental archive omits, and whether a broker was writing while the archive was made. Modification
times give either proof of the latter or only a hint.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Final

from cursus import layout
from cursus.evidence.fs.location import Archived, Location
from cursus.layout import FileKind
from inspect_db.sources.extract import Unpacked

_SECOND: Final = 10**9
#: A broker that was stopped for the copy can have written this shortly before, so it is no proof.
_JUST_BEFORE: Final = 2 * _SECOND
#: Nobody archives one directory for longer than this. A larger difference has another cause.
_MAX_ARCHIVING_TIME: Final = 3600 * _SECOND
#: A broker neither needs nor reads these files.
_IRRELEVANT: Final = frozenset({layout.FileClass.LOCK, layout.FileClass.TEMPORARY})


def describe_archiving(location: Location, archive: Unpacked) -> Archived:
    """Describe how the log directory or topic directory at ``location`` got into ``archive``."""
    top = (location.topic,) if location.topic else ()

    def relative_parts(path: str) -> tuple[str, ...]:
        return (*top, *os.path.relpath(path, location.path).split("/"))

    omitted = sorted(
        "/".join(relative_parts(path))
        for path, directory in archive.omitted.items()
        if path.startswith(f"{location.path}/")
        and _is_relevant(relative_parts(path), directory=directory)
    )
    # ``newest`` is the modification time and the path of the most recently written file.
    proof, newest = "", (0, "")
    for folder, files in _walk_mtimes(location.path):
        times = {
            "/".join(parts): (layout.classify(parts, directory=False).kind, mtime_ns)
            for path, mtime_ns in files.items()
            if _is_relevant(parts := relative_parts(path), directory=False)
        }
        newest = max([newest, *((mtime_ns, path) for path, (_, mtime_ns) in times.items())])
        # Only a directory with its own member in the archive has its original time.
        if folder in archive.folders and not proof:
            proof = _find_concurrent_write(times, os.lstat(folder).st_mtime_ns)
    hint = ""
    # ``archive.ended`` is the modification time of the archive file.
    if newest[1] and abs(archive.ended - newest[0]) <= _JUST_BEFORE:
        hint = f"{newest[1]} was written within 2 seconds of the end of the archiving"
    return Archived(tuple(omitted), proof or hint, bool(proof))


def _is_relevant(parts: tuple[str, ...], *, directory: bool) -> bool:
    kind = layout.classify(parts, directory=directory).kind
    return kind is not FileKind.UNKNOWN and layout.file_class(kind) not in _IRRELEVANT


def _walk_mtimes(root: str) -> Iterator[tuple[str, dict[str, int]]]:
    """Yield each directory, with the modification times of its files."""
    for folder, subdirectories, names in os.walk(root):
        subdirectories.sort()
        paths = (os.path.join(folder, name) for name in sorted(names))
        yield folder, {path: os.lstat(path).st_mtime_ns for path in paths}


def _find_concurrent_write(times: dict[str, tuple[FileKind, int]], directory_mtime: int) -> str:
    """Describe a checkpoint that a broker wrote after the archiver had recorded its directory.

    Return an empty string if there is none. A broker renames each checkpoint into place, so at rest
    the directory is never older than the checkpoint. An editor or ``cp`` can leave one newer file,
    so a log must be newer too.
    """
    later = {
        kind: path
        for path, (kind, mtime_ns) in times.items()
        if directory_mtime < mtime_ns < directory_mtime + _MAX_ARCHIVING_TIME
    }
    if FileKind.HWM not in later or FileKind.SEGMENT_LOG not in later:
        return ""
    return f"{later[FileKind.HWM]} was replaced after the archive had recorded its folder"
