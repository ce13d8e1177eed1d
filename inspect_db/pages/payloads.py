"""The beginnings of payloads, for lists.

The bytes come from the log directory, and only if they still match the database
(:mod:`inspect_db.db.record_reader`). Without a directory, a list shows what ``--payload-bytes`` has
copied.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from cursus.formats import record as codec
from inspect_db.db.record_reader import EvidenceReader, ReadRefused, Rows, read, read_frame
from inspect_db.pages import Object
from inspect_db.pages.record_fields import fields_of

#: A list shows at most this many bytes of a payload.
SHOWN: Final = 1024
#: The payload begins within this many bytes of a record, because a name has at most 64 KiB.
_HEAD: Final = (128 << 10) + 2 * SHOWN
#: Records that are this close are read together, because each read checks a digest of 1 MiB.
_TOGETHER: Final = 1 << 20


def excerpt(data: bytes) -> str:
    """The beginning of a payload as text. Bytes that are not UTF-8 become lone surrogates."""
    return data[:SHOWN].decode("utf-8", "surrogateescape")


def with_payloads(rows: Rows, reader: EvidenceReader | None, items: list[Object]) -> list[Object]:
    """Set the ``payload`` of each record, or say in ``refused`` why it cannot be shown."""
    for item in items:
        stored = item["payload"] if reader is None else None
        item["payload"] = stored and excerpt(stored.encode("utf-8", "surrogateescape"))
        item["refused"] = None
    if reader is not None:
        for near in _neighbours(items):
            try:
                _fill(rows, reader, near)
            except ReadRefused as error:
                for item in near:
                    item["payload"], item["refused"] = None, str(error)
    return items


def _neighbours(items: list[Object]) -> Iterator[list[Object]]:
    near: list[Object] = []
    for item in sorted(items, key=lambda it: (it["file_id"], it["position"])):
        if near and (
            item["file_id"] != near[0]["file_id"]
            or item["position"] - near[0]["position"] > _TOGETHER
        ):
            yield near
            near = []
        near.append(item)
    if near:
        yield near


def _fill(rows: Rows, reader: EvidenceReader, near: list[Object]) -> None:
    file_id, start = near[0]["file_id"], near[0]["position"]
    end = near[-1]["position"] + min(near[-1]["length"], _HEAD)
    found = read(rows, reader, file_id, start, end - start)
    if found is None:
        return
    for item in near:
        if found.grown and not found.proven:
            read_frame(rows, reader, file_id, item["position"])  # compares it with the database
        at = item["position"] - start
        item["payload"] = excerpt(_payload(found.data[at : at + min(item["length"], _HEAD)]))


def _payload(frame: bytes) -> bytes:
    for field in fields_of(frame, unversioned=frame[4:7] != codec.MAGIC[:3]):
        if field.name in {"payload", "payload, cut off"}:
            return frame[field.start : field.end]
    return b""
