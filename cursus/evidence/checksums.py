"""Compare a log directory with the checksum list that ``cursus backup`` has put into it.

The list says whether a backup is unchanged. It never decides whether a broker starts, and a broker
does not read it.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Final

from cursus import layout
from cursus.findings import Finding, finding
from cursus.formats import checksum_list
from cursus.layout import FileClass
from cursus.replay.interfaces import Entry, Evidence, UnreadableError

_PIECE: Final = 1 << 20
#: A file of these classes may be added to a backup, because no broker takes data from it.
_WITHOUT_DATA: Final = {FileClass.LOCK, FileClass.FOREIGN}


def first_mismatch(evidence: Evidence) -> Finding | None:
    """Return the first difference from the list, or ``None`` if there is no difference or no list.

    Names are compared first, and then the newest files. So this reads little of a directory on
    which a broker has run.
    """
    found = None if evidence.get(layout.CHECKSUM_LIST) is None else _compared(evidence)
    if found is None:
        return None
    # A backup has no lock files, and every broker creates some.
    used = any(layout.file_class(entry.kind) is FileClass.LOCK for entry in evidence.entries)
    return replace(found, detail={"broker_has_run": used})


def changed_backup(findings: Iterable[Finding]) -> Finding | None:
    """The difference from the list, if no run of a broker explains it."""
    return next((item for item in findings if item.detail.get("broker_has_run") is False), None)


def _compared(evidence: Evidence) -> Finding | None:
    path = layout.CHECKSUM_LIST
    try:
        listed: dict[str, tuple[Entry, bytes]] = {}
        for number, line in enumerate(_lines(evidence), 1):
            item = checksum_list.decode_line(line)
            if item is None or item[0] in listed:
                return _mismatch(path, f"line {number} of the checksum list is damaged")
            entry = evidence.get(item[0])
            if entry is None or entry.type != "file":
                return _mismatch(item[0], "the checksum list has this file, but it is missing")
            listed[entry.path] = entry, item[1]
        for entry in evidence.entries:
            with_data = (
                entry.type != "directory" and layout.file_class(entry.kind) not in _WITHOUT_DATA
            )
            if with_data and entry.path not in listed:
                return _mismatch(entry.path, "this file is not in the checksum list")
        for entry, expected in sorted(listed.values(), key=lambda item: -item[0].mtime_ns):
            path, digest = entry.path, hashlib.sha256()
            for piece in _pieces(evidence, path):
                digest.update(piece)
            if digest.digest() != expected:
                return _mismatch(path, "the content differs from the checksum list")
    except (OSError, UnreadableError) as error:
        why = getattr(error, "strerror", None) or error
        return _mismatch(path, f"cannot be read for the comparison of checksums: {why}")
    return None


def _mismatch(path: str, message: str) -> Finding:
    return finding("backup_checksum_mismatch", path, message=message)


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
