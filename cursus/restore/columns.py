"""Convert saved and fetched records to one array for each field, and hash those arrays.

A restore hashes the records that it sends, reads them back from the broker, and compares the
hashes. With arrays, it needs no object for each fetched record.

Both sides are converted to the same form: a ``Block`` of saved JSON lines, and a *page* of records
from one fetch response. A number field becomes an array, and a text field a ``TextColumn``::

    b"ab", b"", b"c"   ->   data b"abc", starts [0, 2, 2], lengths [2, 0, 1]
"""

import hashlib
from collections.abc import Mapping
from typing import Any, Final

import numpy as np

from cursus.client.batches import make_text_column
from cursus.formats.segment.columns import RecordColumns
from cursus.formats.segment.text_column import TextColumn
from cursus.restore.source import NUMBER_FIELDS, TEXT_FIELDS, Block
from cursus.wire.columnar.writer import join_rows

#: Columns by field name. A field can be omitted if it is zero or empty in all records, except for
#: ``payload``, which gives the number of records.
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
            # The values are scattered over the response. Join them, so that they hash in one piece.
            data = column.data if column.all_empty else join_rows([column], len(page))
            fields[name] = TextColumn(data, sizes.cumsum() - sizes, sizes)
    return fields


class Digests:
    """SHA-256 digests of each field of a sequence of records, independent of the batch sizes.

    A text field has two digests: one of its joined bytes, and one of its lengths. Without the
    lengths, the values "ab", "c" would equal "a", "bc".
    """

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
