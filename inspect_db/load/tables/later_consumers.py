"""Load the consumer metadata that only later releases write."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from cursus.formats.consumer_offsets.later_records import TRANSACTIONAL
from cursus.replay.checks.consumer_state import ConsumerRow
from cursus.replay.checks.later_groups import LaterRow
from inspect_db.load.writer import Row, Writer


def load_later(
    writer: Writer, rows: Sequence[LaterRow], state: Callable[[ConsumerRow], str]
) -> None:
    """Write the records of version 2 and higher. ``state`` says whether a record is live."""
    writer.insert("later_consumer_records", (_record(item, state(item.row)) for item in rows))
    writer.insert("later_consumer_items", (row for item in rows for row in _items(item)))


def _record(found: LaterRow, state: str) -> Row:
    # This much is known even of a record that cannot be decoded.
    seen, record = found.row.later, found.record
    assert seen is not None
    row: dict[str, object] = {
        "file_id": found.row.path,
        "position": found.row.position,
        "state": state,
        "version": seen.version,
        "type": seen.type or None,
        "group_name": seen.group or None,
        "current": found.current,
        "problem": found.problem,
        "payload": found.payload,
    }
    if record is None:
        return row
    row |= {
        "epoch": seen.epoch,
        "revision": seen.revision,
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
    if (life := record.lifecycle) is not None:
        row |= {"generation": life.generation, "members": len(life.members or ())}
    return row


def _items(found: LaterRow) -> Iterator[Row]:
    for number, item in enumerate(found.record.items() if found.record else ()):
        yield {
            "file_id": found.row.path,
            "position": found.row.position,
            "item": number,
            "role": item.role,
            "topic": item.topic,
            "partition": item.partition,
            "next_offset": item.offset,
            "member": item.member or None,
            "transactional_id": item.transactional_id or None,
        }
