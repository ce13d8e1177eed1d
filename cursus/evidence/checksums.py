"""Compare a log directory with the checksum list that ``cursus backup`` has put into it.

The list says whether a backup is unchanged. It never decides whether a broker starts, and a broker
does not read it.
"""

from __future__ import annotations

import os
from collections.abc import Generator, Iterable, Iterator
from contextlib import closing
from dataclasses import replace
from itertools import islice
from typing import Final, cast

from cursus import layout
from cursus.evidence.fs.hashing import digests
from cursus.findings import Finding, finding
from cursus.formats.recovery import checksum_list
from cursus.layout import FileClass
from cursus.replay.interfaces import Entry, Evidence, UnreadableError

_CODE: Final = "backup_checksum_mismatch"
_PIECE: Final = 1 << 20
_MOST_NAMED: Final = 1000
#: A file of these classes may be added to a backup, because no broker takes data from it.
_WITHOUT_DATA: Final = {FileClass.LOCK, FileClass.FOREIGN}


def first_mismatch(evidence: Evidence) -> Finding | None:
    """Return the first difference from the list, or ``None`` if there is no difference or no list.

    Names are compared first, and then the newest files. So this reads little of a directory on
    which a broker has run. For any other, the detail ``changed`` has the paths that differ, or
    ``None`` if there are too many.
    """
    if evidence.get(layout.CHECKSUM_LIST) is None:
        return None
    with closing(_mismatches(evidence)) as found:
        return _summary(evidence, found)


def _summary(evidence: Evidence, found: Iterator[Finding]) -> Finding | None:
    first = next(found, None)
    # A backup has no lock files, and every broker creates some.
    if first is None or any(
        layout.file_class(it.kind) is FileClass.LOCK for it in evidence.entries
    ):
        return first
    paths = (first.path, *(item.path for item in islice(found, _MOST_NAMED)))
    return replace(first, detail={"changed": paths if len(paths) <= _MOST_NAMED else None})


def changed_backup(findings: Iterable[Finding]) -> Finding | None:
    """The difference from the list, if no run of a broker explains it."""
    return next((it for it in findings if it.code == _CODE and "changed" in it.detail), None)


def has_changed(findings: Iterable[Finding], path: str) -> bool:
    """May this file, or a file in this folder, differ from the list of a :func:`changed_backup`?"""
    if (item := changed_backup(findings)) is None:
        return False
    paths = cast("Iterable[str] | None", item.detail["changed"])
    return paths is None or any(f"{it}/".startswith(f"{path}/") for it in paths)


def is_verified(evidence: Evidence, path: str) -> bool:
    """Has the directory a checksum list, and is this file known to match it?"""
    if evidence.get(layout.CHECKSUM_LIST) is None:
        return False
    found = [item for item in evidence.walk_findings if item.code == _CODE]
    return not found or (changed_backup(found) is not None and not has_changed(found, path))


def _mismatches(evidence: Evidence) -> Generator[Finding]:
    listed: dict[str, tuple[Entry, bytes]] = {}
    try:
        for number, line in enumerate(_lines(evidence), 1):
            try:
                item = checksum_list.decode_line(line)
            except ValueError:
                yield _damaged(number)
                continue
            if item is None:
                continue
            entry = evidence.get(path := _below(evidence, item[0]))
            if entry is not None and entry.type == "file":
                if listed.setdefault(path, (entry, item[1]))[1] != item[1]:
                    yield _mismatch(path, "the checksum list has two checksums for this file")
            elif line.endswith(b"\n"):
                yield _mismatch(path, "the checksum list has this file, but it is missing")
            else:
                yield _damaged(number)  # the list was probably cut off inside this name
    except (OSError, UnreadableError) as error:
        yield _unreadable(layout.CHECKSUM_LIST, error)
    for entry in evidence.entries:
        with_data = entry.type != "directory" and layout.file_class(entry.kind) not in _WITHOUT_DATA
        if with_data and entry.path not in listed:
            yield _mismatch(entry.path, "this file is not in the checksum list")
    newest_first = sorted(listed, key=lambda path: -listed[path][0].mtime_ns)
    with closing(digests(evidence, newest_first)) as found:
        for path, digest in found:
            if isinstance(digest, Exception):
                yield _unreadable(path, digest)
            elif digest != listed[path][1]:
                yield _mismatch(path, "the content differs from the checksum list")


def _below(evidence: Evidence, name: str) -> str:
    """Return the path of an entry for a name like ``./a//b``, or for its absolute path."""
    path = os.path.normpath(name)
    if not path.startswith(("/", "../")):
        return path
    top = os.path.realpath(evidence.log_dir)
    folder, last = os.path.split(os.path.join(top, name))
    whole = os.path.join(os.path.realpath(folder), last)
    return whole.removeprefix(f"{top}/") if whole.startswith(f"{top}/") else name


def _damaged(number: int) -> Finding:
    return _mismatch(layout.CHECKSUM_LIST, f"line {number} of the checksum list is damaged")


def _unreadable(path: str, error: Exception) -> Finding:
    why = getattr(error, "strerror", None) or error
    return _mismatch(path, f"cannot be read for the comparison of checksums: {why}")


def _mismatch(path: str, message: str) -> Finding:
    return finding(_CODE, path, message=message)


def _pieces(evidence: Evidence, path: str) -> Iterator[bytes]:
    with evidence.open(path) as source:
        position = 0
        while piece := source.pread(_PIECE, position):
            position += len(piece)
            yield piece


def _lines(evidence: Evidence) -> Iterator[bytes]:
    """Yield the lines of the list. An unfinished or overlong line is the last one."""
    rest = b""
    for piece in _pieces(evidence, layout.CHECKSUM_LIST):
        *lines, rest = (rest + piece).split(b"\n")
        yield from (line + b"\n" for line in lines)
        if len(rest) > checksum_list.MAX_LINE_BYTES:
            break
    if rest:
        yield rest
