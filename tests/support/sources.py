"""What a source of bytes needs beside ``pread`` and ``size``, for sources made by tests."""

from __future__ import annotations


class Positioned:
    """Reads into memory by ``pread``, and knows no holes."""

    def pread(self, length: int, position: int) -> bytes:
        raise NotImplementedError

    def pread_into(self, buffer: memoryview, position: int) -> int:
        data = self.pread(len(buffer), position)
        buffer[: len(data)] = data
        return len(data)

    def data_from(self, position: int) -> int:
        return position
