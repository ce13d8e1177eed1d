"""Advice for an archive that was cut into parts. The first part alone would look damaged."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from cursus.evidence.files import names_in
from cursus.evidence.location import Location
from inspect_db.sources.file_types import ARCHIVES, file_type

#: The suffixes of ``split``, ``split -d`` and 7-Zip.
_COUNTERS: Final = ("[a-z]", "[0-9]")
_LONGEST: Final = 6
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
    for stem, pattern in _series(name):
        parts = [item for item in names if re.fullmatch(re.escape(stem) + pattern, item)]
        counted = _count_up([item.removeprefix(stem) for item in parts])
        if counted and _begin_once([os.path.join(folder, item) for item in parts]):
            said = f"is one of {len(parts):,} parts of an archive"
            if file.is_copy:
                return f"{said}. Unpack the archive around them, and join them with cat"
            glob = shlex.quote(os.path.join(folder, stem)) + pattern
            return f"{said}. Join them, and name the new file: (set -C; cat {glob} > joined)"
    return None


def _series(name: str) -> Iterator[tuple[str, str]]:
    """The ways to read a name as a stem and a counter. Longer counters come first."""
    for digit in _COUNTERS:
        for width in range(min(_LONGEST, len(name)), 0, -1):
            if re.fullmatch(digit * width, name[-width:]):
                yield name[:-width], digit * width


def _count_up(counters: list[str]) -> bool:
    """Do the counters begin with ``aa``, ``00`` or ``01``, and continue with the next one?"""
    return re.fullmatch(r"a+ a*b|0+ 0*1|0*1 0*2", " ".join(counters[:2])) is not None


def _begin_once(paths: list[str]) -> bool:
    """Does only the first file begin an archive, and are the sizes those of one cut?"""
    with suppress(OSError, ValueError):
        *sizes, last = map(os.path.getsize, paths)
        if len(set(sizes)) == 1 and last <= sizes[0] + len(paths):
            first, *others = map(file_type, paths)
            # A part of a plain tar archive can begin with a header by chance.
            return first in ARCHIVES and (
                first not in others or (first == "tar" and None in others)
            )
    return False
