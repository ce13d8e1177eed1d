"""Encode and decode the payload of a request: a command with its fields, or a batch of records.

::

    u32      magic "CRQ2"
    u16      schema version      2
    u16      positional count    at most 1,024
    string   positional * n      not empty, no space, tab, CR or LF
    u16      field count         at most 1,024
    (string, string) * n         name and value, in the sender's order

A field name has the form ``[a-z_][A-Za-z0-9_]*`` and must not be repeated. A value can contain any
bytes. Numbers, booleans and lists are sent as text. The order of the fields matters, as
:mod:`cursus.wire.arguments` explains.

Text is decoded as UTF-8 with ``surrogateescape``, so that bytes that are not valid UTF-8 are not
lost.

Only a ``PUBLISH`` request can contain a batch (:mod:`cursus.wire.batch`) instead of a command.

Source: docs/spec/wire-v2.md, sections 4 and 4.1.
"""

import re
import struct
from collections.abc import Mapping
from typing import Final, cast

import msgspec

from cursus.wire.errors import WireError
from cursus.wire.frame import Command
from cursus.wire.reader import encode_string

MAGIC: Final = b"CRQ2"
SCHEMA_VERSION: Final = 2
MAX_ARGUMENTS: Final = 1024
#: The first bytes of a batch: magic "CBV2" and version 2.
BATCH_START: Final = b"CBV2\0\2"

_HEAD: Final = struct.Struct(">4sHH")
_U16: Final = struct.Struct(">H")
_U32: Final = struct.Struct(">I")
_FIELD_NAME: Final = re.compile(rb"[a-z_][A-Za-z0-9_]*")
#: Field names that were decoded before. Long names are not kept, to save memory.
_NAME_CACHE: Final[dict[bytes, str]] = {}
_MAX_CACHED_NAME_BYTES: Final = 40
_MAX_CACHED_NAMES: Final = 1024
#: Maximum size in bytes of the part of a command that a connection keeps.
_MAX_PREFIX_BYTES: Final = 1024
_POSITIONAL: Final = re.compile(rb"[^ \t\r\n]+")


class CommandPayload(msgspec.Struct, frozen=True):
    """Positional arguments and named fields, in the sender's order."""

    fields: Mapping[str, str] = {}
    positionals: tuple[str, ...] = ()


def decode_command(data: bytes) -> CommandPayload:
    """Decode a command payload.

    Raises :class:`WireError` ``bad_command_magic``, ``unsupported_command_version``,
    ``too_many_arguments``, ``invalid_positional``, ``invalid_field_name``,
    ``duplicate_field``, ``truncated`` or ``trailing_bytes``.
    """
    if data[:4] != MAGIC:
        raise WireError(
            "bad_command_magic", f"the payload starts with {data[:4].hex(' ')}", position=0
        )
    if len(data) < _HEAD.size:
        raise WireError("truncated", "the head of the command is cut short", len(data))
    _, version, count = _HEAD.unpack_from(data)
    if version != SCHEMA_VERSION:
        raise WireError("unsupported_command_version", f"schema version {version}", position=4)
    positionals, position = _decode_positionals(data, _HEAD.size, _check_count(count, 6))
    if position + 2 > len(data):
        raise WireError("truncated", "the number of fields is missing", position)
    count = _check_count(_U16.unpack_from(data, position)[0], position)
    fields = _decode_fields_fast(data, position + 2, count)
    if fields is None:
        fields = _decode_fields(data, position + 2, count)
    return CommandPayload(fields, positionals)


class RequestDecoder:
    """Decodes the requests of one connection.

    Clients often repeat a command and change only its last value, such as an offset or a message.
    The decoder then reuses the other fields of the previous command.
    """

    __slots__ = ("_fields", "_last_name", "_positionals", "_prefix")

    def __init__(self) -> None:
        #: The bytes of the previous command before its last value. Empty before the first command.
        self._prefix = b""
        self._positionals: tuple[str, ...] = ()
        self._fields: dict[str, str] = {}
        self._last_name = ""

    def decode(self, command: Command, data: bytes) -> CommandPayload | bytes:
        """Decode the payload of a request. If the payload is a batch, return it unchanged.

        A batch is decoded later, because a broker must respond to an invalid batch instead of
        closing the connection. Raises :class:`WireError` ``batch_requires_publish``, or one of the
        errors of :func:`decode_command`.
        """
        prefix = self._prefix
        # Fast path: only the last value differs. It follows its 4-byte length field.
        if prefix and data.startswith(prefix):
            value = data[len(prefix) + 4 :]
            if data[len(prefix) : len(prefix) + 4] == _U32.pack(len(value)):
                fields = {**self._fields, self._last_name: _decode_text(value)}
                return CommandPayload(fields, self._positionals)
        if data.startswith(BATCH_START):
            if command == Command.PUBLISH:
                return data
            message = f"a batch with the command {command.name}"
            raise WireError("batch_requires_publish", message, position=0)
        payload = decode_command(data)
        self._cache_prefix(data, payload)
        return payload

    def _cache_prefix(self, data: bytes, payload: CommandPayload) -> None:
        """Keep everything before the last value of a command, for decoding the next command."""
        if not payload.fields:
            return
        fields = dict(payload.fields)
        last_name, value = fields.popitem()
        size = len(data) - len(_encode_text(value)) - 4
        if size <= _MAX_PREFIX_BYTES:
            self._prefix = data[:size]
            self._last_name = last_name
            self._fields = fields
            self._positionals = payload.positionals


def _decode_fields_fast(data: bytes, position: int, count: int) -> dict[str, str] | None:
    """Decode valid fields faster than :func:`_decode_fields`. Return ``None`` for any problem.

    This function does not check each length. It only checks that the last string ends at the end of
    the data, because this fails if any length is wrong.
    """
    unpack_length = _U32.unpack_from
    cached_name = _NAME_CACHE.get
    fields = dict[str | None, str]()
    try:
        for _ in range(count):
            start = position + 4
            position = start + unpack_length(data, position)[0]
            name = cached_name(data[start:position])
            start = position + 4
            position = start + unpack_length(data, position)[0]
            fields[name] = data[start:position].decode()
    except struct.error, UnicodeDecodeError:
        return None
    # A name that is not cached has become ``None``, and a repeated one lowers the count.
    is_valid = position == len(data) and len(fields) == count and None not in fields
    return cast(dict[str, str], fields) if is_valid else None


def _decode_fields(data: bytes, position: int, count: int) -> dict[str, str]:
    """Decode the fields from ``position`` to the end of ``data``.

    Raises the same errors as :func:`decode_command`.
    """
    fields: dict[str, str] = {}
    for _ in range(count):
        start = position
        raw, position = _read_string(data, position)
        name = _decode_field_name(raw)
        if name is None:
            raise WireError("invalid_field_name", f"field name {raw!r}", start)
        if name in fields:
            raise WireError("duplicate_field", f"the field {name} is repeated", start)
        value, end = _read_string(data, position)
        if value is None:
            raise WireError("truncated", f"the value of {name} runs past the end", position)
        fields[name] = _decode_text(value)
        position = end
    if position != len(data):
        raise WireError(
            "trailing_bytes", f"{len(data) - position} bytes after the last field", position
        )
    return fields


def _check_count(count: int, position: int) -> int:
    """Return a number of arguments, or raise ``too_many_arguments`` if it is above the limit."""
    if count > MAX_ARGUMENTS:
        message = f"{count} arguments; the limit is {MAX_ARGUMENTS}"
        raise WireError("too_many_arguments", message, position)
    return count


def _decode_field_name(raw: bytes | None) -> str | None:
    """Decode a field name. Return ``None`` if it is invalid."""
    if raw is None or _FIELD_NAME.fullmatch(raw) is None:
        return None
    name = raw.decode("ascii")
    if len(raw) <= _MAX_CACHED_NAME_BYTES:
        if len(_NAME_CACHE) >= _MAX_CACHED_NAMES:
            # A client may have filled the cache with useless names.
            _NAME_CACHE.clear()
        _NAME_CACHE[raw] = name
    return name


def _decode_text(value: bytes) -> str:
    try:
        return value.decode()
    except UnicodeDecodeError:
        return value.decode("utf-8", "surrogateescape")


def _decode_positionals(data: bytes, position: int, count: int) -> tuple[tuple[str, ...], int]:
    """Decode ``count`` positional arguments. Return them and the position after them."""
    values = []
    for _ in range(count):
        start = position
        value, position = _read_string(data, position)
        if value is None or _POSITIONAL.fullmatch(value) is None:
            raise WireError("invalid_positional", f"positional argument {value!r}", start)
        values.append(_decode_text(value))
    return tuple(values), position


def _read_string(data: bytes, position: int) -> tuple[bytes | None, int]:
    """Return the string at a position, and its end. The string is ``None`` if it is incomplete."""
    start = position + 4
    if start > len(data):
        return None, position
    end: int = start + _U32.unpack_from(data, position)[0]
    if end > len(data):
        return None, position
    return data[start:end], end


def encode_command(payload: CommandPayload) -> bytes:
    """Encode a command payload.

    Raises :class:`WireError` ``too_many_arguments``, ``invalid_positional``, ``invalid_field_name``
    or ``invalid_field_value`` (text that cannot be encoded).
    """
    parts = [_HEAD.pack(MAGIC, SCHEMA_VERSION, _check_count(len(payload.positionals), 0))]
    for positional in payload.positionals:
        value = _encode_text(positional)
        if _POSITIONAL.fullmatch(value) is None:
            raise WireError("invalid_positional", f"positional argument {positional!r}")
        parts.append(encode_string(value))
    parts.append(_U16.pack(_check_count(len(payload.fields), 0)))
    for name, value_text in payload.fields.items():
        key = _encode_text(name)
        if _FIELD_NAME.fullmatch(key) is None:
            raise WireError("invalid_field_name", f"field name {name!r}")
        parts += (encode_string(key), encode_string(_encode_text(value_text)))
    return b"".join(parts)


def _encode_text(value: str) -> bytes:
    try:
        return value.encode("utf-8", "surrogateescape")
    except UnicodeEncodeError as error:
        raise WireError("invalid_field_value", f"text without bytes: {error.reason}") from None
