"""Add the beginning of each payload to a list of records on a page.

The bytes come from the log directory, and only if they still match the database
(:mod:`inspect_db.db.record_reader`). Otherwise, a list shows what ``--payload-bytes`` has copied.

``reader`` reads the log directory. A *frame* is a record with its 4-byte length prefix.
"""

from collections.abc import Iterator
from typing import Final

from cursus.console.display import decode_start, keep_mark, mark_payload
from cursus.formats import record as codec
from inspect_db.db.record_reader import EvidenceReader, ReadRefused, SqlConnection, read, read_frame
from inspect_db.pages import JsonObject
from inspect_db.pages.records.record_fields import fields_of
from inspect_db.values import name_bytes

#: A list shows at most this many bytes of a payload.
MAX_SHOWN_BYTES: Final = 1024
#: The payload begins within this many bytes of a record, because a name has at most 64 KiB.
_HEAD_BYTES: Final = (128 << 10) + 2 * MAX_SHOWN_BYTES
#: Records that are this close are read together, because each read checks a digest of 1 MiB.
_BATCH_BYTES: Final = 1 << 20
#: To tell whether a payload is JSON, a list reads all of it, unless it is larger than this.
_MAX_CHECKED_BYTES: Final = 4 << 20


def excerpt(data: bytes, size: int | None = None, limit: int = MAX_SHOWN_BYTES) -> str:
    """The beginning of a payload as text. Bytes that are not UTF-8 become lone surrogates.

    If ``data`` can be less than the whole payload, ``size`` is the size of that.
    """
    text = decode_start(data, limit, size)
    is_whole = size in {None, len(data)}
    return keep_mark(mark_payload(data), text) if is_whole and "\\" in text else text


def needs_rest(start: bytes, size: int) -> bool:
    """Does the rest of a payload decide how its ``start`` is shown?"""
    may_be_json = start.startswith((b"{", b"[", b'"'))
    return (
        len(start) < size <= _MAX_CHECKED_BYTES and may_be_json and b"\\" in start[:MAX_SHOWN_BYTES]
    )


def with_payloads(
    connection: SqlConnection, reader: EvidenceReader | None, items: list[JsonObject]
) -> list[JsonObject]:
    """Set the ``payload`` of each record. ``refused`` says why its file cannot be read."""
    for item in items:
        stored = item["payload"]
        item["payload"] = stored and excerpt(name_bytes(stored), item["payload_bytes"])
        item["refused"] = None
    if reader is not None:
        for batch in _batch_nearby(items):
            try:
                _read_payloads(connection, reader, batch)
            except ReadRefused as error:
                for item in batch:
                    item["refused"] = str(error)
    return items


def _batch_nearby(items: list[JsonObject]) -> Iterator[list[JsonObject]]:
    """Group the records that are close enough in one file for a single read."""
    batch: list[JsonObject] = []
    for item in sorted(items, key=lambda record: (record["file_id"], record["position"])):
        if batch and (
            item["file_id"] != batch[0]["file_id"]
            or item["position"] - batch[0]["position"] > _BATCH_BYTES
        ):
            yield batch
            batch = []
        batch.append(item)
    if batch:
        yield batch


def _read_payloads(
    connection: SqlConnection, reader: EvidenceReader, batch: list[JsonObject]
) -> None:
    """Set the ``payload`` of nearby records with one read. Raises :class:`ReadRefused`."""
    file_id, start = batch[0]["file_id"], batch[0]["position"]
    end = batch[-1]["position"] + min(batch[-1]["length"], _HEAD_BYTES)
    span = read(connection, reader, file_id, start, end - start)
    if span is None:
        return
    if span.has_file_grown and not span.is_verified:
        # The file has grown since the build, so no stored digest confirms these bytes. This call
        # raises ReadRefused unless the record still matches its row in the database.
        for item in batch:
            read_frame(connection, reader, file_id, item["position"])
    for item in batch:
        begin = item["position"] - start
        data = _extract_payload(span.data[begin : begin + min(item["length"], _HEAD_BYTES)])
        if needs_rest(data, item["payload_bytes"]) and (
            frame := read_frame(connection, reader, file_id, item["position"])
        ):
            data = _extract_payload(frame.data)
        item["payload"] = excerpt(data, item["payload_bytes"])


def _extract_payload(frame: bytes) -> bytes:
    """Return as much of the payload as the frame, which can be incomplete, contains."""
    # The magic follows the length prefix, and ends in a version digit. Old formats have none.
    for field in fields_of(frame, unversioned=frame[4:7] != codec.MAGIC[:3]):
        if field.name == "payload":
            return frame[field.start : field.end]
    return b""
