"""Write the consumer metadata that only later releases of upstream Cursus store.

:mod:`inspect_db.load.tables.consumers` calls this module for the records of version 2 and higher in
``__consumer_offsets``.

An *item* is one entry in a list of such a record, such as an offset. ``current`` marks the records
that make up a group's present state, and ``problem`` says why a later release would reject a
record.
"""

from collections.abc import Callable, Iterator, Sequence

from cursus.formats.consumer_offsets.later_records import TRANSACTIONAL
from cursus.replay.checks.consumer_state import ConsumerRow
from cursus.replay.checks.later_groups import LaterRow
from inspect_db.load.writer import Row, Writer


def load_later(
    writer: Writer, rows: Sequence[LaterRow], state: Callable[[ConsumerRow], str]
) -> None:
    """Write the records of version 2 and higher. ``state`` says whether a record is live."""
    writer.insert("later_consumer_records", (_record_row(item, state(item.row)) for item in rows))
    writer.insert("later_consumer_items", (row for item in rows for row in _item_rows(item)))


def _record_row(later_row: LaterRow, state: str) -> Row:
    # This much is known even of a record that cannot be decoded.
    header, record = later_row.row.later, later_row.record
    assert header is not None
    row: dict[str, object] = {
        "file_id": later_row.row.path,
        "position": later_row.row.position,
        "state": state,
        "version": header.version,
        "type": header.type or None,
        "group_name": header.group or None,
        "current": later_row.current,
        "problem": later_row.problem,
        "payload": later_row.payload,
    }
    if record is None:
        return row
    row |= {
        "epoch": header.epoch,
        "revision": header.revision,
        "topic": record.subscription or None,
        "written_at": record.written_at,
    }
    if record.type == TRANSACTIONAL:
        row |= {
            "transactional_id": record.transactional_id,
            "producer": record.producer_id,
            "producer_epoch": record.producer_epoch,
            "coordinator_epoch": record.coordinator_epoch,
        }
    if (lifecycle := record.lifecycle) is not None:
        row |= {"generation": lifecycle.generation, "members": len(lifecycle.members or ())}
    return row


def _item_rows(later_row: LaterRow) -> Iterator[Row]:
    for number, item in enumerate(later_row.record.list_partitions() if later_row.record else ()):
        yield {
            "file_id": later_row.row.path,
            "position": later_row.row.position,
            "item": number,
            "role": item.role,
            "topic": item.topic,
            "partition": item.partition,
            "next_offset": item.offset,
            "member": item.member or None,
            "transactional_id": item.transactional_id or None,
        }
