"""The transactions that have lost records, as the verdict and the reports list them.

The surviving records of such a transaction are still delivered, because consumers may have acted on
them. So an application may see one half of a transfer, and its owner must add the other half.

An empty list means that no transaction is incomplete. If the files cannot show that, the list has
an entry without a transactional ID.
"""

import json
from typing import Final, Literal

import msgspec

from cursus.formats.recovery.jsonl import RecordLine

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


#: The list for storage that was not examined, and for a report or database that lacks the list.
NOT_EXAMINED: Final = (IncompleteTransaction(certainty="unknown"),)


class DamagedPartition(msgspec.Struct, frozen=True):
    """Both fields are ``None`` if it can be any partition."""

    topic: str | None
    partition: int | None


class TransactionLine(msgspec.Struct, frozen=True, kw_only=True):
    """One line of the file :data:`FILE_NAME`: a transaction, with its records in all partitions."""

    transactional_id: str | None
    epoch: int | None
    certainty: Certainty
    damaged_partitions: list[DamagedPartition]
    #: Consumers get these.
    surviving_records: list[RecordLine] = []
    #: The journal's copies of records that a log has lost.
    lost_records: list[RecordLine] = []
    #: Copies that retention, a truncation or a return to a backup may have removed on purpose.
    doubtful_records: list[RecordLine] = []
    #: A log has these, but consumers do not get them, because nothing proves their commit.
    undecided_records: list[RecordLine] = []
    consumer_offsets: tuple[ConsumerOffset, ...] = ()


def encode_line(line: TransactionLine) -> bytes:
    """Encode a line, including the newline."""
    text = json.dumps(msgspec.to_builtins(line), ensure_ascii=False, separators=(",", ":"))
    # A name that is not valid UTF-8 has surrogates, which this turns into escapes of JSON.
    return text.encode("utf-8", "backslashreplace") + b"\n"
