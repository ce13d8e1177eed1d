"""Read the same field of all records of a batch in one NumPy operation.

The columnar decoders in this package use :class:`Cursor` to step through the fields. If all records
have the same length, the positions of a field are evenly spaced. Then the field is read without
copying.

For example, two records each consist of a one-byte length and a value::

    data = 2 a b 1 c                          boundaries = [0, 3, 5]
    sizes = cursor.read_fixed(uint8)          [2, 1]; bytes_read is 1
    values = cursor.read_variable(sizes)      starts [1, 4], lengths [2, 1]; bytes_read is [3, 2]
    cursor.finish()                           passes, because these are the record lengths

``values`` is a ``TextColumn``, which points into ``data`` instead of copying the bytes. With a
structured NumPy type (a *structure*), one call reads several adjacent fixed-size fields.
"""

from typing import Any

import numpy as np
from numpy.typing import NDArray

from cursus.formats.segment.frames import sliding_view
from cursus.formats.segment.text_column import Bytes, Int64s, Mask, TextColumn
from cursus.wire.columnar.writer import Numbers, constant_column, scalar_if_constant


class UnsupportedRecordError(Exception):
    """A record is invalid, or this module cannot read it. Use the codec for single records."""


class Cursor:
    """The position of the next field in every record.

    ``boundaries`` contains the start of each record and the end of the last record. ``bytes_read``
    is the number of bytes already read in each record. It is a single number if it is the same for
    all records. Positions are limited to the data, so a wrong length cannot cause a read outside
    the data. :meth:`finish` detects records with a wrong length.
    """

    def __init__(self, data: Bytes, boundaries: Int64s) -> None:
        self.data = data
        self.record_starts = boundaries[:-1]
        self.record_lengths = boundaries[1:] - boundaries[:-1]
        stride = scalar_if_constant(self.record_lengths)
        #: The length of every record, or ``None`` if the lengths differ.
        self.stride = stride if isinstance(stride, int) else None
        self.bytes_read: Numbers = 0

    def finish(self) -> None:
        """Raise :class:`UnsupportedRecordError` unless each record was read exactly to its end."""
        if not (self.record_lengths == self.bytes_read).all():
            raise UnsupportedRecordError

    def read_fixed(self, dtype: np.dtype[Any]) -> NDArray[Any]:
        """Read a number or a structure from each record."""
        values = self._peek(dtype)
        self.bytes_read = self.bytes_read + dtype.itemsize
        return values

    def read_optional(self, dtype: np.dtype[Any], present: Mask | None) -> NDArray[Any]:
        """Read a number or a structure that only some records have.

        For the other records, the result is zero. ``present`` is ``None`` if all records have it.
        """
        if present is None:
            return self.read_fixed(dtype)
        values = self._peek(dtype).copy()
        values[~present] = np.zeros((), dtype)
        self.bytes_read = self.bytes_read + present * dtype.itemsize
        return values

    def _peek(self, dtype: np.dtype[Any]) -> NDArray[Any]:
        """Return the next value of each record, without advancing."""
        last_start = len(self.data) - dtype.itemsize
        if last_start < 0:
            raise UnsupportedRecordError
        if isinstance(self.bytes_read, int) and self.stride is not None:
            if int(self.record_starts[-1]) + self.bytes_read > last_start:
                raise UnsupportedRecordError
            first = int(self.record_starts[0]) + self.bytes_read
            shape, strides = (len(self.record_starts),), (self.stride,)
            return np.ndarray(shape, dtype, self.data, first, strides)
        positions = np.minimum(self.record_starts + self.bytes_read, last_start)
        # Element n of the sliding view is the ``itemsize`` bytes that begin at position n.
        values: NDArray[Any] = sliding_view(self.data, dtype.itemsize)[positions].view(dtype)
        return values

    def read_variable(self, sizes: NDArray[Any]) -> TextColumn:
        """Read a value of the given size from each record."""
        size = scalar_if_constant(sizes.astype(np.int64))
        start = self.record_starts + self.bytes_read
        self.bytes_read = self.bytes_read + size
        length = constant_column(size, len(start)) if isinstance(size, int) else size
        return TextColumn(self.data, start, length)
