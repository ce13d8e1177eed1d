"""Render the cells of Datasette's tables with links and units, for the hook ``render_cell``.

Values can be untrusted text. They are shown on one line with escapes for invisible characters. A
name that is stored as bytes is shown as text. Text that looks like a URL does not become a link.
Links lead only to pages of the same database. The files of backups, which have negative IDs, and
their records have no pages.
"""

import re
from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from typing import Any, Final

from markupsafe import Markup, escape

from cursus.console.terminal import format_quantity
from inspect_db.datasette.urls import PageUrls
from inspect_db.result_cells import format_cell, mark_cut_payload
from inspect_db.schema.columns import column_kind
from inspect_db.values import name_bytes

#: Maximum length of a name in a table, in characters. The linked page shows the whole name.
MAX_NAME_LENGTH: Final = 120
#: Columns that contain a size in bytes.
_BYTE_COLUMNS: Final = {
    *("size", "length", "bytes", "payload_bytes", "largest_record", "lost_bytes"),
    *("marker_bytes", "retention_bytes", "record_bytes", "reachable_bytes", "live_bytes"),
    *("read_bytes", "unreachable_bytes", "damaged_bytes", "deleted_bytes"),
}
#: Columns with binary data that is not a name. In a query, Datasette offers it for download.
_BLOB_COLUMNS: Final = {"payload", "inventory"}
#: The columns and values that show an abort. The transaction journal also stores the
#: initialisation of a producer as an abort, and the column ``initialisation`` tells them apart.
_ABORTS: Final = (("state", "aborted"), ("event", "transaction_aborted"))
#: The number of bytes of a binary payload that a table shows.
_FIRST_BYTES: Final = 16
#: A time in UTC: its second, and the fraction of it.
_TIME: Final = re.compile(r"(\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d)(\.\d{1,9}|)Z", re.ASCII)


def render(
    row: Any, value: Any, column: str, table: str | None, urls: PageUrls, limit: int | None
) -> Markup | None:
    """Render a cell as markup. Return ``None`` if Datasette should render it."""
    if isinstance(value, Mapping):  # a foreign key and the label of the row that it refers to
        return _render_foreign_key(_Row(row), column, value, urls)
    if value is None or value == "":
        return None
    if (column, value) in _ABORTS and _Row(row)["initialisation"] == 1:
        return Markup("{} (initialisation)").format(value)
    link = _LINKS.get(column)
    url = link(_Row(row), value, urls) if link else None
    if url is not None:
        return _render_link(url, format_cell(value, MAX_NAME_LENGTH))
    if isinstance(value, bytes):
        if column in _BLOB_COLUMNS or column.startswith("payload("):
            return None if table is None else _render_blob(_Row(row), value, column, urls)
        return escape(format_cell(value, limit, column))
    if isinstance(value, int):
        return _render_number(column, value)
    if column == "payload":
        value = mark_cut_payload(value, _Row(row)["payload_bytes"])
    if not isinstance(value, str):
        return None
    return _render_time(value, column) or escape(format_cell(value, limit, column))


def has_invisible_characters(value: Any) -> bool:
    """Is this text with characters that could deceive a reader? Line breaks and tabs are fine."""
    if not isinstance(value, str) or value.isprintable():
        return False
    return not value.replace("\r\n", "").replace("\n", "").replace("\t", "").isprintable()


def _render_blob(row: _Row, value: bytes, column: str, urls: PageUrls) -> Markup:
    """Render a binary value. Datasette's download link needs a primary key, which views lack."""
    text = f"<Binary: {format_quantity(len(value), 'byte')}>"
    if column == "inventory":
        return _render_link(urls.page("inventory.json"), text)
    text = f"{text} {value[:_FIRST_BYTES].hex(' ')}{'…' * (len(value) > _FIRST_BYTES)}"
    url = _position_url(row, row["position"], urls)
    return escape(text) if url is None else _render_link(url, text)


def _render_number(column: str, value: int) -> Markup:
    if column in _BYTE_COLUMNS:
        return Markup("{}&nbsp;B").format(f"{value:,}")
    if column in {"mtime_ns", "ctime_ns"}:
        text = format_file_time(value)
        return _render_time(text, column) or escape(text)
    if column == "mode":
        return Markup("{}").format(f"{value:04o}")
    return Markup("{}").format(value)


def _render_time(text: str, column: str) -> Markup | None:
    """Render a time whose fraction of a second appears on hover or click. A key is not a time."""
    match = _TIME.fullmatch(text)
    if match is None or column_kind(column) in {"name", "bytes"} or column.startswith("payload("):
        return None
    template = Markup('<time title="{}" tabindex="-1">{}<span class="fraction">{}</span>Z</time>')
    return template.format(text, *match.groups())


def format_file_time(nanoseconds: int) -> str:
    """Format the time of a file in UTC, with the full precision of the file system."""
    try:
        whole = datetime.fromtimestamp(nanoseconds // 10**9, UTC)
    except OverflowError, ValueError, OSError:
        return f"{nanoseconds:,} ns"
    return f"{whole:%Y-%m-%d %H:%M:%S}.{nanoseconds % 10**9:09d}Z"


def _render_link(url: str, text: str) -> Markup:
    return Markup('<a href="{}">{}</a>').format(url, text)


def _render_foreign_key(
    row: _Row, column: str, value: Mapping[str, Any], urls: PageUrls
) -> Markup | None:
    """Render a foreign key as a link to our page for the row that it refers to."""
    target, label = value.get("value"), value.get("label")
    if column == "file_id" and isinstance(target, int):
        # The label is the path, which must not be in the row twice.
        text = format_cell(target if row["path"] else label, MAX_NAME_LENGTH)
        url = _file_url(row, target, urls)
        return escape(target) if url is None else _render_link(url, text)
    if column == "code" and isinstance(target, str):
        return _render_link(urls.code(target), format_cell(label, MAX_NAME_LENGTH))
    return None


class _Row:
    """The columns of a row by name. Missing columns are ``None``."""

    def __init__(self, row: Any) -> None:
        self._row = row

    def __getitem__(self, column: str) -> Any:
        try:
            value = self._row[column]
        except KeyError, IndexError, TypeError:
            return None
        return value.get("value") if isinstance(value, Mapping) else value


# -- the link of a cell, by column. Each function returns a URL, or None for no link -----------


def _file_url(row: _Row, value: Any, urls: PageUrls) -> str | None:
    return urls.file(value) if isinstance(value, int) and value >= 0 else None


def _path_url(row: _Row, value: Any, urls: PageUrls) -> str | None:
    """Link to the row of a file, by its ID if the row has one, and otherwise by its path."""
    if isinstance(row["file_id"], int):
        return _file_url(row, row["file_id"], urls)
    if row["present"] == 0:  # a checkpoint file that does not exist
        return None
    return urls.place(value) if _is_in_log_dir(value) else None


def _position_url(row: _Row, value: Any, urls: PageUrls) -> str | None:
    if not isinstance(value, int):
        return None
    if isinstance(row["file_id"], int):
        return urls.record(row["file_id"], value) if row["file_id"] >= 0 else None
    return urls.place(row["path"], value) if _is_in_log_dir(row["path"]) else None


def _is_in_log_dir(path: Any) -> bool:
    """Is this a path that ``files`` can have? Only the files of backups have absolute paths."""
    return isinstance(path, str | bytes) and name_bytes(path)[:1] not in {b"", b"/"}


def _group_url(row: _Row, value: Any, urls: PageUrls) -> str | None:
    return urls.group(value) if isinstance(value, str | bytes) else None


def _topic_url(row: _Row, value: Any, urls: PageUrls) -> str | None:
    if not isinstance(value, str | bytes) or _is_pattern(value):
        return None
    return urls.topic(value)


def _partition_url(row: _Row, value: Any, urls: PageUrls) -> str | None:
    topic = row["topic"]
    if not isinstance(topic, str | bytes) or not topic or _is_pattern(topic):
        return None
    return urls.partition(topic, value) if isinstance(value, int) else None


def _offset_url(row: _Row, value: Any, urls: PageUrls) -> str | None:
    """Link to the records of a row of the query ``forward_steps``, a jump between two commits.

    Only these rows have the column ``removed``. It is null for a jump in an earlier epoch of the
    group, which gets no link, because its offsets may belong to another log.
    """
    if row["removed"] is None or not isinstance(value, int):
        return None
    return urls.offset(row["topic"], row["partition"], value)


def _unread_url(row: _Row, value: Any, urls: PageUrls) -> str | None:
    """Link to the next record of a row of the query ``stalled_partitions``."""
    offset = row["committed_offset"] or 0
    if row["commits_since"] is None or not _partition_url(row, row["partition"], urls):
        return None
    return urls.offset(row["topic"], row["partition"], offset) if isinstance(offset, int) else None


def _code_url(row: _Row, value: Any, urls: PageUrls) -> str | None:
    return urls.code(value) if isinstance(value, str) else None


def _finding_url(row: _Row, value: Any, urls: PageUrls) -> str | None:
    return urls.finding(value) if isinstance(value, int) else None


def _transaction_url(row: _Row, value: Any, urls: PageUrls) -> str | None:
    return urls.transaction(value) if isinstance(value, str | bytes) else None


def _is_pattern(topic: str | bytes) -> bool:
    """Is this a pattern or a list that a group subscribes to, rather than the name of a topic?"""
    text = topic if isinstance(topic, bytes) else topic.encode()
    return b"*" in text or b"?" in text or b"," in text


_LINKS: Final[dict[str, Callable[[_Row, Any, PageUrls], str | None]]] = {
    "file_id": _file_url,
    "path": _path_url,
    "position": _position_url,
    "group_name": _group_url,
    "topic": _topic_url,
    "partition": _partition_url,
    "first_offset": _offset_url,
    "unread": _unread_url,
    "code": _code_url,
    "finding_id": _finding_url,
    "transactional_id": _transaction_url,
}
