"""Walk through the fields of a record, to measure the record or to find the field with an error.

The module ``record`` describes the format, and has a faster decoder for valid records.

Source: docs/spec/segments.md, sections 4 and 4.2.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final, NamedTuple

from cursus.findings import FormatError
from cursus.layout import MAX_PARTITION

MAX_EPOCH: Final = 2**63 - 1


class Form(NamedTuple):
    """The encoding of a field.

    ``size`` is the size in bytes of a numeric field, or of the length field before a value of
    variable length.
    """

    size: int
    value: bool = False
    signed: bool = False


_TEXT: Final = Form(2, value=True)
_U32_FORM: Final = Form(4)
_U64_FORM: Final = Form(8)
#: All fields after the magic, in their order on disk.
FIELDS: Final[Mapping[str, Form]] = {
    "topic": _TEXT,
    "partition": _U32_FORM,
    "offset": _U64_FORM,
    "producer_id": _TEXT,
    "sequence": _U64_FORM,
    "epoch": _U64_FORM,
    "payload": Form(4, value=True),
    "event_type": _TEXT,
    "schema_version": _U32_FORM,
    "aggregate_version": _U64_FORM,
    "metadata": _TEXT,
    "key": _TEXT,
    "transactional_id": _TEXT,
    "transaction_state": _TEXT,
    "transaction_marker": _TEXT,
    "control_type": _TEXT,
    "control_version": Form(2, signed=True),
    "control_coordinator_epoch": Form(8, signed=True),
    "control_key": _TEXT,
    "control_value": _TEXT,
}
#: All fields, including those that exist only in the formats of other releases.
FORMS: Final = {
    **FIELDS,
    "leader_epoch": _U64_FORM,
    "event_id": _TEXT,
    "payload_digest": _TEXT,
    "append_time_ms": _U64_FORM,
    "checksum": _U32_FORM,
    "envelope_length": _U32_FORM,
}
#: Names of the fields with values of variable length.
VALUES: Final = tuple(name for name, form in FIELDS.items() if form.value)
#: For each limited field: the highest valid number, its text in messages, and the error code.
_LIMITS: Final = {
    "partition": (MAX_PARTITION, str(MAX_PARTITION), "record_partition_out_of_range"),
    "epoch": (MAX_EPOCH, "2^63-1", "record_epoch_out_of_range"),
    "leader_epoch": (MAX_EPOCH, "2^63-1", "record_epoch_out_of_range"),
    "append_time_ms": (MAX_EPOCH, "2^63-1", "record_append_time_out_of_range"),
}


def walk_fields(
    read: Callable[[int, int], bytes], names: Iterable[str], at: int, end: int
) -> Iterator[tuple[str, int, int]]:
    """Return the name of each field from position ``at`` on, and the start and end of its value.

    ``read(position, length)`` is called only for lengths and for numbers that have a limit. Raises
    :class:`FormatError` if a field ends after ``end``, or if a number is above its limit.
    """
    for name in names:
        size, has_length, _ = FORMS[name]
        if has_length:
            if at + size > end:
                raise _truncated(f"{name}_length", at)
            length = int.from_bytes(read(at, size), "big")
            at, size = at + size, length
        if at + size > end:
            raise _truncated(name, at)
        if name in _LIMITS:
            limit, shown, code = _LIMITS[name]
            number = int.from_bytes(read(at, size), "big")
            if number > limit:
                text = f"{name} {number} is above {shown}"
                raise FormatError(code, text, position=at, found=number)
            if not number and name == "append_time_ms":
                raise FormatError(code, f"{name} is 0", position=at, found=number)
        yield name, at, at + size
        at += size


def _truncated(field: str, position: int) -> FormatError:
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
    def left(self) -> int:
        """Return the number of bytes that have not been read."""
        return self.end - self.position

    def read(self, fields: Iterable[str]) -> dict[str, Any]:
        """Read the given fields. Raises :class:`FormatError`."""
        values = {}
        for name, start, end in walk_fields(self._bytes, fields, self.position, self.end):
            form, raw = FORMS[name], self.data[start:end]
            values[name] = raw if form.value else int.from_bytes(raw, "big", signed=form.signed)
            self.position = end
        return values

    def finish(self) -> None:
        """Raise an error if some bytes have not been read."""
        if self.left:
            raise FormatError(
                "record_trailing_bytes",
                # ``cursus-storage`` prints this text, and its output must not change.
                f"{self.left} bytes are left over behind the last field",
                position=self.position,
                trailing=self.left,
            )

    def _bytes(self, position: int, length: int) -> bytes:
        return self.data[position : position + length]
