"""Convert the parameters that a Python program passes to values that SQLite can bind.

The Python API and the SQLAlchemy engine call this module, for example with a cell of a DataFrame.
Three subclasses of ``str`` record what a text was made from, so that the name lookup can treat it
accordingly.
"""

import json
import math
import sys
from collections.abc import Iterable, Mapping
from datetime import date, datetime
from decimal import Decimal
from typing import Any, Final, Self
from uuid import UUID

from inspect_db.schema.columns import column_kind
from inspect_db.sql.catalogue import QueryError, parse_time_parameter
from inspect_db.user_times import TimeText
from inspect_db.values import SIGNED_MAX, SqlName, to_sql_number

#: The keys with which `inspect-db dump`, `cursus consume` and Datasette write bytes as JSON.
_BYTES_IN_JSON: Final = ({"hex"}, {"base64"}, {"$base64", "encoded"})


def to_builtin(key: str, value: Any) -> Any:
    """``value`` as a built-in type or a ``Decimal``. A missing value becomes ``None``.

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
        return TimeText(numpy.datetime_as_string(value, unit, timezone="UTC"))
    if numpy and isinstance(value, numpy.generic):
        value = value.item()
    match value:
        case Decimal():
            return None if value.is_nan() else value
        case float():
            return None if math.isnan(value) else value
        case datetime():
            return TimeText(value.isoformat())
        case date() | UUID():
            return str(value)
        case bytearray() | memoryview():
            return bytes(value)
        case Mapping() if value.keys() in _BYTES_IN_JSON:
            return json.dumps(dict(value), default=str)
    return value


def convert_for_statement(key: str, value: Any) -> Any:
    """The stored form of a value for free SQL. A ``Decimal`` stays, as it can also be a key."""
    value = to_builtin(key, value)
    if isinstance(value, TimeText):
        return parse_time_parameter(f"parameter {key}", value)
    return to_sql_number(value) if isinstance(value, int) and value > SIGNED_MAX else value


def as_number(value: float | Decimal) -> int | float | str:
    """The stored form of a number that SQLite may not be able to bind."""
    if isinstance(value, Decimal) and value.is_finite() and value == int(value):
        return to_sql_number(int(value)) if value > SIGNED_MAX else int(value)
    return float(value)


def convert_for_query(key: str, value: Any) -> SqlName | None:
    """The text of a value for a named query, or its bytes."""
    value = to_builtin(key, value)
    if isinstance(value, TimeText) and column_kind(key) == "time":  # the filter of a table
        return parse_time_parameter(f"parameter {key}", value)
    if value is None or isinstance(value, bytes | TimeText):
        return value
    if isinstance(value, float | Decimal):
        return NumberText(value)
    if isinstance(value, Iterable) and not isinstance(value, str | int):
        return CollectionText(value)
    return str(value)


class NumberText(str):
    """The shortest text of a number, because a DataFrame turns integers into floats.

    ``original_text`` is what ``str()`` gives, such as ``1.50``.
    """

    original_text: str

    def __new__(cls, value: float | Decimal) -> Self:
        is_integer = math.isfinite(value) and value == int(value)
        text = super().__new__(cls, int(value) if is_integer else float(value))
        text.original_text = str(value)
        return text


class CollectionText(str):
    """The printed form of a collection, which is usually a mistake."""

    __slots__ = ()
