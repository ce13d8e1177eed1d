"""What an archive says about the way in which its log directory was copied."""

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
#: Nobody archives one folder for longer than this. A larger difference has another cause.
_LONGEST: Final = 3600 * _SECOND
#: A broker neither needs nor reads these files.
_IRRELEVANT: Final = frozenset({layout.FileClass.LOCK, layout.FileClass.TEMPORARY})


def archived(location: Location, archive: Unpacked) -> Archived:
    """Describe the copy of a log directory or topic folder, which is a part of ``archive``."""
    top = (location.topic,) if location.topic else ()

    def named(path: str) -> tuple[str, ...]:
        return (*top, *os.path.relpath(path, location.path).split("/"))

    omitted = sorted(
        "/".join(named(path))
        for path, directory in archive.omitted.items()
        if path.startswith(f"{location.path}/") and _matters(named(path), directory=directory)
    )
    proof, newest = "", (0, "")
    for folder, files in _folders(location.path):
        times = {
            "/".join(parts): (layout.classify(parts, directory=False).kind, moment)
            for path, moment in files.items()
            if _matters(parts := named(path), directory=False)
        }
        newest = max([newest, *((moment, path) for path, (_, moment) in times.items())])
        if folder in archive.folders and not proof:
            proof = _after_folder(times, os.lstat(folder).st_mtime_ns)
    hint = ""
    if newest[1] and abs(archive.ended - newest[0]) <= _JUST_BEFORE:
        hint = f"{newest[1]} was written within 2 seconds of the end of the archiving"
    return Archived(tuple(omitted), proof or hint, bool(proof))


def _matters(parts: tuple[str, ...], *, directory: bool) -> bool:
    kind = layout.classify(parts, directory=directory).kind
    return kind is not FileKind.UNKNOWN and layout.file_class(kind) not in _IRRELEVANT


def _folders(root: str) -> Iterator[tuple[str, dict[str, int]]]:
    """Each folder, with the modification times of its files."""
    for folder, below, names in os.walk(root):
        below.sort()
        paths = (os.path.join(folder, name) for name in sorted(names))
        yield folder, {path: os.lstat(path).st_mtime_ns for path in paths}


def _after_folder(times: dict[str, tuple[FileKind, int]], folder: int) -> str:
    """Look for a checkpoint that a broker wrote after the archive had recorded its folder.

    A broker renames each checkpoint into place, so at rest the folder is never older. An editor or
    ``cp`` can leave one newer file, so a log must be newer too.
    """
    later = {kind: path for path, (kind, at) in times.items() if folder < at < folder + _LONGEST}
    if FileKind.HWM not in later or FileKind.SEGMENT_LOG not in later:
        return ""
    return f"{later[FileKind.HWM]} was replaced after the archive had recorded its folder"
