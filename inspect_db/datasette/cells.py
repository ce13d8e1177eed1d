"""Render the values in the tables of a database, with links and units.

Values can be untrusted text. They are shown on one line with escapes for invisible characters. A
name that is stored as bytes is shown as text. Text that looks like a URL does not become a link.
Links lead only to pages of the same database.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from typing import Any, Final

from markupsafe import Markup, escape

from cursus.console.display import safe_bytes, safe_text
from cursus.console.terminal import counted
from inspect_db.datasette.urls import Addresses

#: Maximum length of a name in a table, in characters. The linked page shows the whole name.
NAME: Final = 120
#: Columns that contain a size in bytes.
_BYTES: Final = {
    *("size", "length", "bytes", "payload_bytes", "largest_record", "lost_bytes"),
    *("marker_bytes", "retention_bytes", "record_bytes", "reachable_bytes", "live_bytes"),
    *("read_bytes", "unreachable_bytes", "damaged_bytes", "deleted_bytes"),
}
_DIGESTS: Final = {"content", "sha256"}
#: Columns with binary data that is not a name. In a query, Datasette offers it for download.
_BLOBS: Final = {"payload", "inventory"}
#: The journal stores an initialisation as an abort.
_ABORTS: Final = (("state", "aborted"), ("event", "transaction_aborted"))
#: The number of bytes of a binary payload that a table shows.
_FIRST_BYTES: Final = 16


def render(
    row: Any, value: Any, column: str, table: str | None, addresses: Addresses, limit: int | None
) -> Markup | None:
    """Render a cell as markup. Return ``None`` if Datasette should render it."""
    if isinstance(value, Mapping):  # a foreign key and the label of the row that it refers to
        return _labelled(_Row(row), column, value, addresses)
    if value is None or value == "":
        return None
    if (column, value) in _ABORTS and _Row(row)["initialisation"] == 1:
        return Markup("{} (initialisation)").format(value)
    link = _LINKS.get(column)
    address = link(_Row(row), value, addresses) if link else None
    if address is not None:
        return _anchor(address, _text(value, NAME))
    if isinstance(value, bytes):
        if column in _DIGESTS:
            return Markup("<code>{}</code>").format(value.hex())
        if column in _BLOBS or column.startswith("payload("):
            return None if table is None else _blob(_Row(row), value, column, addresses)
        return _span(value, limit)
    if isinstance(value, int):
        return _number(column, value)
    return _span(value, limit) if isinstance(value, str) else None


def _blob(row: _Row, value: bytes, column: str, addresses: Addresses) -> Markup:
    """Datasette's link for a download needs a primary key, which a view does not have."""
    text = f"<Binary: {counted(len(value), 'byte')}>"
    if column == "inventory":
        return _anchor(addresses.page("inventory.json"), text)
    text = f"{text} {value[:_FIRST_BYTES].hex(' ')}{'…' * (len(value) > _FIRST_BYTES)}"
    address = _position(row, row["position"], addresses)
    return escape(text) if address is None else _anchor(address, text)


def _number(column: str, value: int) -> Markup:
    if column in _BYTES:
        return Markup("{}&nbsp;B").format(f"{value:,}")
    if column in {"mtime_ns", "ctime_ns"}:
        return Markup("{}").format(moment(value))
    if column == "mode":
        return Markup("{}").format(f"{value:04o}")
    return Markup("{}").format(value)


def moment(nanoseconds: int) -> str:
    """The time of a file in UTC, with the full precision of the file system."""
    try:
        whole = datetime.fromtimestamp(nanoseconds // 10**9, UTC)
    except (OverflowError, ValueError, OSError):
        return f"{nanoseconds:,} ns"
    return f"{whole:%Y-%m-%d %H:%M:%S}.{nanoseconds % 10**9:09d}Z"


def _text(value: Any, limit: int | None) -> str:
    if isinstance(value, bytes):
        return safe_bytes(value if limit is None else value[: 4 * limit], limit)
    return safe_text(str(value), limit)


def _span(value: str | bytes, limit: int | None) -> Markup:
    return escape(_text(value, limit))


def _anchor(address: str, text: str) -> Markup:
    return Markup('<a href="{}">{}</a>').format(address, text)


def _labelled(
    row: _Row, column: str, value: Mapping[str, Any], addresses: Addresses
) -> Markup | None:
    target, label = value.get("value"), value.get("label")
    if column == "file_id" and isinstance(target, int):
        # The label is the path, which must not be in the row twice.
        return _anchor(addresses.file(target), _text(target if row["path"] else label, NAME))
    if column == "code" and isinstance(target, str):
        return _anchor(addresses.code(target), _text(label, NAME))
    return None


class _Row:
    """The columns of a row by name. Missing columns are ``None``."""

    def __init__(self, row: Any) -> None:
        self._row = row

    def __getitem__(self, column: str) -> Any:
        try:
            value = self._row[column]
        except (KeyError, IndexError, TypeError):
            return None
        return value.get("value") if isinstance(value, Mapping) else value


def _file(row: _Row, value: Any, addresses: Addresses) -> str | None:
    return addresses.file(value) if isinstance(value, int) else None


def _path(row: _Row, value: Any, addresses: Addresses) -> str | None:
    if isinstance(row["file_id"], int):
        return addresses.file(row["file_id"])
    if row["present"] == 0:
        return None
    return addresses.place(value) if isinstance(value, str | bytes) else None


def _position(row: _Row, value: Any, addresses: Addresses) -> str | None:
    if not isinstance(value, int):
        return None
    if isinstance(row["file_id"], int):
        return addresses.record(row["file_id"], value)
    path = row["path"]
    return addresses.place(path, value) if isinstance(path, str | bytes) and path else None


def _group(row: _Row, value: Any, addresses: Addresses) -> str | None:
    return addresses.group(value) if isinstance(value, str | bytes) else None


def _topic(row: _Row, value: Any, addresses: Addresses) -> str | None:
    if not isinstance(value, str | bytes) or _is_pattern(value):
        return None
    return addresses.topic(value)


def _partition(row: _Row, value: Any, addresses: Addresses) -> str | None:
    topic = row["topic"]
    if not isinstance(topic, str | bytes) or not topic or _is_pattern(topic):
        return None
    return addresses.partition(topic, value) if isinstance(value, int) else None


def _offset(row: _Row, value: Any, addresses: Addresses) -> str | None:
    """The records of a forward step. Those of an earlier epoch may be from another log."""
    if row["removed"] is None or not isinstance(value, int):
        return None
    return addresses.offset(row["topic"], row["partition"], value)


def _code(row: _Row, value: Any, addresses: Addresses) -> str | None:
    return addresses.code(value) if isinstance(value, str) else None


def _finding(row: _Row, value: Any, addresses: Addresses) -> str | None:
    return addresses.finding(value) if isinstance(value, int) else None


def _transaction(row: _Row, value: Any, addresses: Addresses) -> str | None:
    return addresses.transaction(value) if isinstance(value, str | bytes) else None


def _is_pattern(topic: str | bytes) -> bool:
    text = topic if isinstance(topic, bytes) else topic.encode()
    return b"*" in text or b"?" in text


_LINKS: Final[dict[str, Callable[[_Row, Any, Addresses], str | None]]] = {
    "file_id": _file,
    "path": _path,
    "position": _position,
    "group_name": _group,
    "topic": _topic,
    "partition": _partition,
    "first_offset": _offset,
    "code": _code,
    "finding_id": _finding,
    "transactional_id": _transaction,
}
