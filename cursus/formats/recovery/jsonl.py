"""Read and write records as lines of JSON.

::

    {"topic":"bills","partition":0,"offset":7,"key":"customer-7","value":"42 EUR"}

``value`` is always present. Other fields are omitted if they are zero or empty. Valid UTF-8 is
written as a JSON string. Other bytes are written as ``{"base64":"…"}``, so no data is lost.
``cursus consume --jsonl`` and ``inspect-db salvage`` write these lines, and ``cursus produce
--jsonl`` reads them.
"""

from base64 import b64encode
from collections.abc import Callable, Iterable, Iterator
from typing import Annotated, Any, Final, Literal

import msgspec

from cursus.formats import utf8
from cursus.formats.json import base64_text
from cursus.formats.record import MAX_RECORD_BYTES, MAX_TEXT


class Base64(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Bytes that are not valid UTF-8."""

    base64: str


Data = str | Base64


class RecordLine(
    msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True, gc=False
):
    """The content of one line."""

    value: Data
    topic: str | None = None
    partition: int | None = None
    offset: int | None = None
    key: Data = ""
    event_type: Data = ""
    schema_version: int = 0
    aggregate_version: int = 0
    metadata: Data = ""
    #: Only records saved from the storage of later upstream releases have these fields.
    event_id: Data = ""
    payload_digest: Data = ""
    append_time_ms: int | None = None
    leader_epoch: int | None = None


_DECODER: Final = msgspec.json.Decoder(RecordLine)
_ENCODER: Final = msgspec.json.Encoder()


def to_json_data(value: bytes) -> Data:
    """Convert bytes to a JSON string, or to Base64 if they are not valid UTF-8."""
    try:
        return value.decode()
    except UnicodeDecodeError:
        return Base64(b64encode(value).decode())


def from_json_data(value: Data) -> bytes:
    """Convert a JSON value back to bytes. Raises ``ValueError``."""
    if isinstance(value, str):
        return value.encode("utf-8", "surrogatepass")
    return base64_text.decode(value.base64)


def encode(line: RecordLine) -> bytes:
    """Encode a line, including the newline."""
    return _ENCODER.encode(line) + b"\n"


def encode_all(lines: list[RecordLine]) -> bytes:
    """Encode many lines at once."""
    return _ENCODER.encode_lines(lines)


def decode(line: bytes) -> RecordLine:
    """Decode a line. Raises ``ValueError``."""
    try:
        return _DECODER.decode(line)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise ValueError(str(error)) from None


def decode_if_canonical(block: bytes) -> list[RecordLine] | None:
    """Decode many lines at once, if they have exactly the bytes that :func:`encode` gives them."""
    try:
        lines = _DECODER.decode_lines(block)
    except msgspec.MsgspecError, UnicodeDecodeError:
        return None
    return lines if encode_all(lines) == block else None


def make_text_only_decoder(
    topic: str, partition: int
) -> Callable[[bytes], list[RecordLine] | None]:
    """Return a function that decodes and checks many lines of one partition at once.

    Its result is ``None`` unless all fields are text that certainly fits into a record.
    """
    # A character has at most four bytes.
    short_text = Annotated[str, msgspec.Meta(max_length=MAX_TEXT // 4)]
    fields: list[Any] = [
        ("value", Annotated[str, msgspec.Meta(max_length=MAX_RECORD_BYTES // 4)]),
        ("topic", Literal[topic]),
        ("partition", Literal[partition]),
        *((name, short_text, "") for name in ("key", "event_type", "metadata")),
        ("schema_version", Annotated[int, msgspec.Meta(ge=0, lt=1 << 32)], 0),
        ("aggregate_version", Annotated[int, msgspec.Meta(ge=0, lt=1 << 62)], 0),
    ]
    decoder = msgspec.json.Decoder(msgspec.defstruct("PlainLine", fields, bases=(RecordLine,)))

    def decode_all(block: bytes) -> list[Any] | None:
        try:
            return decoder.decode_lines(block)
        except msgspec.MsgspecError, UnicodeDecodeError:
            return None

    return decode_all


def read(file: Iterable[bytes]) -> Iterator[RecordLine | None]:
    """Decode each line of a binary file. Empty lines give ``None``.

    The file is read line by line, so it can be a pipe. Raises ``ValueError`` with the line number.
    """
    line_number = 1
    try:
        for line in file:
            decoded: Iterable[RecordLine | None]
            try:
                decoded = (_DECODER.decode(line),)
            except msgspec.MsgspecError, UnicodeDecodeError:
                # The slow path. An editor may also have ended lines with a CR alone.
                decoded = map(_decode_edited_line, line.rstrip(b"\r\n").split(b"\r"))
            for item in decoded:
                yield item
                line_number += 1
    except ValueError as error:
        raise ValueError(f"line {line_number}: {error}") from None


def _decode_edited_line(line: bytes) -> RecordLine | None:
    """Decode a line that a person or an editor may have written. A blank one gives ``None``."""
    text = utf8.decode(line).strip(" \t")
    if not text:
        return None
    if not (text.startswith("{") and text.endswith("}")):
        raise ValueError('each line must be one whole JSON object, such as {"value":"text"}')
    return decode(text.encode())
