"""Read the same field of all records of a batch in one step.

If all records have the same length, the positions of a field are evenly spaced. Then the field is
read without copying.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from cursus.formats.segment.frames import window
from cursus.formats.segment.text_column import Bytes, Int64s, Mask, TextColumn
from cursus.wire.columnar.writer import Numbers, repeated, simplest


class NotGoodError(Exception):
    """A record is invalid, or this module cannot read it. Use the codec for single records."""


class Cursor:
    """The position of the next field in every record.

    ``start`` contains the start of each record and the end of the last record. ``past`` is the
    number of bytes already read in each record. It is a single number if it is the same for all
    records. Positions are limited to the data, so a wrong length cannot cause a read outside the
    data. :meth:`finish` detects records with a wrong length.
    """

    def __init__(self, data: Bytes, start: Int64s) -> None:
        self.data = data
        self.position = start[:-1]
        self.length = start[1:] - start[:-1]
        step = simplest(self.length)
        self.step = step if isinstance(step, int) else None
        self.past: Numbers = 0

    def finish(self) -> None:
        """Raise :class:`NotGoodError` unless each record was read exactly to its end."""
        if not (self.length == self.past).all():
            raise NotGoodError

    def take(self, kind: np.dtype[Any]) -> NDArray[Any]:
        """Read a number or a structure from each record."""
        found = self._look(kind)
        self.past = self.past + kind.itemsize
        return found

    def some(self, kind: np.dtype[Any], present: Mask | None) -> NDArray[Any]:
        """Read a number or a structure that only some records have.

        For the other records, the result is zero.
        """
        if present is None:
            return self.take(kind)
        found = self._look(kind).copy()
        found[~present] = np.zeros((), kind)
        self.past = self.past + present * kind.itemsize
        return found

    def _look(self, kind: np.dtype[Any]) -> NDArray[Any]:
        last = len(self.data) - kind.itemsize
        if last < 0:
            raise NotGoodError
        if isinstance(self.past, int) and self.step is not None:
            if int(self.position[-1]) + self.past > last:
                raise NotGoodError
            first = int(self.position[0]) + self.past
            return np.ndarray((len(self.position),), kind, self.data, first, (self.step,))
        at = np.minimum(self.position + self.past, last)
        found: NDArray[Any] = window(self.data, kind.itemsize)[at].view(kind)
        return found

    def value(self, sizes: NDArray[Any]) -> TextColumn:
        """Read a value of the given size from each record."""
        size = simplest(sizes.astype(np.int64))
        start = self.position + self.past
        self.past = self.past + size
        length = repeated(size, len(start)) if isinstance(size, int) else size
        return TextColumn(self.data, start, length)
