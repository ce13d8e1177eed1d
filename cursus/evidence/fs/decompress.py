"""Read compressed files as their own tools do.

The file classes of the standard library fail on the zeros with which bsdtar pads its output, and
on the long windows of ``zstd --long``.
"""

from __future__ import annotations

import bz2
import gzip
import io
import lzma
import sys
from collections.abc import Callable
from typing import IO, Any, Final

if sys.version_info >= (3, 14):
    from compression import zstd
else:
    from backports import zstd

#: The largest window that zstd writes is 2 GiB. Its pages are only used as the data arrives.
_WINDOW: Final[dict[int, int]] = {zstd.DecompressionParameter.window_log_max: 31}
_READ_BYTES: Final = 128 << 10
_MAGIC_BYTES: Final = 6
_ZSTD_MAGIC: Final = (
    b"\x28\xb5\x2f\xfd",
    *(bytes([0x50 + n]) + b"\x2a\x4d\x18" for n in range(16)),
)
ERRORS: Final = (lzma.LZMAError, zstd.ZstdError)


class _Streams(io.RawIOBase):
    """The content of compressed streams that follow each other, with or without padding.

    Raises ``EOFError`` if the file ends inside a stream.
    """

    def __init__(self, file: IO[bytes], begin: Callable[[], Any], *magic: bytes) -> None:
        self._file, self._begin, self._magic = file, begin, magic
        self._stream = begin()
        self._ended = False

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        while not self._ended:
            packed = b""
            if self._stream.eof:
                packed = self._after_padding()
                # Other bytes are no data. If they replace a stream, the tar archive has no end.
                self._ended = not packed.startswith(self._magic)
                if self._ended:
                    break
                self._stream = self._begin()
            elif self._stream.needs_input and not (packed := self._file.read(_READ_BYTES)):
                raise EOFError("the compressed data ends too early")
            try:
                data = self._stream.decompress(packed, len(buffer))
            except zstd.ZstdError as error:
                if "Allocation error" in str(error):
                    raise MemoryError from None
                raise
            if data:
                buffer[: len(data)] = data
                return len(data)
        return 0

    def _after_padding(self) -> bytes:
        found: bytes = self._stream.unused_data.lstrip(b"\0")
        while len(found) < _MAGIC_BYTES and (more := self._file.read(_READ_BYTES)):
            found = (found + more).lstrip(b"\0")
        return found


def _opener(begin: Callable[[], Any], *magic: bytes) -> Callable[[IO[bytes]], Any]:
    return lambda file: io.BufferedReader(_Streams(file, begin, *magic), _READ_BYTES)


OPENERS: Final[dict[str, Callable[[IO[bytes]], Any]]] = {
    "tar": lambda file: file,
    "gz": gzip.open,
    "bz2": _opener(bz2.BZ2Decompressor, b"BZh"),
    "xz": _opener(lzma.LZMADecompressor, b"\xfd7zXZ\0"),
    "zst": _opener(lambda: zstd.ZstdDecompressor(options=_WINDOW), *_ZSTD_MAGIC),
}
