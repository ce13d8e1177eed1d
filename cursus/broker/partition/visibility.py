"""Decide which records of a partition a read-committed consumer gets, for ``fetch``.

The records of a transaction are added to a log only after its commit is decided. Read-committed
consumers get these records when the journal contains the state ``committed`` and a marker follows
the records in the partition. A partition without transactions needs no extra work.

This broker never writes a record that it aborts later. So it forgets a transaction as soon as the
commit is complete, and keeps only the offset of its marker, in 8 bytes. Only the records that were
in the log at startup are looked up, because another broker may have written them.

A transaction's *key* is its ID and epoch. ``decide`` is a function that returns the state of a key
in the journal, and ``high`` is the high watermark.

A transaction is *waiting* while it may hold back the last stable offset, so that readers stop
before it. It is *doubtful* if it is from before startup and has records that readers may have to
skip. In a ``TransactionIndex``, ``open`` has the records with the state ``open`` by key, and
``markers`` has the last marker of each key.

Source: docs/spec/journal.md, section 5.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Collection, Iterable, Iterator

from cursus.formats.record import Record
from cursus.replay.checks.transaction_records import (
    Decide,
    Marker,
    OpenRecords,
    TransactionIndex,
    TransactionKey,
    is_visible,
    last_stable_offset,
    marker_is_valid,
)
from cursus.replay.plan import Plan

#: Topic and partition.
Key = tuple[str, int]


class Visibility:
    """The transactions of one partition. ``index`` lists those in its log at startup."""

    def __init__(self, index: TransactionIndex) -> None:
        self._index = index
        #: The transactions that may hold back the last stable offset.
        self._waiting = TransactionIndex(index.topic, index.partition)
        self._waiting.open = dict(index.open)
        self._waiting.markers = {k: m for k, m in index.markers.items() if k in index.open}
        #: The offset of the first record that a commit has added since startup.
        self._added_from: int | None = None
        self._marker_offsets = array("Q", index.marker_offsets().tobytes())
        doubtful = list(_find_doubtful_ranges(index))
        #: The transactions from before startup whose records may have to be hidden.
        self._doubtful_keys = frozenset(key for _, _, key in doubtful)
        #: The ranges of offsets with records of these keys, as a flat list: first, end, first, …
        self._doubtful_bounds: list[int] = []
        for first, end, _ in sorted(doubtful):
            # Merge a range that touches or overlaps the previous one.
            if self._doubtful_bounds and first <= self._doubtful_bounds[-1]:
                self._doubtful_bounds[-1] = max(self._doubtful_bounds[-1], end)
            else:
                self._doubtful_bounds += first, end

    def added(self, records: Iterable[Record], first: int) -> None:
        """Record that a commit has added records to the log from offset ``first`` onwards."""
        if self._added_from is None:
            self._added_from = first
        for offset, record in enumerate(records, first):
            key = (record.transactional_id, record.epoch)
            if record.transaction_marker:
                kind = record.transaction_marker.decode("ascii")
                marker = Marker(kind, offset, record.control_coordinator_epoch)
                self._waiting.markers[key] = marker
                self._marker_offsets.append(offset)
                if key in self._index.open:  # the previous process wrote some of the records
                    self._index.markers[key] = marker
            elif key not in self._waiting.open:
                self._waiting.open[key] = OpenRecords(offset)

    def committed(self, transactional_id: bytes, epoch: int) -> None:
        """Forget a transaction whose records, marker and state ``committed`` are on disk."""
        self._waiting.open.pop((transactional_id, epoch), None)
        self._waiting.markers.pop((transactional_id, epoch), None)

    def markers_between(self, first: int, end: int) -> int:
        """Count the markers from offset ``first`` up to, but not including, ``end``."""
        return bisect_left(self._marker_offsets, end) - bisect_left(self._marker_offsets, first)

    def forget_markers(self, log_start: int) -> None:
        """Forget the offsets of the markers that retention has removed."""
        del self._marker_offsets[: bisect_left(self._marker_offsets, log_start)]

    def stable(self, decide: Decide, log_start: int, high: int) -> int:
        """Return the last stable offset: the first that read-committed consumers cannot read yet.

        This also changes the state: it forgets each waiting transaction whose marker is on disk,
        follows its records and agrees with the journal.
        """
        waiting = self._waiting
        for key, marker in list(waiting.markers.items()):
            first = waiting.open[key].first_offset if key in waiting.open else -1
            if first < marker.offset < high and marker_is_valid(marker, decide(*key)):
                self.committed(*key)
        return last_stable_offset(waiting, decide, first_offset=log_start, high=high)

    def unsettled(self, first: int, end: int) -> Collection[TransactionKey]:
        """Return all doubtful keys if a range of offsets may have records of one, or else none.

        The range excludes ``end``, which must not be above the last stable offset.
        """
        if self._added_from is not None:
            end = min(end, self._added_from)
        index = bisect_right(self._doubtful_bounds, first)
        # The bounds alternate between first and end, so an odd index means that ``first`` is inside
        # a doubtful range. Otherwise, test whether the next range begins before ``end``.
        overlaps = index % 2 or index < bisect_left(self._doubtful_bounds, end)
        return self._doubtful_keys if first < end and overlaps else ()

    def shows(self, record: Record, decide: Decide, high: int) -> bool:
        """Return whether read-committed consumers receive this record.

        The caller must pass only records below the last stable offset.
        """
        if self._added_from is not None and record.offset >= self._added_from:
            return not record.transaction_marker
        return is_visible(
            self._index,
            decide,
            key=(record.transactional_id, record.epoch),
            state=record.transaction_state,
            marker=record.transaction_marker,
            offset=record.offset,
            high=high,
        )


def _find_doubtful_ranges(index: TransactionIndex) -> Iterator[tuple[int, int, TransactionKey]]:
    """Yield the first offset, the end and the key of each transaction that may be hidden.

    If a commit marker contradicts the journal, the last stable offset is before its records.
    """
    # ``unindexed`` has the transactional records that are neither markers nor ``open`` with an ID.
    # Only other brokers write them.
    for key, run in index.unindexed.items():
        yield run.first_offset, run.last_offset + 1, key
    for key, records in index.open.items():
        if not index.is_committed(key):
            # ``decided`` means that a marker follows the last record. Without one, the range has no
            # end, so 2**64 stands for infinity.
            end = index.markers[key].offset if records.decided else 1 << 64
            yield records.first_offset, max(end, records.first_offset + 1), key


def visibility_after_startup(plan: Plan) -> dict[Key, Visibility]:
    """Return the transactions that each partition will have when startup is complete.

    ``plan`` describes this startup.
    """
    by_partition = {
        key: Visibility(partition.transactions)
        for key, partition in plan.partitions.items()
        if not partition.transactions.is_empty
    }
    # Startup completes the commits that a crash has interrupted, and so appends records.
    for append in (item for commit in plan.commits for item in commit.appends):
        first = append.records[0]
        key = (first.topic.decode("utf-8", "surrogateescape"), first.partition)
        if key not in by_partition:
            by_partition[key] = Visibility(TransactionIndex(*key))
        by_partition[key].added(append.records, first.offset)
    return by_partition
