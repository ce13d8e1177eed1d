"""Compare the numbers of JSON exactly, although SQLite rounds them to about 16 digits.

Two spellings are the same number if they have the same sign, the same significant digits, and the
decimal point in the same place. ``1.10``, ``11e-1`` and ``0.011e2`` all have the digits ``11``,
with the point after the first one.

The comparison is plain SQL, so that a statement runs in any client.
"""

import re
from decimal import Decimal
from typing import Final

#: ``Decimal`` and SQLite's integers cannot hold a longer exponent, so such a value is only a text.
NUMBER: Final = re.compile(r"-?(?:0|[1-9][0-9]*)(?:\.[0-9]+)?(?:[eE][-+]?0*[0-9]{1,17})?")
#: A payload without a match has no number that SQLite rounds.
LONG_NUMBER: Final = re.compile(rb"[0-9][0-9.]{15}|[0-9][eE][-+]?[0-9]{3}")
_IS_EQUAL: Final = """exists (
      -- This compares the digits, because SQLite would round a long number.
      select 1 from (
        select substr(number, 1, instr(number, 'e') - 1) as mantissa,
          cast(substr(number, instr(number, 'e') + 1) as integer) as exponent
        from (select lower({spelling}) || 'e' as number limit 1 offset 0)
        limit 1 offset 0 -- makes SQLite compute each part only once
      )
      where {tests}
    )"""
_DIGITS: Final = "trim(replace(mantissa, '.', ''), '-0')"
#: The number of significant digits before the point. It is 0 for 0.5, and -1 for 0.05.
_POINT: Final = """exponent + instr(mantissa || '.', '.') - 1 - length(replace(mantissa, '.', ''))
          + length(ltrim(replace(mantissa, '.', ''), '-0'))"""
#: Further from 1 than this power of ten, a number loses digits as a ``real``, or overflows.
_MAX_REAL_EXPONENT: Final = 300


def write_equality(rounded: str, spelling: str, number: str) -> str:
    """The condition that a field is this :data:`NUMBER`, in any spelling.

    ``rounded`` is the SQL for the field's value, and ``spelling`` the SQL for its text.
    """
    value = Decimal(number)
    digits = "".join(map(str, value.as_tuple().digits)).strip("0")
    tests = [f"{_DIGITS} = '{digits}'"]
    if digits:  # zero has neither a sign nor a place for the point
        tests.append(f"mantissa {'like' if value.is_signed() else 'not like'} '-%'")
        tests.append(f"{_POINT} = {value.adjusted() + 1}")
    is_equal = _IS_EQUAL.format(spelling=spelling, tests="\n        and ".join(tests))
    # Digits take ten times as long to compare, so only nearly equal numbers get that far. Two
    # spellings of one number need not be rounded alike.
    if not digits:
        return f"{rounded} = 0 and {is_equal}"
    if abs(value.adjusted()) > _MAX_REAL_EXPONENT:
        return is_equal
    is_near = f"{rounded} / {float(value)!r} between 0.999999999999 and 1.000000000001"
    return f"{is_near}\n    and {is_equal}"


def is_rounded_by_sqlite(text: str) -> bool:
    """Is this a number that SQLite's JSON functions return as another number?"""
    if not NUMBER.fullmatch(text):
        return False
    value = Decimal(text)
    is_integer = text.lstrip("-").isdigit() and -(2**63) <= value < 2**63
    return not is_integer and Decimal(repr(float(text))) != value
