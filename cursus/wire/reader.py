"""Read the big-endian fields of a payload in order. The codecs of this package use it."""

import struct
from typing import Final

from cursus.wire.errors import WireError

_U8: Final = struct.Struct(">B")
_U16: Final = struct.Struct(">H")
_U32: Final = struct.Struct(">I")
_I32: Final = struct.Struct(">i")
_U64: Final = struct.Struct(">Q")


class Reader:
    """Reads fields from ``data`` in order.

    Every method raises :class:`WireError` ``truncated`` if the field is incomplete.
    """

    __slots__ = ("data", "end", "position")

    def __init__(self, data: bytes, position: int = 0, end: int | None = None) -> None:
        self.data = data
        self.position = position
        self.end = len(data) if end is None else end

    def _truncated_error(self, size: int) -> WireError:
        left = self.end - self.position
        return WireError("truncated", f"{size} bytes expected, {left} left", self.position)

    def read_number(self, form: struct.Struct) -> int:
        """Read a number with a given struct format."""
        start = self.position
        end = start + form.size
        if end > self.end:
            raise self._truncated_error(form.size)
        self.position = end
        value: int = form.unpack_from(self.data, start)[0]
        return value

    def read_u8(self) -> int:
        """Read a 1-byte unsigned integer."""
        return self.read_number(_U8)

    def read_u16(self) -> int:
        """Read a 2-byte unsigned integer."""
        return self.read_number(_U16)

    def read_u32(self) -> int:
        """Read a 4-byte unsigned integer."""
        return self.read_number(_U32)

    def read_i32(self) -> int:
        """Read a 4-byte signed integer."""
        return self.read_number(_I32)

    def read_u64(self) -> int:
        """Read an 8-byte unsigned integer."""
        return self.read_number(_U64)

    def read_string(self) -> bytes:
        """Read a 4-byte length field, and then a value of that length."""
        start = self.position + 4
        if start > self.end:
            raise self._truncated_error(4)
        end: int = start + _U32.unpack_from(self.data, start - 4)[0]
        if end > self.end:
            raise self._truncated_error(end - start + 4)
        self.position = end
        return self.data[start:end]

    def require_end(self) -> None:
        """Raise ``trailing_bytes`` if some bytes have not been read."""
        left = self.end - self.position
        if left:
            raise WireError("trailing_bytes", f"{left} bytes after the last field", self.position)


def encode_string(value: bytes) -> bytes:
    """Encode a value with a 4-byte length field, for :meth:`Reader.read_string`."""
    return _U32.pack(len(value)) + value
