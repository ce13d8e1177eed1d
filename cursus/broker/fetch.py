"""Fetch the records of a partition for a consumer.

Usually, the broker copies the frames of the log without decoding them. If a partition has
transactions, some records must be hidden from read-committed consumers. In this case, the broker
decodes each record.

Source: docs/spec/journal.md, section 5; docs/spec/README.md, decisions 46 and 79.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import Final

from cursus.broker.partition import Partition
from cursus.formats.record_frames import RecordFrames, frames_in
from cursus.replay.checks.transaction_records import Decide
from cursus.storage.raw_reading import read_raw

#: Maximum number of bytes that are read at once if some of the records may be hidden.
_PAGE: Final = 1 << 20


@dataclass(frozen=True, slots=True)
class Fetched:
    """Records of one partition. ``next`` is the offset where the next fetch starts.

    ``next`` is after any hidden records, so that these records are not read again.
    """

    runs: list[RecordFrames]
    next: int

    @property
    def records(self) -> int:
        """The number of records."""
        return sum(map(len, self.runs))

    @property
    def size(self) -> int:
        """The size of the frames in bytes."""
        return sum(len(run.data) for run in self.runs)


async def fetch(
    partition: Partition,
    offset: int,
    decide: Decide,
    *,
    committed: bool,
    max_records: int,
    max_bytes: int,
) -> Fetched:
    """Fetch records from ``offset`` onwards. Return at least one record if any record is visible.

    ``committed`` hides uncommitted records and transaction markers. Raises ``ReadError`` with the
    code ``offset_out_of_range``, or with another code if the log is damaged.
    """
    log, visibility = partition.log, partition.visibility
    high = log.hwm  # a transaction can be added above this offset during the read
    if not committed or not visibility.holds_transactions:
        job = partial(read_raw, max_records=max_records, max_bytes=max_bytes)
        runs = await log.look(job, offset, high)
        return Fetched(runs, _behind(runs, offset))
    stable = max(visibility.stable(decide, log.log_start, high), log.log_start)
    at = offset
    while True:
        frames = await log.read_frames(
            at, max_records=max_records, max_bytes=min(max_bytes, _PAGE), end=stable
        )
        if not frames:
            return Fetched([], at)
        at = frames[-1].record.offset + 1
        shown = [item.data for item in frames if visibility.shows(item.record, decide, high)]
        if shown:
            return Fetched([frames_in(b"".join(shown))], at)


def _behind(runs: list[RecordFrames], offset: int) -> int:
    return runs[-1].last_offset + 1 if runs else offset
