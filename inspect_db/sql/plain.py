"""Convert what a Python program passes, such as a cell of a DataFrame, to a plain value."""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping
from datetime import date, datetime
from decimal import Decimal
from typing import Any, Final
from uuid import UUID

from inspect_db.sql.catalogue import QueryError

#: The keys with which `inspect-db dump`, `cursus consume` and Datasette write bytes as JSON.
_BYTES_IN_JSON: Final = ({"hex"}, {"base64"}, {"$base64", "encoded"})


def plain(key: str, value: Any) -> Any:
    """``value`` as a built-in type. A missing value becomes ``None``.

    SQLite would compare a NumPy value as a blob of its memory. Raises :class:`QueryError`.
    """
    # A program that has not imported a library has none of its values.
    numpy, pandas = sys.modules.get("numpy"), sys.modules.get("pandas")
    if pandas and (value is pandas.NA or value is pandas.NaT):
        return None
    if hasattr(value, "as_py"):  # Arrow
        value = value.as_py()
    if numpy and isinstance(value, numpy.ndarray):
        if value.ndim and value.dtype != numpy.uint8:
            raise QueryError(f"parameter {key} needs one value, not an array")
        value = value.tobytes() if value.ndim else value[()]
    if numpy and isinstance(value, numpy.datetime64):  # NumPy keeps times in UTC
        if numpy.isnat(value):
            return None
        unit = "ns" if numpy.datetime_data(value.dtype)[0] == "ns" else "us"
        return Time(numpy.datetime_as_string(value, unit, timezone="UTC"))
    if numpy and isinstance(value, numpy.generic):
        value = value.item()
    match value:
        case Decimal() if value.is_finite() and value == int(value):
            return int(value)
        case float() | Decimal():
            return None if value != value else float(value)  # noqa: PLR0124 (NaN)
        case datetime():
            return Time(value.isoformat())
        case date() | UUID():
            return str(value)
        case bytearray() | memoryview():
            return bytes(value)
        case Mapping() if value.keys() in _BYTES_IN_JSON:
            return json.dumps(dict(value), default=str)
    return value


class Time(str):
    """The text of a value that is known to be a time."""

    __slots__ = ()
