"""Convert saved and fetched records to one array for each field, and hash those arrays.

``records`` uses this to send and verify a partition without creating an object for each record.

A ``Block`` has consecutive records from the saved JSON lines, and a *page* has those of one fetch
response. A ``TextColumn`` is a byte buffer with the start and length of each record's value.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from typing import Any, Final

import numpy as np

from cursus.client.batches import make_text_column
from cursus.formats.segment.columns import RecordColumns
from cursus.formats.segment.text_column import TextColumn
from cursus.restore.source import NUMBER_FIELDS, TEXT_FIELDS, Block
from cursus.wire.columnar.writer import join_rows

#: Some fields of ``RecordColumns``. The others are zero or empty, and the texts have no gaps.
Fields = Mapping[str, Any]
#: The names of ``TEXT_FIELDS`` in ``RecordColumns``, where ``value`` is called ``payload``.
_TEXT_COLUMNS: Final = ("payload", *TEXT_FIELDS[1:])


def fields_from_block(block: Block) -> Fields:
    """Return the fields of saved records. The block must not be empty."""
    fields: dict[str, Any] = {}
    for name, field in zip(TEXT_FIELDS, _TEXT_COLUMNS, strict=True):
        if field == "payload" or block.has_values(name):
            values = block.column(name) if block.has_no_base64 else block.byte_column(name)
            fields[field] = make_text_column(values)
    for name in filter(block.has_values, NUMBER_FIELDS):
        fields[name] = np.array(block.column(name), np.uint64)
    return fields


def fields_from_page(page: RecordColumns) -> Fields:
    """Return the same fields for records that were fetched from the broker."""
    fields: dict[str, Any] = {name: getattr(page, name) for name in NUMBER_FIELDS}
    for name in _TEXT_COLUMNS:
        column = page.text(name)
        if name == "payload" or not column.all_empty:
            sizes = column.length
            data = column.data if column.all_empty else join_rows([column], len(page))
            fields[name] = TextColumn(data, sizes.cumsum() - sizes, sizes)
    return fields


class Digests:
    """SHA-256 digests of each field of a sequence of records, independent of the batch sizes."""

    def __init__(self) -> None:
        self._texts = {name: hashlib.sha256() for name in _TEXT_COLUMNS}
        self._numbers = {name: hashlib.sha256() for name in (*_TEXT_COLUMNS, *NUMBER_FIELDS)}
        self._count = 0

    def add(self, fields: Fields) -> None:
        """Add the next records."""
        for name, column in fields.items():
            numbers = column
            if name in self._texts:
                numbers = column.length
                self._texts[name].update(column.data[: int(numbers.sum())])
            # Zeros are left out, because a field that is absent must give the same digest.
            rows = np.flatnonzero(numbers)
            # Hash each remaining number together with the index of its record.
            pairs = np.empty((len(rows), 2), np.uint64)
            pairs[:, 0] = rows + self._count
            pairs[:, 1] = numbers[rows]
            self._numbers[name].update(pairs.tobytes())
        self._count += len(fields["payload"])

    def result(self) -> tuple[int, list[bytes]]:
        """A value that is equal only for equal records."""
        digests = (*self._texts.values(), *self._numbers.values())
        return self._count, [item.digest() for item in digests]
