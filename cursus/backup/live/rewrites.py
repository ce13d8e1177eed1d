"""Compare a file that the broker has rewritten with its old copy.

A broker rewrites three kinds of files: a log when it compacts it, the journal, and the snapshots of
aggregates. Each function says whether the new file lacks only what such a rewrite drops.
"""

import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from cursus.catalogue.findings import FormatError
from cursus.evidence.fs.files import open_file
from cursus.formats import record, timestamps
from cursus.formats.metadata.aggregate_files import iter_snapshot_headers
from cursus.replay.checks.journal_scan import JournalScan, scan_journal

_LENGTH_BYTES: Final = 4


def keeps_records(old: Path, new: Path, *, may_have_grown: bool) -> bool:
    """Is each record of a compacted log as in the old copy, or newer than that?

    Compaction keeps a changed record. This finds one even if it has no checksum.
    """
    if (unknown := _find_first_unknown_record(old, new)) is None:
        return True
    try:
        offsets = (record.decode(it).offset for it in _read_records(old))
        return may_have_grown and record.decode(unknown).offset > max(offsets, default=-1)
    except FormatError:
        return False


def _find_first_unknown_record(old: Path, new: Path) -> bytes | None:
    # Compaction keeps the order, so each search goes on where the one before has ended.
    originals = _read_records(old)
    return next((it for it in _read_records(new) if it not in originals), None)


def _read_records(log: Path) -> Iterator[bytes]:
    with log.open("rb") as file:
        while length := file.read(_LENGTH_BYTES):
            yield file.read(min(int.from_bytes(length), record.MAX_RECORD_BYTES))


def keeps_snapshots(old: Path, new: Path) -> bool:
    """Does each aggregate of the old copy still have a snapshot?"""
    return _read_snapshot_keys(old) <= _read_snapshot_keys(new)


def _read_snapshot_keys(path: Path) -> set[bytes]:
    with open_file(str(path)) as file:
        return {key for key, *_ in iter_snapshot_headers(file.pread, file.size)}


def read_journal(path: Path) -> JournalScan:
    """Scan a whole journal."""
    with open_file(str(path)) as file:
        return scan_journal(file, file.size, summarize_finished=True)


def keeps_transactions(
    old: JournalScan, new: JournalScan, expiration_ns: int, time_at_start: int | None
) -> bool:
    """A rewrite drops only expired transactional IDs, and never lowers a revision.

    If the broker has started since the old copy, ``time_at_start`` is the latest time that its
    journal had then.
    """
    # A transaction that is open in the copy can have ended and expired since then too.
    expired_before = timestamps.from_unix_ns(time.time_ns()) - expiration_ns
    for name, before in old.latest.items():
        if before.expired or before.updated_at < expired_before:
            continue
        # A broker starts without its journal, and producers then use their IDs again.
        was_lost = time_at_start is not None and before.updated_at > time_at_start
        if was_lost or name not in new.latest or new.latest[name].revision < before.revision:
            return False
    return True
