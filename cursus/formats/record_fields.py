"""Walk through the fields of a record, to measure the record or to find the field with an error.

:mod:`cursus.formats.record` describes the format, and has a faster decoder for valid records. It
and the decoders of other record formats use the field tables of this module.

Source: docs/spec/segments.md, sections 4 and 4.2.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final, NamedTuple

from cursus.catalogue.findings import FormatError
from cursus.layout import MAX_PARTITION

MAX_EPOCH: Final = 2**63 - 1


class FieldEncoding(NamedTuple):
    """The encoding of a field.

    ``size`` is the size in bytes of a numeric field, or of the length field before a value of
    variable length. ``has_length`` is True in the second case.
    """

    size: int
    has_length: bool = False
    signed: bool = False


_TEXT_FIELD: Final = FieldEncoding(2, has_length=True)
_U32_FIELD: Final = FieldEncoding(4)
_U64_FIELD: Final = FieldEncoding(8)
#: All fields after the magic, in their order on disk.
FIELDS: Final[Mapping[str, FieldEncoding]] = {
    "topic": _TEXT_FIELD,
    "partition": _U32_FIELD,
    "offset": _U64_FIELD,
    "producer_id": _TEXT_FIELD,
    "sequence": _U64_FIELD,
    "epoch": _U64_FIELD,
    "payload": FieldEncoding(4, has_length=True),
    "event_type": _TEXT_FIELD,
    "schema_version": _U32_FIELD,
    "aggregate_version": _U64_FIELD,
    "metadata": _TEXT_FIELD,
    "key": _TEXT_FIELD,
    "transactional_id": _TEXT_FIELD,
    "transaction_state": _TEXT_FIELD,
    "transaction_marker": _TEXT_FIELD,
    "control_type": _TEXT_FIELD,
    "control_version": FieldEncoding(2, signed=True),
    "control_coordinator_epoch": FieldEncoding(8, signed=True),
    "control_key": _TEXT_FIELD,
    "control_value": _TEXT_FIELD,
}
#: All fields, including those that exist only in the formats of other releases.
FIELD_ENCODINGS: Final = {
    **FIELDS,
    "leader_epoch": _U64_FIELD,
    "event_id": _TEXT_FIELD,
    "payload_digest": _TEXT_FIELD,
    "append_time_ms": _U64_FIELD,
    "checksum": _U32_FIELD,
    "envelope_length": _U32_FIELD,
}
#: Names of the fields with values of variable length.
VARIABLE_FIELDS: Final = tuple(name for name, encoding in FIELDS.items() if encoding.has_length)
#: For each limited field: the highest valid number, its text in messages, and the error code.
_LIMITS: Final = {
    "partition": (MAX_PARTITION, str(MAX_PARTITION), "record_partition_out_of_range"),
    "epoch": (MAX_EPOCH, "2^63-1", "record_epoch_out_of_range"),
    "leader_epoch": (MAX_EPOCH, "2^63-1", "record_epoch_out_of_range"),
    "append_time_ms": (MAX_EPOCH, "2^63-1", "record_append_time_out_of_range"),
}


def walk_fields(
    read: Callable[[int, int], bytes], names: Iterable[str], position: int, end: int
) -> Iterator[tuple[str, int, int]]:
    """Yield the name of each field from ``position`` on, and the start and end of its value.

    ``read(position, length)`` is called only for lengths and for numbers that have a limit. Raises
    :class:`FormatError` if a field ends after ``end``, or if a number is above its limit.
    """
    for name in names:
        size, has_length, _ = FIELD_ENCODINGS[name]
        if has_length:
            if position + size > end:
                raise _truncated_error(f"{name}_length", position)
            length = int.from_bytes(read(position, size), "big")
            position += size
            size = length
        if position + size > end:
            raise _truncated_error(name, position)
        if name in _LIMITS:
            limit, limit_text, code = _LIMITS[name]
            number = int.from_bytes(read(position, size), "big")
            if number > limit:
                text = f"{name} {number} is above {limit_text}"
                raise FormatError(code, text, position=position, found=number)
            if not number and name == "append_time_ms":
                raise FormatError(code, f"{name} is 0", position=position, found=number)
        yield name, position, position + size
        position += size


def _truncated_error(field: str, position: int) -> FormatError:
    text = f"{field} runs past the end of the record"
    return FormatError("record_field_truncated", text, position=position, field=field)


class FieldReader:
    """Reads the fields of ``data`` in order. An error names the field that cannot be read."""

    __slots__ = ("data", "end", "position")

    def __init__(self, data: bytes, position: int) -> None:
        self.data = data
        self.position = position
        self.end = len(data)

    @property
    def remaining_bytes(self) -> int:
        """Return the number of bytes that have not been read."""
        return self.end - self.position

    def read(self, fields: Iterable[str]) -> dict[str, Any]:
        """Read the given fields. Raises :class:`FormatError`."""
        values = {}
        for name, start, end in walk_fields(self._read_bytes, fields, self.position, self.end):
            encoding = FIELD_ENCODINGS[name]
            raw = self.data[start:end]
            values[name] = (
                raw if encoding.has_length else int.from_bytes(raw, "big", signed=encoding.signed)
            )
            self.position = end
        return values

    def require_end(self) -> None:
        """Raise an error if some bytes have not been read."""
        if self.remaining_bytes:
            raise FormatError(
                "record_trailing_bytes",
                # ``cursus-storage`` prints this text, and its output must not change.
                f"{self.remaining_bytes} bytes are left over behind the last field",
                position=self.position,
                trailing=self.remaining_bytes,
            )

    def _read_bytes(self, position: int, length: int) -> bytes:
        return self.data[position : position + length]
