"""Let the startup checks of one repair share the scans of large, intact segments.

A repair checks the damaged directory, its copies, and its own result, which have most segments in
common. A scan depends only on a segment's name and place in its log, and on the bytes of its log,
index and checksum file. So a segment with the same ones is not decoded again. Another file is still
read to its end: the last checksum of a log covers all of its bytes.
"""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Final, NamedTuple

from cursus.evidence.directory import LogDirectory
from cursus.formats.crc32c import crc32c
from cursus.replay.changed_records import open_checksums
from cursus.replay.index_check import load_index
from cursus.replay.interfaces import Entry, Evidence, SegmentRef
from cursus.replay.scan import ScannedSegment, digest_of_entries
from cursus.replay.survey.partition_files import SegmentFiles
from cursus.replay.verdicts import TOPICS_STEP

#: A smaller segment is scanned about as fast as it is recognised.
MIN_BYTES: Final = 4 << 20
_CHUNK_BYTES: Final = 1 << 18


class _Known(NamedTuple):
    """A scan, the files that it has read, and what recognises copies of them."""

    scanned: ScannedSegment
    entries: tuple[Entry | None, ...]
    log_crc: int
    side_files: tuple[int, str]


_known: Final[ContextVar[dict[SegmentRef, _Known]]] = ContextVar("known_scans")


@contextmanager
def share_scans() -> Iterator[None]:
    """Share scans in this thread until the block ends. No broker may write meanwhile."""
    with _known.set({}):
        yield


def remember(evidence: Evidence, files: SegmentFiles, scanned: ScannedSegment) -> ScannedSegment:
    """Keep a scan if it can be shared, and return it."""
    known, ref = _known.get(None), files.ref
    if known is None or ref in known or not _is_candidate(files):
        return scanned
    if not isinstance(evidence, LogDirectory):  # a view may show other bytes than its entries have
        return scanned
    report, rows = scanned.report, list(scanned.rows)
    scan = report.scan
    has_problems = scan.end != "clean" or scan.findings or report.index or report.changed
    # Rows of transactions would need memory that grows with the log.
    has_transactions = any(it.transactions or it.settled for it in rows)
    scanned = ScannedSegment(report, rows)
    if not (has_problems or has_transactions or scan.unchecked_records):
        with suppress(OSError), open_checksums(evidence, ref) as checksums:
            if checksums and (side_files := _digest_side_files(evidence, files)):
                log_crc = checksums.read_crc_before(scan.expected_next)
                known[ref] = _Known(scanned, _list_entries(evidence, files), log_crc, side_files)
    return scanned


def recall(evidence: Evidence, files: SegmentFiles) -> ScannedSegment | None:
    """Return the earlier scan of these files or of equal ones, if there is one."""
    known = _known.get({}).get(files.ref)
    if known is None or not _is_candidate(files):
        return None
    if _list_entries(evidence, files) == known.entries:
        return known.scanned
    with suppress(OSError):  # the scan then reports it
        if (
            _digest_side_files(evidence, files) == known.side_files
            and _compute_crc(evidence, files.ref.path) == known.log_crc
        ):
            return known.scanned
    return None


def _is_candidate(files: SegmentFiles) -> bool:
    """Events and commits have rows for each record, and a compaction breaks the last checksum."""
    ref = files.ref
    is_special = files.is_event_sourced or ref.internal or ref.gaps_allowed or ref.deleted
    return ref.size >= MIN_BYTES and not is_special


def _list_entries(evidence: Evidence, files: SegmentFiles) -> tuple[Entry | None, ...]:
    return evidence.get(files.ref.path), evidence.get(files.ref.checksums_path), files.index


def _digest_side_files(evidence: Evidence, files: SegmentFiles) -> tuple[int, str] | None:
    """Digest the checksum file and the index. A copy may lack the zeros that end an index."""
    index = load_index(evidence, files.index, active=files.ref.active, step=TOPICS_STEP)
    path = files.ref.checksums_path
    if index is None or index.prefix is None or index.findings or not evidence.get(path):
        return None
    return _compute_crc(evidence, path), digest_of_entries(index.prefix, index.entry_count)


def _compute_crc(evidence: Evidence, path: str) -> int:
    crc, position, buffer = 0, 0, memoryview(bytearray(_CHUNK_BYTES))
    with evidence.open(path) as file:
        while count := file.pread_into(buffer, position):
            crc, position = crc32c(buffer[:count], crc), position + count
    return crc
