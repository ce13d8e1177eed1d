"""Write the table ``operations`` from the history in the log directory."""

import json
from typing import Any

from msgspec import structs

from cursus import layout
from cursus.formats import history, timestamps
from cursus.formats.history import Actor, Operation
from cursus.formats.recovery import restore_history
from cursus.formats.recovery.restore_history import Restore
from inspect_db.load.writer import Row, Writer


def load_operations(writer: Writer, data: bytes) -> int:
    """Insert a row for each line that can be decoded, and return their number."""
    rows = {position: _convert_restore(it) for position, it in restore_history.decode(data)}
    rows |= {position: _convert_operation(it) for position, it in history.decode(data)}
    place = {"file_id": layout.RESTORE_HISTORY}
    writer.insert("operations", ({**place, "position": it, **rows[it]} for it in sorted(rows)))
    return len(rows)


def _convert_operation(operation: Operation) -> Row:
    return {
        "at": timestamps.from_datetime(operation.at),
        "kind": operation.kind,
        "topic": operation.topic,
        "partition": operation.partition,
        "group_name": operation.group,
        "description": operation.kind,
        "old_values": _to_json(operation.old),
        "new_values": _to_json(operation.new),
        "details": _to_json(operation.details),
        "epoch": operation.epoch,
        "revision": operation.revision,
        **_convert_actor(operation.by),
    }


def _convert_restore(restore: Restore) -> Row:
    return {
        "at": timestamps.from_datetime(restore.restored_at),
        "kind": restore.kind,
        "description": restore.kind,
        "details": _to_json({"source": restore.source, "archive": restore.archive}),
        **_convert_actor(restore.by),
    }


def _convert_actor(actor: Actor) -> Row:
    account = f"{actor.sudo_user} as {actor.account}" if actor.sudo_user else actor.account
    return {"actor": actor.principal or account or actor.address, **structs.asdict(actor)}


def _to_json(values: dict[str, Any] | None) -> str | None:
    return None if values is None else json.dumps(values, separators=(",", ":"))
