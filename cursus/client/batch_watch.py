"""Warn when a program's transactions do not match the batches that it reads.

A transaction commits the offsets of all records that the program has received, and an abort takes
them all back. So a correct program reads again after each transaction. One that goes on with its
old batch commits results without their offsets. Nor does a correct program have two transactions
open with one consumer, because each of them would commit or take back the batch of the other.

The offsets in a commit cannot show this, because a trailing marker supplies one without any record.
The consumer therefore tells its :class:`BatchWatch` whether the program has received records.

Source: docs/client-reference.md.
"""

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final, Literal

log = logging.getLogger("cursus.client")

_OTHER_CAUSES: Final = (
    "Give each thread or task its own consumer. If the transaction does not depend on the batch, "
    "leave out consumer="
)
_HOW_TO_SKIP: Final = (
    "To skip a bad record, read the batch again, and catch the record's error inside the "
    "transaction's block"
)
_RETRIED: Final = (
    "group %s: transaction %s has committed results after an abort, but the program has not read "
    "the batch again. The group delivers that batch again, so its results can be stored twice. "
    f"After an abort, drop the batch and read from the consumer again. {_OTHER_CAUSES}"
)
_SPLIT: Final = (
    "group %s: transaction %s has sent results, but an earlier one has already committed the "
    "offsets of the whole batch. A crash or an abort then loses the rest of the batch. Use one "
    f"transaction for each batch, or read one record at a time with get(). {_OTHER_CAUSES}"
)
_NOT_COMMITTED: Final = (
    "group %s: commit() after an abort does not commit the batch, because the abort has taken it "
    f"back, and it is delivered again. Leave out commit(). {_HOW_TO_SKIP}"
)
_EMPTY: Final = (
    "group %s: the empty transaction %s after an abort does not commit the batch, because the "
    f"abort has taken it back, and it is delivered again. {_HOW_TO_SKIP}"
)
_OVERLAP: Final = (
    "group %s: transaction %s has begun while transaction %s with the same consumer is still open. "
    "Each commit or abort covers the batches of both, so results can be lost or stored twice. "
    f"{_OTHER_CAUSES}"
)
_NOT_SKIPPED: Final = (
    "group %s: commit(offsets) after an abort has moved the group, but this consumer still "
    f"delivers the batch again. Leave out commit(). {_HOW_TO_SKIP}"
)


class BatchWatch:
    """Follows the reads and commits of one consumer, and logs each warning once.

    ``has_batch`` says whether the program has records that are neither committed nor taken back.
    """

    def __init__(self, group: str | None, has_batch: Callable[[], bool]) -> None:
        self._group = group
        self._has_batch = has_batch
        #: What has happened to the last batch, until the program asks for more records.
        self._outcome: Literal["committed", "aborted", "skipped"] | None = None
        #: The topics that transactions have written since the program received that batch.
        self._topics: set[str] = set()
        self._waiting_reads = 0
        #: The transactional ID of each open transaction, by the ``id()`` of its object.
        self._open_transactions: dict[int, str] = {}
        self._logged: set[str] = set()

    @contextmanager
    def reading(self) -> Iterator[None]:
        """Note a wait for records. Even if none arrive, the program is done with its batch."""
        if self._outcome == "skipped":
            self._warn(_NOT_SKIPPED)
        self._waiting_reads += 1
        try:
            yield
        finally:
            self._waiting_reads -= 1
            self._outcome = None

    def note_begin(self, transaction: object, name: str) -> None:
        """Check a transaction that begins."""
        if self._open_transactions:
            self._warn(_OVERLAP, name, next(iter(self._open_transactions.values())))
        self._open_transactions[id(transaction)] = name

    def note_end(self, transaction: object) -> None:
        """Note that the program is done with a transaction, even if its outcome is unknown."""
        self._open_transactions.pop(id(transaction), None)

    def note_abort(self) -> None:
        """Note that the consumer is about to take back the uncommitted records."""
        if self._has_batch():
            self._outcome = "aborted"

    def note_transaction(self, name: str, topics: set[str]) -> None:
        """Check a transaction that has committed records to ``topics``."""
        if self._has_batch():
            self._outcome, self._topics = "committed", topics
        elif self._outcome == "aborted":
            self._warn(_RETRIED if topics else _EMPTY, name)
        elif topics and self._outcome == "committed" and not self._waiting_reads:
            # A single transaction for other topics, such as a status report, is different work.
            if not self._topics or topics & self._topics:
                self._warn(_SPLIT, name)
            self._topics |= topics

    def note_lost_results(self, name: str) -> None:
        """Check a transaction that has sent records, but is not known to have committed."""
        if self._outcome == "committed" and not (self._has_batch() or self._waiting_reads):
            self._warn(_SPLIT, name)

    def note_commit(self) -> None:
        """Check a call of the consumer's own ``commit()`` without offsets."""
        if self._has_batch():
            self._outcome = None
        elif self._outcome == "aborted":
            self._warn(_NOT_COMMITTED)

    def note_skip(self) -> None:
        """Note that the program has committed records that the consumer has yet to deliver."""
        if self._outcome == "aborted":
            self._outcome = "skipped"  # which works if the program now closes the consumer

    def _warn(self, text: str, *names: str) -> None:
        if text not in self._logged:
            self._logged.add(text)
            log.warning(text, self._group, *names)
