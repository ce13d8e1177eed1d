"""The transactions that have lost records, as the verdict and the reports list them.

The surviving records of such a transaction are still delivered, because consumers may have acted on
them. So an application may see one half of a transfer, and its owner must add the other half.

An empty list means that no transaction is incomplete. If the files cannot show that, the list has
an entry without a transactional ID.
"""

from __future__ import annotations

from typing import Final, Literal

import msgspec

#: ``certain``: the transaction has lost records. ``possible``: it may have had records at the lost
#: offsets. ``unknown``: further transactions, which cannot be named, may have had records there.
Certainty = Literal["certain", "possible", "unknown"]
#: No ``possible`` entries are added beyond this number for one partition.
MAX_NAMED: Final = 100_000
#: The file of a salvage with the records of these transactions. Its name does not end in
#: ``.jsonl``, so that no script takes its lines for records to restore.
FILE_NAME: Final = "incomplete-transactions.ndjson"


class SurvivingOffsets(msgspec.Struct, frozen=True, order=True):
    """Records from ``first`` to ``last``, with the offsets that they had before any recovery."""

    topic: str
    partition: int
    first: int
    last: int


class ConsumerOffset(msgspec.Struct, frozen=True, order=True):
    """An offset that a transaction has committed for a group. It shows the input of a worker."""

    group: str
    topic: str
    partition: int
    offset: int


class IncompleteTransaction(msgspec.Struct, frozen=True, kw_only=True):
    """A transaction, and one partition in which it has lost records or may have lost them."""

    #: Both are ``None`` if the certainty is ``unknown``.
    transactional_id: str | None = None
    epoch: int | None = None
    #: The damaged partition. Both are ``None`` if it can be any partition.
    topic: str | None = None
    partition: int | None = None
    certainty: Certainty
    #: The records of the transaction that still exist, in all partitions.
    surviving_offsets: tuple[SurvivingOffsets, ...] = ()
    #: Empty if the journal no longer has the transaction.
    consumer_offsets: tuple[ConsumerOffset, ...] = ()


#: The list for storage that was not examined, and in the reports and databases of older releases.
NOT_EXAMINED: Final = (IncompleteTransaction(certainty="unknown"),)
