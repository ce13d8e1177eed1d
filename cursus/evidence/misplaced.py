"""Recognise storage under a wrong name by its content, for the ownership rules.

A spare copy beside its original belongs to whoever made it, so the original must be missing.
"""

from __future__ import annotations

import io
import os
import re
import zlib
from contextlib import suppress
from itertools import islice
from typing import Final

from cursus import layout
from cursus.findings import FormatError
from cursus.formats import record
from cursus.layout import FileKind
from cursus.replay.interfaces import Entry, Evidence

#: The number of bytes at the start of a file in which a record must begin.
_LOOKED_AT: Final = 1 << 20
#: The number of places at which a first record is tried.
_TRIES: Final = 8


def was_renamed(evidence: Evidence, entry: Entry) -> bool:
    """Is this a topic folder, log, manifest or journal that was renamed or compressed?"""
    folder, _, name = entry.path.rpartition("/")
    if entry.type == "directory":
        topic = topic_in(evidence, entry.path)
        return topic is not None and layout.is_topic_name(topic) and evidence.get(topic) is None
    if entry.type != "file":
        return False
    former = layout.former_name(name)
    if not folder:
        at_top = former in {layout.MANIFEST, layout.JOURNAL}
        return at_top and bool(entry.size) and _is_gone(evidence, former or "")
    if name.endswith(_INDEX):
        log = evidence.get(entry.path.removesuffix(_INDEX) + _LOG)
        return log is not None and was_renamed(evidence, log)
    head = _head(evidence, entry.path)
    _, first = _first_in(head or b"") or (0, None)
    ours = first is not None and os.fsdecode(first.topic) == folder
    if (ours or (head or b"").startswith(_HOLE)) and _was_emptied(evidence, f"{folder}/{former}"):
        return True
    if first is not None and ours:
        former = former or layout.segment_log(first.partition, first.offset)
    elif head != b"" or former in {None, layout.MANIFEST, layout.JOURNAL}:
        return False
    return _is_gone(evidence, f"{folder}/{former}")


_LOG, _INDEX = (os.path.splitext(it(0, 0))[1] for it in (layout.segment_log, layout.segment_index))


#: No record has the length 0.
_HOLE: Final = bytes(4)


def _was_emptied(evidence: Evidence, path: str) -> bool:
    """Does this log begin with the hole that logrotate's ``copytruncate`` leaves under a broker?"""
    found = evidence.get(path)
    is_log = found is not None and found.type == "file" and found.kind is FileKind.SEGMENT_LOG
    return is_log and (_head(evidence, path) or b"").startswith(_HOLE)


def _is_gone(evidence: Evidence, path: str) -> bool:
    """A broker or a rotation of logs may have put an empty file in its place."""
    found = evidence.get(path)
    return found is None or (found.type == "file" and not found.size)


def topic_in(evidence: Evidence, folder: str) -> str | None:
    """The topic in the first readable record of the logs in a folder."""
    for entry in evidence.children(folder):
        kind = layout.classify(("topic", os.path.basename(entry.path)), directory=False).kind
        is_log = entry.type == "file" and kind is FileKind.SEGMENT_LOG
        if is_log and (first := first_record(evidence, entry.path)):
            return os.fsdecode(first[1].topic)
    return None


def _head(evidence: Evidence, path: str) -> bytes | None:
    """Enough of the unpacked content for a first record, or ``None`` if it cannot be read."""
    from cursus.evidence.fs.decompress import ERRORS, OPENERS

    with suppress(OSError, EOFError, zlib.error, *ERRORS):
        stream = io.BytesIO(evidence.read(path, 2 * _LOOKED_AT + record.MAX_RECORD_BYTES))
        ending = path.rpartition(".")[2]
        unpacked = OPENERS[ending](stream) if ending in OPENERS else stream
        data: bytes = unpacked.read(_LOOKED_AT)
        if data[4:8] == record.MAGIC:
            length = min(int.from_bytes(data[:4], "big"), record.MAX_RECORD_BYTES)
            data += unpacked.read(max(0, 4 + length - len(data)))
        return data
    return None


def first_record(evidence: Evidence, path: str) -> tuple[int, record.Record] | None:
    """The first readable record near the start of a file, and its position."""
    return _first_in(_head(evidence, path) or b"")


def _first_in(data: bytes) -> tuple[int, record.Record] | None:
    for found in islice(re.compile(record.MAGIC).finditer(data, 4), _TRIES):
        start = found.start()
        end = start + int.from_bytes(data[start - 4 : start], "big")
        with suppress(FormatError):
            return start - 4, record.decode(data[start:end])
    return None
