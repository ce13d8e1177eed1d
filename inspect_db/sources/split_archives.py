"""Advice for an archive that was cut into parts. The first part alone would look damaged."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import suppress
from itertools import count, islice, product
from typing import Final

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
_LONGEST: Final = 10
_SPLIT_ZIP: Final = re.compile(r"(?s)(.*)\.(zip|z[0-9]{2,})")


def advice(file: Location) -> str | None:
    """What to do if ``file`` is one of several parts. The sentence continues after its name."""
    folder, name = os.path.split(file.path)
    try:
        names = sorted(names_in(folder))
    except OSError:
        return None
    if (found := _SPLIT_ZIP.fullmatch(name)) and f"{found[1]}.z01" in names:
        return "is one part of a split zip. Unpack it first with 7-Zip, which reads all parts"
    readings = []
    for stem, digit, width in _series(name):
        globs = [it for it in _globs(digit, width) if _matching(names, stem, [it])]
        counters = [item.removeprefix(stem) for item in _matching(names, stem, globs)]
        paths = [os.path.join(folder, stem + item) for item in counters]
        if _count_up(counters) and _begin_once(paths):
            gap = _first_gap(counters, _DIGITS[digit], width)
            readings.append((stem, globs, len(counters), gap))
    if not readings:
        return None
    stem, globs, parts, gap = max(readings, key=lambda it: (it[2], it[3] is None))
    said = f"is one of {parts:,} parts of an archive"
    if gap is not None:
        said += f", and the part {stem}{gap} is missing. Without it, the archive is damaged there"
    if file.is_copy:
        return f"{said}. Unpack the archive around them, and join them with cat"
    start = quote(re.sub("^-", "./-", os.path.join(folder, stem)))
    words = " ".join(start + glob for glob in globs)
    return f"{said}. Join them, and name the new file: (set -C; cat {words} > joined)"


def _series(name: str) -> Iterator[tuple[str, str, int | None]]:
    """The ways to read a name as a stem, and a counter with its digit and width.

    The width is ``None`` for the counter of GNU ``split``, which grows when it runs out. It goes
    from ``89`` to ``9000``, and from ``yz`` to ``zaaa``.
    """
    for digit in _DIGITS:
        for length in range(min(_LONGEST, len(name)), 0, -1):
            for width in (length, None):
                if any(re.fullmatch(glob, name[-length:]) for glob in _globs(digit, width)):
                    yield name[:-length], digit, width


def _globs(digit: str, width: int | None) -> list[str]:
    """The patterns of all counters, in their order. A shell and ``re`` read them alike."""
    if width is not None:
        return [digit * width]
    return [_DIGITS[digit][-1] * step + digit * (2 + step) for step in range(_LONGEST // 2)]


def _matching(names: list[str], stem: str, globs: list[str]) -> list[str]:
    patterns = (re.compile(re.escape(stem) + glob) for glob in globs)
    return [name for pattern in patterns for name in names if pattern.fullmatch(name)]


def _first_gap(counters: list[str], digits: str, width: int | None) -> str | None:
    """The first counter that is missing before the last one."""
    if width is not None:
        every = map("".join, product(digits, repeat=width))
    else:
        places = ([*digits[-1] * n, digits[:-1], *[digits] * (n + 1)] for n in count())
        every = map("".join, (it for choices in places for it in product(*choices)))
    expected = islice(every, int(counters[0].endswith("1")), None)
    return next((it for found, it in zip(counters, expected, strict=False) if found != it), None)


def _count_up(counters: list[str]) -> bool:
    """Do the counters begin with ``aa``, ``00`` or ``01``, and continue with the next one?"""
    return re.fullmatch(r"a+ a*b|0+ 0*1|0*1 0*2", " ".join(counters[:2])) is not None


def _begin_once(paths: list[str]) -> bool:
    """Does only the first file begin an archive, and are the sizes those of one cut?"""
    with suppress(OSError, ValueError):
        *sizes, last = map(os.path.getsize, paths)
        if max(sizes) - min(sizes) <= 1 and last <= sizes[0] + len(paths):
            first, *others = map(file_type, paths)
            # A part of a plain tar archive can begin with a header by chance.
            return first in ARCHIVES and (
                first not in others or (first == "tar" and None in others)
            )
    return False
