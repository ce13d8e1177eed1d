"""Recognise Cursus storage that was renamed or compressed, by its content.

``ownership`` uses this to decide whether a file with an unknown name belongs to the broker, for
example a log that logrotate has renamed. A file counts as renamed only if nothing is left under its
proper name. Otherwise it is a spare copy, which belongs to whoever made it.

For example, if ``X.log.1.gz`` holds records of the topic in whose directory it is, the result
depends on ``X.log``::

    missing or empty    renamed
    begins with zeros   renamed: logrotate's copytruncate has emptied the log, and the broker
                        has continued to write at its old position
    anything else       a spare copy
"""

import io
import os
import re
import zlib
from contextlib import suppress
from itertools import islice
from typing import Final

from cursus import layout
from cursus.catalogue.findings import FormatError
from cursus.formats import record
from cursus.layout import FileKind
from cursus.replay.interfaces import Entry, Evidence
lazy from cursus.evidence.fs.decompress import ERRORS, OPENERS

#: The number of bytes at the start of a file in which a record must begin.
_HEAD_BYTES: Final = 1 << 20
#: The number of positions at which a first record is tried.
_MAX_CANDIDATES: Final = 8
_LOG_SUFFIX: Final = os.path.splitext(layout.segment_log(0, 0))[1]
_INDEX_SUFFIX: Final = os.path.splitext(layout.segment_index(0, 0))[1]
_CHECKSUMS_SUFFIX: Final = os.path.splitext(layout.segment_checksums(0, 0))[1]
_TOP_LEVEL_NAMES: Final = {layout.MANIFEST, layout.JOURNAL}
#: No record has the length 0.
_ZERO_LENGTH: Final = bytes(4)


def was_renamed(evidence: Evidence, entry: Entry) -> bool:
    """Is this a topic directory, log, manifest or journal that was renamed or compressed?"""
    directory, _, name = entry.path.rpartition("/")
    if entry.type == "directory":
        return _find_former_topic(evidence, entry.path) is not None
    if entry.type != "file":
        return False
    if layout.parse_rescued_name(entry.path):  # the broker itself has given it this name
        return True
    if not directory:
        former_name = layout.former_name(name)  # the broker's name from which this one is derived
        if former_name is None or former_name not in _TOP_LEVEL_NAMES:
            return False
        return entry.size > 0 and _is_missing_or_empty(evidence, former_name)
    # These have no records to recognise them by, so they count as renamed if their log does.
    if name.endswith((_INDEX_SUFFIX, _CHECKSUMS_SUFFIX)):
        log = evidence.get(entry.path.rpartition(".")[0] + _LOG_SUFFIX)
        return log is not None and was_renamed(evidence, log)
    return _is_renamed_log(evidence, entry.path)


def _find_former_topic(evidence: Evidence, directory: str) -> str | None:
    """Return the topic whose directory this was, or ``None`` if it was not renamed."""
    topic = read_topic_name(evidence, directory)
    is_missing = topic is not None and layout.is_topic_name(topic) and evidence.get(topic) is None
    return topic if is_missing else None


def _is_renamed_log(evidence: Evidence, path: str) -> bool:
    """Does this file in a topic directory have the content that its proper name has lost?

    The proper name is derived from the present name or, if that fails, from the partition and
    offset of the first record.
    """
    directory, _, name = path.rpartition("/")
    former_name = layout.former_name(name)
    head = _read_head(evidence, path)
    if head is None:
        return False
    topic_record = _find_record_of_directory(evidence, head, directory)
    looks_like_log = topic_record is not None or head.startswith(_ZERO_LENGTH)
    if looks_like_log and _was_copytruncated(evidence, f"{directory}/{former_name}"):
        return True
    if topic_record is not None:
        former_name = former_name or layout.segment_log(topic_record.partition, topic_record.offset)
    elif head or former_name is None or former_name in _TOP_LEVEL_NAMES:
        return False  # without a record, only an empty file counts, and only by its name
    return _is_missing_or_empty(evidence, f"{directory}/{former_name}")


def _find_record_of_directory(
    evidence: Evidence, data: bytes, directory: str
) -> record.Record | None:
    """Return the first record in ``data``, if it belongs to the topic in ``directory``."""
    if (match := _find_first_record(data)) is None:
        return None
    _, first = match
    topic = os.fsdecode(first.topic)
    return first if topic == directory or topic == _find_former_topic(evidence, directory) else None


def _was_copytruncated(evidence: Evidence, path: str) -> bool:
    """Does this log begin with zeros, as after logrotate's ``copytruncate`` of an open log?"""
    entry = evidence.get(path)
    is_log = entry is not None and entry.type == "file" and _is_log_name(os.path.basename(path))
    return is_log and (_read_head(evidence, path) or b"").startswith(_ZERO_LENGTH)


def _is_log_name(name: str) -> bool:
    """Is this the name of a segment log? ``Entry.kind`` also depends on the directory's name."""
    return layout.classify(("topic", name), directory=False).kind is FileKind.SEGMENT_LOG


def _is_missing_or_empty(evidence: Evidence, path: str) -> bool:
    """Is this file missing or empty? A broker or logrotate may have left an empty replacement."""
    entry = evidence.get(path)
    return entry is None or (entry.type == "file" and not entry.size)


def read_topic_name(evidence: Evidence, directory: str) -> str | None:
    """Return the topic of the first readable record in the logs of a directory.

    Logs whose names have got a suffix, such as ``.gz``, count only if no other has a record.
    """
    names = [os.path.basename(it.path) for it in evidence.children(directory) if it.type == "file"]
    logs = [name for name in names if _is_log_name(layout.former_name(name) or name)]
    for name in sorted(logs, key=_is_log_name, reverse=True):
        if match := first_record(evidence, f"{directory}/{name}"):
            _, first = match
            return os.fsdecode(first.topic)
    return None


def _read_head(evidence: Evidence, path: str) -> bytes | None:
    """Read and decompress enough of a file for its first record. Return ``None`` on an error."""
    with suppress(OSError, EOFError, zlib.error, *ERRORS):
        stream = io.BytesIO(evidence.read(path, 2 * _HEAD_BYTES + record.MAX_RECORD_BYTES))
        suffix = path.rpartition(".")[2]
        unpacked = OPENERS[suffix](stream) if suffix in OPENERS else stream
        data: bytes = unpacked.read(_HEAD_BYTES)
        # If a record begins the file, read all of it: a 4-byte length, then that many bytes.
        if data[4:8] == record.MAGIC:
            length = min(int.from_bytes(data[:4], "big"), record.MAX_RECORD_BYTES)
            data += unpacked.read(max(0, 4 + length - len(data)))
        return data
    return None


def first_record(evidence: Evidence, path: str) -> tuple[int, record.Record] | None:
    """Return the position and content of the first readable record near the start of a file."""
    return _find_first_record(_read_head(evidence, path) or b"")


def _find_first_record(data: bytes) -> tuple[int, record.Record] | None:
    """Search for the magic bytes of a record. Return its length field's position and the record."""
    for match in islice(re.compile(record.MAGIC).finditer(data, 4), _MAX_CANDIDATES):
        start = match.start()
        end = start + int.from_bytes(data[start - 4 : start], "big")
        with suppress(FormatError):
            return start - 4, record.decode(data[start:end])
    return None
