"""A base class for the in-memory byte sources that tests pass to the scanners."""


class ByteSourceBase:
    """Implements ``pread_into`` and ``data_from`` on top of ``pread``, for non-sparse data."""

    def pread(self, length: int, position: int) -> bytes:
        raise NotImplementedError

    def pread_into(self, buffer: memoryview, position: int) -> int:
        data = self.pread(len(buffer), position)
        buffer[: len(data)] = data
        return len(data)

    def data_from(self, position: int) -> int:
        return position
