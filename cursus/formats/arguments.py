"""Interpret the arguments of the public Python interfaces.

Programs pass values from JSON, from environment variables and from other clients. The rule is:

1. A value with one clear meaning gets it, unless that could delete, skip or expose data.
2. Any other value that a release has accepted keeps its effect, with a warning (:func:`warn`).
3. A value that cannot work raises an error that names the argument (:func:`argument_error`).

The ``to_`` functions only convert, and return other values as they are. The ``read_`` functions
also warn or raise.
"""

import logging
import math
import re
import reprlib
from collections.abc import Callable, Collection
from datetime import timedelta
from functools import cache
from typing import Any, Final

log = logging.getLogger("cursus.arguments")

_NUMBER: Final = re.compile(r"[+-]?((\d{1,30}\.?\d*|\.\d+)(e[+-]?\d+)?|inf)", re.ASCII)
_FLAGS: Final = {
    **dict.fromkeys(("1", "t", "true", "yes", "on"), True),
    **dict.fromkeys(("0", "f", "false", "no", "off"), False),
}


class ArgumentError(TypeError, ValueError):
    """An argument cannot be used."""


def argument_error(name: str, value: object, expected: str) -> ArgumentError:
    """Return the error for a value that cannot work."""
    is_plain = isinstance(value, str | int | float | list | tuple | None)
    kind = f"{type(value).__module__}.{type(value).__name__}".removeprefix("builtins.")
    shown = reprlib.repr(value) if is_plain else kind  # a configuration may contain a token
    return ArgumentError(f"{name} must be {expected}, not {shown}")


def warn(name: str, value: object, expected: str, effect: str) -> None:
    """Log that a value is not what the argument takes, and what happens instead."""
    log.warning("%s=%s is not %s, so %s", name, reprlib.repr(value), expected, effect)


def warn_unused(name: str, why: str) -> None:
    """Log that an argument is ignored. Its value may be a secret, and is left out."""
    log.warning("%s has no effect %s", name, why)


@cache  # once, and not for each record
def warn_of_raw_bytes(name: str, kind: str) -> None:
    """Log that a scalar of the type ``kind`` is used as a buffer. Its value is a user's data."""
    log.warning(
        "%s has the type %s, so the raw bytes of its memory are sent, not its text; "
        "pass str(%s) for the text, or bytes(memoryview(%s)) to keep the same bytes",
        *(name, kind, name, name),
    )


@cache
def warn_of_addresses(name: str, kind: str) -> None:
    """Log that a buffer of pointers, such as a NumPy array of objects, is used as data."""
    log.warning(
        "%s has the type %s and refers to other objects, so their memory addresses are sent, "
        "and the data is lost; encode it first, for example as JSON",
        *(name, kind),
    )


def to_word(value: Any, words: Collection[str]) -> Any:
    """Convert a text to the one of ``words`` from which it differs only by case or spaces."""
    return word if isinstance(value, str) and (word := value.strip().lower()) in words else value


def to_flag(value: Any) -> Any:
    """Convert 0, 1 and texts such as ``"false"`` to a boolean."""
    return _FLAGS.get(str(value).strip().lower(), value) if isinstance(value, str | int) else value


def to_number(value: Any) -> Any:
    """Convert a text such as ``"5"`` to a number, and a whole number to an ``int``."""
    if isinstance(value, str) and _NUMBER.fullmatch(text := value.strip().lower()):
        value = int(text) if text.isdigit() and len(text) < 30 else float(text)
    return int(value) if isinstance(value, float) and value.is_integer() else value


def read_flag(name: str, value: Any) -> bool:
    """Return the meaning of a switch. An unknown text counts as true, as everywhere in Python."""
    flag = to_flag(value)
    if flag and isinstance(flag, str):
        warn(name, value, "True or False", "it counts as True")
    return bool(flag)


def read_number(name: str, value: Any, default: Any = None, *, needed: bool = True) -> Any:
    """Return a number, or ``default`` for ``None``. Raises :class:`ArgumentError`.

    If the number is not always ``needed``, a program may work without it, and only gets a warning.
    """
    if value is None:
        return default
    if type(value) is int:
        return value
    if isinstance(value, bool):
        warn(name, value, "a number", f"it counts as {value:d}")
        return int(value)
    number = to_number(value)
    if not hasattr(number, "__float__"):
        if needed:
            raise argument_error(name, value, "a number")
        warn(name, value, "a number", "any operation that needs it will fail")
    return number


def read_integer(name: str, value: Any, rounding: Callable[[float], int] = math.ceil) -> int:
    """Return an ``int``, for a number that is stored. Raises :class:`ArgumentError`."""
    if type(value) is int:
        return value
    number = read_number(name, value)
    if number is None or not -math.inf < number < math.inf:
        raise argument_error(name, value, "a whole number")
    if (whole := rounding(number)) != number:
        warn(name, value, "a whole number", f"{whole} is used")
    return whole


def read_seconds(name: str, value: Any, default: Any = None, *, needed: bool = True) -> Any:
    """Like :func:`read_number`, for a duration, which can also be a ``timedelta``."""
    if type(value) is float:
        return value
    if isinstance(value, timedelta):
        return value.total_seconds()
    return read_number(name, value, default, needed=needed)
