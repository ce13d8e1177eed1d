"""Work out from an unpacked archive how its log directory was copied.

A healthy log directory can look damaged in an archive, for two reasons. An incremental archive
lists unchanged files, but omits their content. And if a broker was writing while ``tar`` ran, the
files are from different moments. :func:`describe_archiving` looks for both.

Modification times reveal a running broker. Suppose that ``tar`` records a topic directory with the
time 12:00:00, and then a high-watermark checkpoint in it with 12:00:03. Replacing a checkpoint also
updates its directory, so the broker must have done that between the two reads. This counts as
proof. A file that was written just before the archive was finished is only a hint.
"""

import os
from collections.abc import Iterator
from typing import Final, NamedTuple

from cursus import layout
from cursus.evidence.fs.location import Archived, Location
from cursus.layout import FileKind
from inspect_db.sources.extract import Unpacked

_SECOND: Final = 10**9
#: A write this close to the end of the archiving hints at a running broker. It is no proof, because
#: the broker may have been stopped just before the copy.
_RECENT_WRITE_WINDOW: Final = 2 * _SECOND
#: Nobody archives one directory for longer than this. A larger difference has another cause.
_MAX_ARCHIVING_TIME: Final = 3600 * _SECOND
#: A broker neither needs nor reads these files.
_IRRELEVANT: Final = frozenset({layout.FileClass.LOCK, layout.FileClass.TEMPORARY})


class _WrittenFile(NamedTuple):
    """A file of the log directory. Files sort by their modification time."""

    mtime_ns: int
    path: str
    kind: FileKind


def describe_archiving(location: Location, archive: Unpacked) -> Archived:
    """Describe how the log directory or topic directory at ``location`` got into ``archive``."""
    topic_prefix = (location.topic,) if location.topic else ()

    def relative_parts(path: str) -> tuple[str, ...]:
        return (*topic_prefix, *os.path.relpath(path, location.path).split("/"))

    omitted = sorted(
        "/".join(relative_parts(path))
        for path, directory in archive.omitted.items()
        if path.startswith(f"{location.path}/")
        and _is_relevant(relative_parts(path), directory=directory)
    )
    proof = ""
    newest = _WrittenFile(mtime_ns=0, path="", kind=FileKind.UNKNOWN)
    for folder, mtimes in _walk_mtimes(location.path):
        files = []
        for path, mtime_ns in mtimes.items():
            parts = relative_parts(path)
            if _is_relevant(parts, directory=False):
                kind = layout.classify(parts, directory=False).kind
                files.append(_WrittenFile(mtime_ns, "/".join(parts), kind))
        newest = max([newest, *files])
        # Only a directory with its own member in the archive has its original time.
        if folder in archive.folders and not proof:
            proof = _find_concurrent_write(files, os.lstat(folder).st_mtime_ns)
    hint = ""
    if newest.path and abs(archive.archive_mtime_ns - newest.mtime_ns) <= _RECENT_WRITE_WINDOW:
        hint = f"{newest.path} was written within 2 seconds of the end of the archiving"
    return Archived(tuple(omitted), write_evidence=proof or hint, is_write_proven=bool(proof))


def _is_relevant(parts: tuple[str, ...], *, directory: bool) -> bool:
    kind = layout.classify(parts, directory=directory).kind
    is_optional = kind is FileKind.UNKNOWN or kind in layout.DISPENSABLE_KINDS
    return not is_optional and layout.file_class(kind) not in _IRRELEVANT


def _walk_mtimes(root: str) -> Iterator[tuple[str, dict[str, int]]]:
    """Yield each directory, with the modification times of its files."""
    for folder, subdirectories, names in os.walk(root):
        subdirectories.sort()
        paths = (os.path.join(folder, name) for name in sorted(names))
        yield folder, {path: os.lstat(path).st_mtime_ns for path in paths}


def _find_concurrent_write(files: list[_WrittenFile], directory_mtime: int) -> str:
    """Describe a checkpoint that a broker wrote after the archiver had recorded its directory.

    Return an empty string if there is none. A broker renames each checkpoint into place, so at rest
    the directory is never older than the checkpoint. An editor or ``cp`` can leave one newer file,
    so a log must be newer too.
    """
    newer_by_kind = {
        kind: path
        for mtime_ns, path, kind in files
        if directory_mtime < mtime_ns < directory_mtime + _MAX_ARCHIVING_TIME
    }
    if FileKind.HWM not in newer_by_kind or FileKind.SEGMENT_LOG not in newer_by_kind:
        return ""
    checkpoint = newer_by_kind[FileKind.HWM]
    return f"{checkpoint} was replaced after the archive had recorded its directory"
