"""Read the SQL files of this package, and expand their macros.

A database must work in any SQLite 3.37 without functions of our own, so expressions that many
views need are macros. Their arguments are column names or literals.

``@minus(a, b)``
    The exact difference of two stored numbers, as :func:`inspect_db.values.difference` gives it.
``@short_time(t)``
    A stored time without trailing zeros, which is the form of schema 2.
``@json_number(object, key)``
    The stored form of an unsigned number in a JSON object.
"""

from __future__ import annotations

import re
from importlib import resources
from typing import Final


def _minus(a: str, b: str) -> str:
    # Numbers that do not fit in 64 signed bits are subtracted in two halves of ten digits.
    half = 10**10
    high = f"iif(typeof(N) = 'text', substr(N, 1, 10), N / {half})"
    low = f"iif(typeof(N) = 'text', substr(N, 11), N % {half})"
    highs, lows = (f"{part.replace('N', 'x')} - {part.replace('N', 'y')}" for part in (high, low))
    return (
        "(select iif(typeof(a - b) <> 'real', a - b, ("
        f"select iif(digits < '0{2**63}' or sign || digits = '-0{2**63}', "
        "cast(sign || digits as integer), sign || digits) from ("
        f"select sign, printf('%010d%010d', high + low / {half}, low % {half}) as digits from ("
        f"select sign, {highs} - 1 as high, {lows} + {half} as low from ("
        "select iif(a < b, '-', '') as sign, max(a, b) as x, min(a, b) as y))))) "
        f"from (select {a} as a, {b} as b))"
    )


def _short_time(time: str) -> str:
    return f"rtrim(rtrim({time}, '0Z'), '.') || 'Z'"


def _json_number(document: str, key: str) -> str:
    # json_extract rounds a large number. Given two paths, it returns the digits as "[N,null]".
    value = f"json_extract({document}, '$.{key}')"
    digits = f"trim(json_extract({document}, '$.{key}', '$[0]'), '[,nul]')"
    return f"iif(typeof({value}) = 'real', substr('0' || {digits}, -20), {value})"


_CALL: Final = re.compile(r"@(minus|short_time|json_number)\(([^()]+)\)")


def _expand(call: re.Match[str]) -> str:
    arguments = call[2].split(", ")
    match call[1]:
        case "minus":
            return _minus(*arguments)
        case "short_time":
            return _short_time(*arguments)
        case _:
            return _json_number(*arguments)


def expand(sql: str) -> str:
    """Replace the macros in ``sql``."""
    return _CALL.sub(_expand, sql)


def script(folder: str, name: str) -> str:
    """The SQL in a file of the package."""
    return expand((resources.files("inspect_db") / folder / name).read_text("utf-8"))
