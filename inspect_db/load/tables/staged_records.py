"""Write the records that transactions have staged in the journal, and whether a log has them.

:mod:`inspect_db.load.tables.transactions` passes each transaction to :class:`StagedRecords`.

A transaction holds (*stages*) its records in the journal, and its commit appends them to the
partition logs. The column ``in_log`` says whether that has happened, so that a search can report
the records that exist only in the journal.

Counting usually decides this. If a transaction staged 3 records for a partition and committed, and
the log has 3 of its records, all get 1. If the log has none, all get 0. Otherwise, as after a crash
during the commit, they get ``_IN_DOUBT``, and ``finish`` looks up each one.
"""

from typing import Final

from cursus import layout
from inspect_db.load.options import BuildOptions
from inspect_db.load.scan.records import to_sql_truncated_payload
from inspect_db.load.tables.journal_history import JournalTransaction
from inspect_db.load.writer import Writer
from inspect_db.values import to_sql_name, to_sql_name_or_none, to_sql_number

#: The value of ``in_log`` until the records of the partition have been compared one by one.
_IN_DOUBT: Final = -1
_INSERT: Final = """
insert into staged_records (transactional_id, producer_epoch, topic, partition, sequence, key,
    payload, payload_bytes, outcome, in_log, after_damage, file_id, position, item)
values (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)
"""
_COUNT_WRITTEN: Final = """
select sum(written_records) from transaction_partitions
where transactional_id = ? and producer_epoch = ? and topic = ? and partition = ?
"""
_RECORD_IDENTITY: Final = (
    "topic, partition, transactional_id, producer_epoch, sequence, coalesce(key, ''), payload_bytes"
)
_COMPARE: Final = f"""
update staged_records set in_log = ({_RECORD_IDENTITY}) in (
    select {_RECORD_IDENTITY}
    from (select distinct topic, partition from staged_records where in_log = {_IN_DOUBT})
    cross join records using (topic, partition)
    where state <> 'deleted' and transactional_id is not null and control_type is null
)
where in_log = {_IN_DOUBT}
"""


class StagedRecords:
    """Writes the table ``staged_records``, after ``transaction_partitions`` is complete."""

    def __init__(self, writer: Writer, options: BuildOptions) -> None:
        self._cursor = writer.connection.cursor()
        self._file_id = writer.ids.get(layout.JOURNAL)
        self._options = options
        self._needs_comparison = False

    def add(self, transaction: JournalTransaction) -> None:
        """Write the records of one transaction."""
        # ``--records internal`` needs no rows either: no transaction writes to the internal topic.
        if self._options.records != "all" or not transaction.records:
            return
        id_and_epoch = (
            to_sql_name(transaction.frames[0].transactional_id),
            transaction.frames[0].epoch,
        )
        staged_counts: dict[tuple[str, int], int] = {}
        for _, _, record in transaction.records:
            key = record.topic, record.partition
            staged_counts[key] = staged_counts.get(key, 0) + 1
        in_log = {}
        for (topic, partition), staged in staged_counts.items():
            ((written,),) = self._cursor.execute(
                _COUNT_WRITTEN, (*id_and_epoch, to_sql_name(topic), partition)
            )
            if written == staged and transaction.outcome == "committed":
                in_log[topic, partition] = 1
            elif written:
                in_log[topic, partition] = _IN_DOUBT
            else:
                in_log[topic, partition] = 0
        self._needs_comparison |= _IN_DOUBT in in_log.values()
        max_bytes = self._options.payload_bytes
        for frame, item, record in transaction.records:
            message = record.message
            payload = message.payload.encode("utf-8", "surrogatepass")
            row = (
                *id_and_epoch,
                to_sql_name(record.topic),
                record.partition,
                to_sql_number(message.sequence),
                to_sql_name_or_none(message.key),
                to_sql_truncated_payload(payload[:max_bytes], len(payload)) if max_bytes else None,
                len(payload),
                transaction.outcome,
                in_log[record.topic, record.partition],
                frame.after_damage,
                self._file_id,
                frame.position,
                item,
            )
            self._cursor.execute(_INSERT, row)

    def finish(self) -> None:
        """Look up the records of transactions of which a log has only a part."""
        if self._needs_comparison:
            self._cursor.execute(_COMPARE)
