"""The payload of a reply with the status *error*. It contains the reason for the refusal.

::

    string   code           not empty
    u8       class          1 to 8
    u8       retryable      0 or 1
    string   message        any text, often empty
    u16      field count    an encoder writes at most 256
    (string, string) * n    name and value; names must not be empty or repeated

Source: docs/spec/wire-v2.md, section 10; docs/spec/README.md, decisions 78 and 86.
"""

import struct
from collections.abc import Mapping
from typing import Final

import msgspec

from cursus.wire.error_codes import ErrorClass, classify
from cursus.wire.errors import WireError
from cursus.wire.reader import Reader, encode_string

MAX_FIELDS: Final = 256
_U16: Final = struct.Struct(">H")


class ErrorReply(msgspec.Struct, frozen=True):
    """A decoded error."""

    code: str
    error_class: ErrorClass
    retryable: bool
    message: str = ""
    fields: Mapping[str, str] = {}


def refusal(code: str, message: str = "", **fields: object) -> ErrorReply:
    """Create the reply for an error code.

    Booleans become ``true`` or ``false``, and other values are converted with ``str``. Existing
    clients convert an error to one line, and split this line like a shell. So if a text contains an
    odd number of quotation marks, they are replaced.
    """
    error_class, retryable = classify(code)
    texts = {name: _replace_unpaired_quotes(_format_value(value)) for name, value in fields.items()}
    return ErrorReply(code, error_class, retryable, _replace_unpaired_quotes(message), texts)


def _format_value(value: object) -> str:
    return str(value).lower() if isinstance(value, bool) else str(value)


def _replace_unpaired_quotes(value: str) -> str:
    """Replace a kind of quotation mark with backticks if its count in ``value`` is odd."""
    for quote in "\"'":
        if value.count(quote) % 2:
            value = value.replace(quote, "`")
    return value


def encode_error(reply: ErrorReply) -> bytes:
    """Encode an error, with at most 256 fields, sorted by the bytes of their names."""
    fields = sorted(
        (_encode_text(name), _encode_text(value)) for name, value in reply.fields.items()
    )
    del fields[MAX_FIELDS:]
    parts = [encode_string(_encode_text(reply.code)), bytes((reply.error_class, reply.retryable))]
    parts += (encode_string(_encode_text(reply.message)), _U16.pack(len(fields)))
    parts += (encode_string(part) for field in fields for part in field)
    return b"".join(parts)


def decode_error(data: bytes) -> ErrorReply:
    """Decode an error.

    Raises :class:`WireError` ``invalid_retryable``, ``invalid_field_name``,
    ``duplicate_field``, ``truncated``, ``trailing_bytes`` or ``invalid_error_class``.
    """
    reader = Reader(data)
    code = _read_text(reader)
    class_position = reader.position
    number, retryable = reader.read_u8(), reader.read_u8()
    if retryable > 1:
        raise WireError("invalid_retryable", f"retryable is {retryable}", class_position + 1)
    message = _read_text(reader)
    fields: dict[str, str] = {}
    for _ in range(reader.read_u16()):
        position = reader.position
        name = _read_text(reader)
        if not name:
            raise WireError("invalid_field_name", "the name of a field is empty", position)
        if name in fields:
            raise WireError("duplicate_field", f"the field {name!r} is repeated", position)
        fields[name] = _read_text(reader)
    reader.require_end()
    if not code or not 1 <= number <= len(ErrorClass):
        raise WireError("invalid_error_class", f"code {code!r}, class {number}", class_position)
    return ErrorReply(code, ErrorClass(number), bool(retryable), message, fields)


def _encode_text(value: str) -> bytes:
    """Encode text as valid UTF-8, even if it contains surrogates."""
    return value.encode("utf-8", "replace")


def _read_text(reader: Reader) -> str:
    return reader.read_string().decode("utf-8", "surrogateescape")
