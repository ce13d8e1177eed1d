"""Write the table ``operations`` from the history in the log directory."""

import json
import math
from typing import Any, Final

from msgspec import structs

from cursus import layout
from cursus.formats import history, timestamps
from cursus.formats.history import Actor, Operation
from cursus.formats.recovery import restore_history
from cursus.formats.recovery.restore_history import Restore
from inspect_db.load.operation_text import describe_operation
from inspect_db.load.writer import Row, Writer

#: No writer nests values this deeply, and SQLite has a limit.
_MAX_DEPTH: Final = 8
_TOO_LONG: Final = " Its values were too long to record."


def load_operations(writer: Writer, data: bytes) -> int | None:
    """Insert a row for each line that can be decoded, and return where the first other begins."""
    rows = {position: _convert_operation(it) for position, it in history.decode(data)}
    rows |= {position: _convert_restore(it) for position, it in restore_history.decode(data)}
    lengths = {position: len(line) for position, line in history.split_lines(data)}
    file = {"file_id": layout.RESTORE_HISTORY}
    placed = ({**file, "position": it, "length": lengths[it], **rows[it]} for it in sorted(rows))
    writer.insert("operations", placed)
    return min(lengths.keys() - rows.keys(), default=None)


def _convert_operation(operation: Operation) -> Row:
    old, new, details = map(_clean, (operation.old, operation.new, operation.details))
    paths = {name: (operation.details or {}).get(name) for name in ("source", "archive")}
    text = describe_operation(structs.replace(operation, old=old, new=new, details=details))
    return {
        "at": timestamps.from_datetime(operation.at),
        "kind": operation.kind,
        "topic": operation.topic,
        "partition": _limit(operation.partition, bits=63),
        "group_name": operation.group,
        "description": text + _TOO_LONG * ("too_long" in (details or ())),
        "old_values": _to_json(old),
        "new_values": _to_json(new),
        "details": _to_json(details),
        "epoch": _limit(operation.epoch, bits=64),
        "revision": _limit(operation.revision, bits=64),
        **{name: path for name, path in paths.items() if isinstance(path, str)},
        **_convert_actor(operation.by),
    }


def _convert_restore(restore: Restore) -> Row:
    moved = _clean(restore.moved_groups)
    return {
        "at": timestamps.from_datetime(restore.restored_at),
        "kind": restore.kind,
        "description": f"Installed a {'backup' if restore.kind == 'restore' else restore.kind}.",
        "details": None if moved is None else _to_json({"moved_groups": moved}),
        "went_back_to": restore.went_back_to and timestamps.from_datetime(restore.went_back_to),
        "source": restore.source,
        "archive": restore.archive,
        **_convert_actor(restore.by),
    }


def _convert_actor(actor: Actor) -> Row:
    account = " as ".join(filter(None, (actor.sudo_user, actor.account)))
    return {"actor": actor.principal or account or actor.address, **structs.asdict(actor)}


def _limit(number: int | None, *, bits: int) -> int | None:
    return None if number is None or number >> bits else number


def _clean(value: Any, depth: int = 0) -> Any:
    """Replace what Python reads as JSON, but SQLite or DuckDB does not."""
    match value:
        case str():
            return value.encode(errors="backslashreplace").decode()
        case dict() if depth < _MAX_DEPTH:
            return {_clean(name): _clean(it, depth + 1) for name, it in value.items()}
        case list() if depth < _MAX_DEPTH:
            return [_clean(it, depth + 1) for it in value]
        case int() if abs(value) < 2**64:
            return value
        case float() if math.isfinite(value):
            return value
    return None


def _to_json(values: dict[str, Any] | None) -> str | None:
    return None if values is None else json.dumps(values, separators=(",", ":"))
