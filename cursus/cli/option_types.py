"""Parse the values of options as people type them: ``7d``, ``1GB``, ``5s``, ``a, b`` and ``\\t``.

A number without a unit has the unit of its option.
"""

import os
import re
from collections.abc import Mapping
from decimal import Decimal
from typing import Final

import click

from cursus.formats.units import DURATIONS, SIZES, parse_amount

_ESCAPE: Final = re.compile(rb"\\(x[0-9a-fA-F]{2}|[nrt0\\{])")
_ESCAPED: Final = {b"n": b"\n", b"r": b"\r", b"t": b"\t", b"0": b"\0"}


class Amount(click.ParamType):  # type: ignore[type-arg]  # generic only in recent versions
    """A whole number of ``unit``, which may be given in any of ``units``."""

    def __init__(self, name: str, units: Mapping[str, int], unit: str, examples: str) -> None:
        self.name = name
        self._units = units
        self._unit = unit
        self._examples = examples

    def parse_with_unit(self, text: str) -> Decimal | None:
        """Return the amount in the unit of the option, or ``None`` if the text has no unit."""
        return parse_amount(text, self._units, self._unit)

    def convert(
        self, value: object, param: click.Parameter | None, ctx: click.Context | None
    ) -> float:
        """Parse a value, or fail with a usage error."""
        text = str(value)
        amount = self.parse_with_unit(text)
        if amount is None:
            try:
                return int(text)
            except ValueError:
                self.fail(self._invalid_message(text), param, ctx)
        if amount != int(amount):
            self.fail(f"{text!r} is not a whole number of {self._unit}", param, ctx)
        return int(amount)

    def _invalid_message(self, text: str) -> str:
        return f"{text[:40]!r} is not a {self.name}; write, for example, {self._examples}"


class _TimeLimit(Amount):
    """A positive number of seconds, which may have a fraction."""

    def convert(
        self, value: object, param: click.Parameter | None, ctx: click.Context | None
    ) -> float:
        text = str(value)
        amount = self.parse_with_unit(text)
        try:
            seconds = float(text if amount is None else amount)
        except ValueError:
            self.fail(self._invalid_message(text), param, ctx)
        if not seconds > 0:
            self.fail(f"{text!r} is not more than 0 seconds", param, ctx)
        return seconds


HOURS: Final = Amount("duration", DURATIONS, "hours", "12h or 7d")
MILLISECONDS: Final = Amount("duration", DURATIONS, "ms", "500ms, 5s or 2min")
SECONDS: Final = _TimeLimit("duration", DURATIONS, "seconds", "500ms, 5s or 2min")
BYTES: Final = Amount("size", SIZES, "bytes", "4096, 1GB (1000³ bytes) or 1GiB (1024³ bytes)")


def split_names(text: str) -> list[str]:
    """Split a list at its commas. Spaces around a name are not part of it."""
    return [name for part in text.split(",") if (name := part.strip())]


def unescape(text: str) -> bytes:
    r"""Return the bytes of an argument in which ``\t``, ``\n``, ``\r``, ``\0`` and ``\x1f`` work.

    ``\\`` and ``\{`` stand for their second character. Every other backslash stands for itself.
    """

    def decode_escape(escape: re.Match[bytes]) -> bytes:
        code = escape[1]
        return bytes([int(code[1:], 16)]) if len(code) > 1 else _ESCAPED.get(code, code)

    return _ESCAPE.sub(decode_escape, os.fsencode(text))
