"""Interpret the arguments of the public Python interfaces.

Programs pass values from JSON, from environment variables and from other clients. A value with one
clear meaning gets it. Any other value raises :class:`ArgumentError` before the call has an effect.

The ``to_`` functions only convert, and return other values as they are. The ``read_`` functions
return a value of one type, or raise.
"""

import math
import re
import reprlib
from collections.abc import Collection
from contextlib import suppress
from datetime import timedelta
from numbers import Integral, Number
from operator import index
from typing import Any, Final, cast

from cursus.formats.enum_names import enum_text

_NUMBER: Final = re.compile(r"[+-]?((\d{1,30}\.?\d*|\.\d+)(e[+-]?\d+)?|inf)", re.ASCII)
_FLAGS: Final = {
    **dict.fromkeys(("1", "t", "true", "yes", "on"), True),
    **dict.fromkeys(("0", "f", "false", "no", "off"), False),
}
#: From these numbers on, a duration is more likely Kafka's milliseconds than seconds.
_LIKELY_MILLISECONDS: Final = {
    "linger": 500,
    "heartbeat": 1000,
    "commit": 1000,
    "timeout": 5000,
    "refresh": 5000,
    "handover_timeout": 5000,
}


class ArgumentError(TypeError, ValueError):
    """A ``TypeError`` for an argument that cannot be used. The call has had no effect."""


class Seconds(float):
    """A duration whose unit is certain, because it was checked or converted from another unit."""


def argument_error(name: str, value: object, expected: str, advice: str = "") -> ArgumentError:
    """Return the error "NAME must be EXPECTED, not VALUE; ADVICE"."""
    is_plain = isinstance(value, str | int | float | list | tuple | None)
    kind = f"{type(value).__module__}.{type(value).__name__}".removeprefix("builtins.")
    shown = reprlib.repr(value) if is_plain else kind  # a configuration may contain a token
    text = f"{name} must be {expected}, not {shown}"
    return ArgumentError(f"{text}; {advice}" if advice else text)


def to_word(value: Any, words: Collection[str]) -> Any:
    """Convert a text to the one of ``words`` from which it differs only by case or spaces."""
    return word if isinstance(value, str) and (word := value.strip().lower()) in words else value


def to_flag(value: Any) -> Any:
    """Convert 0, 1, NumPy's booleans and texts such as ``"false"`` to a boolean."""
    if isinstance(value, str | int) or hasattr(value, "dtype"):
        return _FLAGS.get(str(enum_text(value)).strip().lower(), value)
    return value


def to_number(value: Any) -> Any:
    """Convert ``"5"`` and numbers of any type to ``float``, or to ``int`` if they are whole."""
    if isinstance(value, str) and _NUMBER.fullmatch(text := value.strip().lower()):
        value = int(text) if text.isdigit() and len(text) < 30 else float(text)
    elif isinstance(value, Number) and not isinstance(value, bool):
        with suppress(TypeError):  # a complex number, or a duration of NumPy
            value = index(value) if isinstance(value, Integral) else float(cast(Any, value))
    return int(value) if isinstance(value, float) and value.is_integer() else value


def read_word(name: str, value: Any, words: Collection[str]) -> Any:
    """Return the one of ``words`` that a text names."""
    if isinstance(word := to_word(value, words), str) and word in words:
        return word
    *others, last = (f'"{word}"' for word in words)
    raise argument_error(name, value, f"{', '.join(others)} or {last}" if others else last)


def is_unset(value: object) -> bool:
    """Return whether a value is ``None`` or an empty text, as from a variable that is not set."""
    return value is None or (isinstance(value, str) and not value)


def read_flag(name: str, value: Any, *, default: bool) -> bool:
    """Return the meaning of a switch, or ``default`` for ``None`` and an empty text.

    ``default`` is required, because an unset value must not turn off what is on by default.
    """
    if is_unset(value):
        return default
    if not isinstance(flag := to_flag(value), bool):
        raise argument_error(name, value, "True or False")
    return flag


def read_number(name: str, value: Any, default: Any = None) -> Any:
    """Return an ``int`` or a ``float``, or ``default`` for ``None``."""
    if value is None:
        return default
    if type(value) is int:
        return value
    if not _is_number(number := to_number(value)):
        raise argument_error(name, value, "a number")
    return number


def read_integer(name: str, value: Any, *, minimum: int | None = None) -> int:
    """Return an ``int``. Nothing is rounded, and ``None`` is refused."""
    number = value if type(value) is int else to_number(value)
    if type(number) is int and (minimum is None or number >= minimum):
        return number
    limit = "" if minimum is None else f" from {minimum} upwards"
    raise argument_error(name, value, f"a whole number{limit}")


def read_duration(name: str, value: Any, default: Any = None, *, positive: bool = False) -> Any:
    """Return a number or a ``timedelta`` as seconds, or ``default`` for ``None``.

    A negative duration is refused, because other libraries take -1 to mean "never". So is a number
    that looks like milliseconds, unless it is a :class:`Seconds`.
    """
    if value is None:
        return default
    seconds = value.total_seconds() if isinstance(value, timedelta) else to_number(value)
    if not _is_number(seconds):
        raise argument_error(name, value, "a number of seconds or a timedelta")
    if seconds < 0 or (positive and seconds == 0):
        expected = "more than 0 seconds" if positive else "0 seconds or more"
        advice = "for no limit, pass math.inf" if name.endswith("timeout") else ""
        raise argument_error(name, value, expected, advice)
    if not isinstance(value, timedelta | Seconds) and _looks_like_milliseconds(name, seconds):
        raise ArgumentError(
            f"{name} is in seconds, but {seconds} looks like milliseconds; pass {seconds / 1000:g} "
            f"for {seconds} ms, or timedelta(seconds={seconds}) for {seconds / 60:,.0f} minutes"
        )
    return Seconds(seconds)


def read_seconds(name: str, value: Any, default: Any = None) -> Any:
    """Like :func:`read_duration`, for the time limit of one call.

    Programs compute this limit from a deadline, which may have passed. So any ``float`` is
    accepted as seconds, and a ``timedelta`` may be negative.
    """
    if value is None:
        return default
    if type(value) is int and 0 <= value < _LIKELY_MILLISECONDS["timeout"]:  # a read must be fast
        return value
    if isinstance(value, float) and not math.isnan(value):
        return value
    if isinstance(value, timedelta):
        return value.total_seconds()
    return read_duration(name, value)


def _is_number(value: object) -> bool:
    return type(value) is int or (type(value) is float and not math.isnan(value))


def _looks_like_milliseconds(name: str, number: float) -> bool:
    if number < _LIKELY_MILLISECONDS.get(name, math.inf):
        return False
    # Whole hours, and numbers such as 9999 or a million, are ways to say "practically never".
    return number % 100 == 0 and number % 3600 != 0 and number < 1_000_000
