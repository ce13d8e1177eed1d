"""Parse a duration or a size that a person has typed with its unit, such as ``7d`` or ``1GB``."""

import re
from collections.abc import Mapping
from decimal import Decimal
from typing import Final

_AMOUNT: Final = re.compile(r"([-+]?(?:\d{1,30}(?:\.\d{0,30})?|\.\d{1,30})) ?([a-z]+)", re.ASCII)
#: The units of time, in milliseconds.
DURATIONS: Final = frozendict(
    (name, size)
    for size, names in (
        (1, "ms"),
        (1000, "s sec second seconds"),
        (60_000, "m min minute minutes"),
        (3_600_000, "h hour hours"),
        (86_400_000, "d day days"),
        (604_800_000, "w week weeks"),
    )
    for name in names.split()
)
#: The units of size, in bytes. ``1G`` is missing: it is 10⁹ in some programs and 2³⁰ in others.
SIZES: Final = frozendict(
    {
        **dict.fromkeys(("b", "byte", "bytes"), 1),
        **{f"{letter}b": 1000**power for power, letter in enumerate("kmgt", 1)},
        **{f"{letter}ib": 1024**power for power, letter in enumerate("kmgt", 1)},
    }
)


def parse_amount(text: str, units: Mapping[str, int], unit: str) -> Decimal | None:
    """Convert an amount to ``unit``. Return ``None`` unless it is a number and one of ``units``."""
    match = _AMOUNT.fullmatch(text.strip().lower())
    if match is None or match[2] not in units:
        return None
    if match[2] == "m" and "M" in text:  # it may mean months
        return None
    return Decimal(match[1]) * units[match[2]] / units[unit]
