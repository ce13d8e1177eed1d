"""The visibility of transactions in a partition.

The records of a transaction are added to a log only after its commit is decided. Read-committed
consumers get these records when the journal contains the state ``committed`` and a marker follows
the records in the partition. A partition without transactions needs no extra work.

Source: docs/spec/journal.md, section 5.
"""

from __future__ import annotations

from collections.abc import Iterable

from cursus.formats.record import Record
from cursus.replay.checks.transaction_records import (
    Decide,
    Marker,
    OpenRecords,
    TransactionIndex,
    is_visible,
    last_stable_offset,
)
from cursus.replay.plan import Plan

#: Topic and partition.
Key = tuple[str, int]


class Visibility:
    """The transactions of one partition. ``index`` lists the transactions in its log."""

    def __init__(self, index: TransactionIndex) -> None:
        self._index = index

    @property
    def holds_transactions(self) -> bool:
        """Does the partition have transactions? If not, every record is visible."""
        return bool(self._index.open or self._index.markers)

    def added(self, records: Iterable[Record], first: int) -> None:
        """Record that a commit has added records to the log from offset ``first`` onwards."""
        for offset, record in enumerate(records, first):
            key = (record.transactional_id, record.epoch)
            if record.transaction_marker:
                kind = record.transaction_marker.decode("ascii")
                marker = Marker(kind, offset, record.control_coordinator_epoch)
                self._index.markers[key] = marker
            elif record.transaction_state == b"open":
                self._index.open.setdefault(key, OpenRecords(offset)).count += 1

    def stable(self, decide: Decide, log_start: int, high: int) -> int:
        """Return the first offset that read-committed consumers cannot read yet."""
        return last_stable_offset(self._index, decide, first_offset=log_start, high=high)

    def shows(self, record: Record, decide: Decide, high: int) -> bool:
        """Return whether read-committed consumers receive this record.

        The caller must pass only records below the last stable offset.
        """
        return is_visible(
            self._index,
            decide,
            key=(record.transactional_id, record.epoch),
            state=record.transaction_state,
            marker=record.transaction_marker,
            offset=record.offset,
            high=high,
        )


def visible_after(plan: Plan) -> dict[Key, Visibility]:
    """Return the transactions that each partition will have when startup is complete.

    ``plan`` describes this startup.
    """
    found = {
        key: Visibility(partition.transactions)
        for key, partition in plan.partitions.items()
        if partition.transactions.open or partition.transactions.markers
    }
    for append in (item for commit in plan.commits for item in commit.appends):
        first = append.records[0]
        key = (first.topic.decode("utf-8", "surrogateescape"), first.partition)
        if key not in found:
            found[key] = Visibility(TransactionIndex(*key))
        found[key].added(append.records, first.offset)
    return found
