"""Detect an archive that was split into parts, and tell the user how to join them.

``sources`` calls :func:`advice` for a file that it cannot read, because the first part alone would
look damaged. The name of a part is a *stem* followed by a *counter*, as in ``logs.tar.`` and
``aa``.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import suppress
from itertools import count, islice, product
from typing import Final, NamedTuple

from cursus.console.shell import quote
from cursus.evidence.fs.files import names_in
from cursus.evidence.fs.location import Location
from inspect_db.sources.file_types import ARCHIVES, file_type

#: The digits of ``split``, of ``split -d`` and 7-Zip, and of ``split -x``.
_DIGITS: Final = {
    "[a-z]": "abcdefghijklmnopqrstuvwxyz",
    "[0-9]": "0123456789",
    "[0-9a-f]": "0123456789abcdef",
}
_MAX_COUNTER_LENGTH: Final = 10
_SPLIT_ZIP: Final = re.compile(r"(?s)(.*)\.(zip|z[0-9]{2,})")


class _Split(NamedTuple):
    """A series of parts. ``globs`` match their counters, and ``gap`` is the first missing one."""

    stem: str
    globs: list[str]
    parts: int
    gap: str | None


def advice(file: Location) -> str | None:
    """Return advice if ``file`` is one of several parts. The text follows the name of the file."""
    folder, name = os.path.split(file.path)
    try:
        names = sorted(names_in(folder))
    except OSError:
        return None
    if (match := _SPLIT_ZIP.fullmatch(name)) and f"{match[1]}.z01" in names:
        return "is one part of a split zip. Unpack it first with 7-Zip, which reads all parts"
    candidates = []
    for stem, digit, width in _parse_part_name(name):
        globs = [
            pattern for pattern in _globs(digit, width) if _filter_names(names, stem, [pattern])
        ]
        counters = [item.removeprefix(stem) for item in _filter_names(names, stem, globs)]
        paths = [os.path.join(folder, stem + item) for item in counters]
        if _is_counting_up(counters) and _is_one_archive(paths):
            gap = _first_gap(counters, _DIGITS[digit], width)
            candidates.append(_Split(stem, globs, len(counters), gap))
    if not candidates:
        return None
    stem, globs, parts, gap = max(candidates, key=lambda split: (split.parts, split.gap is None))
    message = f"is one of {parts:,} parts of an archive"
    if gap is not None:
        message += (
            f", and the part {stem}{gap} is missing. Without it, the archive is damaged there"
        )
    if file.is_copy:
        return f"{message}. Unpack the archive around them, and join them with cat"
    start = quote(re.sub("^-", "./-", os.path.join(folder, stem)))
    words = " ".join(start + glob for glob in globs)
    return f"{message}. Join them, and name the new file: (set -C; cat {words} > joined)"


def _parse_part_name(name: str) -> Iterator[tuple[str, str, int | None]]:
    """Yield each way to read a name as a stem and a counter: the stem, digit pattern and width.

    The width is ``None`` for the counter of GNU ``split``, which grows when it runs out. It goes
    from ``89`` to ``9000``, and from ``yz`` to ``zaaa``.
    """
    for digit in _DIGITS:
        for length in range(min(_MAX_COUNTER_LENGTH, len(name)), 0, -1):
            for width in (length, None):
                if any(re.fullmatch(glob, name[-length:]) for glob in _globs(digit, width)):
                    yield name[:-length], digit, width


def _globs(digit: str, width: int | None) -> list[str]:
    """Return the patterns of all counters, in order. They work as globs and for ``re``."""
    if width is not None:
        return [digit * width]
    return [
        _DIGITS[digit][-1] * step + digit * (2 + step) for step in range(_MAX_COUNTER_LENGTH // 2)
    ]


def _filter_names(names: list[str], stem: str, globs: list[str]) -> list[str]:
    patterns = (re.compile(re.escape(stem) + glob) for glob in globs)
    return [name for pattern in patterns for name in names if pattern.fullmatch(name)]


def _first_gap(counters: list[str], digits: str, width: int | None) -> str | None:
    """Return the first counter that is missing before the last one."""
    if width is not None:
        all_counters = map("".join, product(digits, repeat=width))
    else:
        # The choices for each position: ``n`` times the last digit, any other digit, and ``n + 1``
        # free digits.
        digit_choices = ([*digits[-1] * n, digits[:-1], *[digits] * (n + 1)] for n in count())
        all_counters = map(
            "".join, (counter for choices in digit_choices for counter in product(*choices))
        )
    # Skip the counter 0 if the parts are numbered from 1.
    expected = islice(all_counters, int(counters[0].endswith("1")), None)
    return next(
        (counter for actual, counter in zip(counters, expected, strict=False) if actual != counter),
        None,
    )


def _is_counting_up(counters: list[str]) -> bool:
    """Do the counters begin with ``aa``, ``00`` or ``01``, and continue with the next one?"""
    return re.fullmatch(r"a+ a*b|0+ 0*1|0*1 0*2", " ".join(counters[:2])) is not None


def _is_one_archive(paths: list[str]) -> bool:
    """Does only the first file begin an archive, and do the sizes fit one run of ``split``?"""
    with suppress(OSError, ValueError):
        *sizes, last = map(os.path.getsize, paths)
        if max(sizes) - min(sizes) <= 1 and last <= sizes[0] + len(paths):
            first, *others = map(file_type, paths)
            # A part of a plain tar archive can begin with a header by chance.
            return first in ARCHIVES and (
                first not in others or (first == "tar" and None in others)
            )
    return False
