"""Load the records that transactions have staged in the journal."""

from __future__ import annotations

from typing import Final

from cursus import layout
from inspect_db.load.options import BuildOptions
from inspect_db.load.scan.records import cut_payload
from inspect_db.load.tables.journal_history import Attempt
from inspect_db.load.writer import Writer
from inspect_db.values import name, name_or_none, number

#: The value of ``in_log`` until the records of the partition have been compared one by one.
_IN_DOUBT: Final = -1
_INSERT: Final = """
insert into staged_records (transactional_id, producer_epoch, topic, partition, sequence, key,
    payload, payload_bytes, outcome, in_log, after_damage, file_id, position, item)
values (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)
"""
_WRITTEN: Final = """
select sum(written_records) from transaction_partitions
where transactional_id = ? and producer_epoch = ? and topic = ? and partition = ?
"""
_RECORD: Final = (
    "topic, partition, transactional_id, producer_epoch, sequence, coalesce(key, ''), payload_bytes"
)
_COMPARE: Final = f"""
update staged_records set in_log = ({_RECORD}) in (
    select {_RECORD}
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
        self._in_doubt = False

    def add(self, attempt: Attempt) -> None:
        """Write the records of one transaction."""
        # No transaction can write to the internal topic.
        if self._options.records != "all" or not attempt.records:
            return
        owner = name(attempt.frames[0].transactional_id), attempt.frames[0].epoch
        places: dict[tuple[str, int], int] = {}
        for _, _, record in attempt.records:
            place = record.topic, record.partition
            places[place] = places.get(place, 0) + 1
        in_log = {}
        for (topic, partition), staged in places.items():
            ((written,),) = self._cursor.execute(_WRITTEN, (*owner, name(topic), partition))
            whole = written == staged and attempt.outcome == "committed"
            in_log[topic, partition] = 1 if whole else _IN_DOUBT if written else 0
        self._in_doubt |= _IN_DOUBT in in_log.values()
        most = self._options.payload_bytes
        for frame, item, record in attempt.records:
            message = record.message
            payload = message.payload.encode("utf-8", "surrogatepass")
            row = (
                *owner,
                name(record.topic),
                record.partition,
                number(message.sequence),
                name_or_none(message.key),
                cut_payload(payload[:most], len(payload)) if most else None,
                len(payload),
                attempt.outcome,
                in_log[record.topic, record.partition],
                frame.salvage,
                self._file_id,
                frame.position,
                item,
            )
            self._cursor.execute(_INSERT, row)

    def finish(self) -> None:
        """Look up the records of transactions of which a log has only a part."""
        if self._in_doubt:
            self._cursor.execute(_COMPARE)
