"""Write the incomplete transactions with their records, for the team that must repair them.

The report gives only IDs, epochs and old offsets, which a recovery does not keep. So the team needs
the keys and values to tell which orders or transfers are meant.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import cache
from typing import Final

from cursus.formats.record import Record
from cursus.formats.recovery import jsonl
from cursus.formats.recovery.incomplete_transactions import (
    DamagedPartition,
    IncompleteTransaction,
    TransactionLine,
    encode_line,
)
from cursus.replay.changes.storage_state import PartitionKey
from inspect_db.salvage.commits.examination import Examination
from inspect_db.salvage.commits.missing_parts import MissingPart
from inspect_db.salvage.reading.log import Log

#: The records of this many transactions are in memory at once.
_BATCH_SIZE: Final = 1024
_Lines = Mapping[int, TransactionLine]


def encode_incomplete(
    entries: Sequence[IncompleteTransaction],
    examination: Examination,
    read_log: Callable[[PartitionKey], Log],
) -> Iterator[bytes]:
    """Yield a line for each named transaction, and a last one if unknown ones may exist."""
    by_number: dict[int, list[IncompleteTransaction]] = {}
    for entry in entries:
        if entry.transactional_id is not None and entry.epoch is not None:
            name = entry.transactional_id.encode("utf-8", "surrogateescape")
            number = examination.survey.numbers.encode(name, entry.epoch)
            by_number.setdefault(number, []).append(entry)
    parts = _group_missing_parts(examination, by_number)
    # In the order of the logs, a batch reads neighbouring records.
    numbers = sorted(by_number, key=lambda it: by_number[it][0].surviving_offsets[:1])
    get_log = cache(read_log)
    for start in range(0, len(numbers), _BATCH_SIZE):
        lines = {it: _start_line(by_number[it]) for it in numbers[start : start + _BATCH_SIZE]}
        _add_records_of_logs(lines, examination, get_log)
        for number, line in lines.items():
            _add_copies(line, parts.get(number, ()))
            yield encode_line(line)
    if unknown := [entry for entry in entries if entry.certainty == "unknown"]:
        yield encode_line(_start_line(unknown))


def _group_missing_parts(
    examination: Examination, by_number: Mapping[int, Sequence[IncompleteTransaction]]
) -> dict[int, list[MissingPart]]:
    entries = (entry for some in by_number.values() for entry in some)
    keys = {(it.topic, it.partition) for it in entries if it.topic and it.partition is not None}
    parts: dict[int, list[MissingPart]] = {}
    for key in sorted(keys):
        for part in examination.list_missing_parts(key):
            parts.setdefault(part.transaction, []).append(part)
    return parts


def _start_line(entries: Sequence[IncompleteTransaction]) -> TransactionLine:
    """Return a line without records. The report lists a transaction's certain entries first."""
    first = entries[0]
    return TransactionLine(
        transactional_id=first.transactional_id,
        epoch=first.epoch,
        certainty=first.certainty,
        damaged_partitions=[DamagedPartition(it.topic, it.partition) for it in entries],
        consumer_offsets=first.consumer_offsets,
    )


def _add_records_of_logs(
    lines: _Lines, examination: Examination, get_log: Callable[[PartitionKey], Log]
) -> None:
    """Add the records that the logs have or still get, as the salvage has classified them."""
    survey = examination.survey

    def find_line(record: Record) -> TransactionLine | None:
        return lines.get(survey.numbers.encode(record.transactional_id, record.epoch))

    for key in sorted(survey.runs):
        entries = list(survey.list_entries(key, list(lines)))
        decisions = examination.decide(key, entries)
        offsets = [offset for _, offset, marker in entries if not marker]
        for _, record in sorted(get_log(key).find_records(offsets).items()) if offsets else ():
            if line := find_line(record):
                is_delivered = decisions.classify_record(record) == "committed"
                records = line.surviving_records if is_delivered else line.undecided_records
                records.append(_convert_record(record))
        decisions.pop_skipped_records()  # these are lost, and among the missing parts
        for record in decisions.list_pending_appends(end=0):
            if not record.is_control and (line := find_line(record)):
                line.surviving_records.append(_convert_record(record))


def _add_copies(line: TransactionLine, parts: Iterable[MissingPart]) -> None:
    for part in parts:
        records = line.lost_records if part.is_proven else line.doubtful_records
        records.extend(map(_convert_record, part.application_records))


def _convert_record(record: Record) -> jsonl.RecordLine:
    """Omit the offset, which belongs to another record after a recovery."""
    return jsonl.RecordLine(
        jsonl.to_json_data(record.payload),
        record.topic.decode("utf-8", "replace"),
        record.partition,
        key=jsonl.to_json_data(record.key),
        event_type=jsonl.to_json_data(record.event_type),
        schema_version=record.schema_version,
        aggregate_version=record.aggregate_version,
        metadata=jsonl.to_json_data(record.metadata),
    )
