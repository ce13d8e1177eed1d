"""Detect an archive that was split into parts, and tell the user how to join them.

``sources`` calls :func:`advise_on_joining` for a file that it cannot read, because one part alone
looks like a damaged archive.

The name of a part is a stem followed by a counter, but nothing marks where the counter begins:
``logs.tar.ab`` could be ``logs.tar.`` and ``ab``, or ``logs.tar.a`` and ``b``. So each reading is
tried against the other files of the directory. It is accepted if their counters begin like a
series, and their sizes and first bytes fit one archive. For the parts ``aa``, ``ab`` and ``ad``,
the advice says that ``logs.tar.ac`` is missing, and gives ``cat logs.tar.[a-z][a-z]``.
"""

import os
import re
from collections.abc import Iterator
from contextlib import suppress
from itertools import count, product
from typing import Final, NamedTuple

from cursus.console.shell import quote
from cursus.evidence.fs.files import names_in
from cursus.evidence.fs.location import Location
from inspect_db.sources.file_types import ARCHIVES, detect_file_type

#: The alphabets of counters, each under the shell pattern for one of its digits. They are those of
#: ``split``, of ``split -d`` and 7-Zip, and of ``split -x``.
_DIGITS: Final = {
    "[a-z]": "abcdefghijklmnopqrstuvwxyz",
    "[0-9]": "0123456789",
    "[0-9a-f]": "0123456789abcdef",
}
_MAX_COUNTER_LENGTH: Final = 10
_SPLIT_ZIP: Final = re.compile(r"(?s)(.*)\.(zip|z[0-9]{2,})")


class _FixedWidth(NamedTuple):
    """Counters of one length, such as ``000`` to ``999``."""

    digit_glob: str
    width: int

    def list_globs(self) -> list[str]:
        return [self.digit_glob * self.width]

    def iter_counters(self) -> Iterator[str]:
        return map("".join, product(_DIGITS[self.digit_glob], repeat=self.width))


class _GrowingWidth(NamedTuple):
    """The counters of GNU ``split``: ``00`` to ``89``, ``9000`` to ``9899``, ``990000`` and so on.

    Each step adds the highest digit to a fixed prefix, and one more digit after the prefix.
    """

    digit_glob: str

    def list_globs(self) -> list[str]:
        highest = _DIGITS[self.digit_glob][-1]
        steps = range(_MAX_COUNTER_LENGTH // 2)
        return [highest * step + self.digit_glob * (step + 2) for step in steps]

    def iter_counters(self) -> Iterator[str]:
        digits = _DIGITS[self.digit_glob]
        for step in count():
            prefix = digits[-1] * step
            for first in digits[:-1]:
                for rest in product(digits, repeat=step + 1):
                    yield prefix + first + "".join(rest)


#: How parts are numbered. The globs of the counters also work as regular expressions.
_Numbering = _FixedWidth | _GrowingWidth


class _Split(NamedTuple):
    """A series of parts. ``globs`` match their counters."""

    stem: str
    globs: list[str]
    part_count: int
    first_missing: str | None


def advise_on_joining(file: Location) -> str | None:
    """Return advice if ``file`` is one of several parts. The text follows the name of the file."""
    folder, name = os.path.split(file.path)
    try:
        names = sorted(names_in(folder))
    except OSError:
        return None
    if (match := _SPLIT_ZIP.fullmatch(name)) and f"{match[1]}.z01" in names:
        return "is one part of a split zip. Unpack it first with 7-Zip, which reads all parts"
    # A name can be read in several ways. The one that explains the most files wins.
    candidates = list(_find_splits(folder, name, names))
    if not candidates:
        return None
    stem, globs, part_count, first_missing = max(
        candidates, key=lambda split: (split.part_count, split.first_missing is None)
    )
    message = f"is one of {part_count:,} parts of an archive"
    if first_missing is not None:
        message += (
            f", and the part {stem}{first_missing} is missing. "
            "Without it, the archive is damaged there"
        )
    if file.is_copy:  # the parts were unpacked from another archive
        return f"{message}. Unpack the archive around them, and join them with cat"
    quoted_stem = quote(re.sub("^-", "./-", os.path.join(folder, stem)))
    cat_arguments = " ".join(quoted_stem + glob for glob in globs)
    return f"{message}. Join them, and name the new file: (set -C; cat {cat_arguments} > joined)"


def _find_splits(folder: str, name: str, names: list[str]) -> Iterator[_Split]:
    """Yield each series of parts among ``names`` to which ``name`` may belong."""
    for stem, numbering in _parse_part_name(name):
        globs = [glob for glob in numbering.list_globs() if _filter_names(names, stem, [glob])]
        counters = [part.removeprefix(stem) for part in _filter_names(names, stem, globs)]
        paths = [os.path.join(folder, stem + counter) for counter in counters]
        if _is_counting_up(counters) and _is_one_archive(paths):
            yield _Split(stem, globs, len(counters), _find_first_missing(counters, numbering))


def _parse_part_name(name: str) -> Iterator[tuple[str, _Numbering]]:
    """Yield the stem and the numbering for each way to read the end of a name as a counter."""
    for digit_glob in _DIGITS:
        for length in range(min(_MAX_COUNTER_LENGTH, len(name)), 0, -1):
            stem, counter = name[:-length], name[-length:]
            for numbering in (_FixedWidth(digit_glob, length), _GrowingWidth(digit_glob)):
                if any(re.fullmatch(glob, counter) for glob in numbering.list_globs()):
                    yield stem, numbering


def _filter_names(names: list[str], stem: str, globs: list[str]) -> list[str]:
    patterns = (re.compile(re.escape(stem) + glob) for glob in globs)
    return [name for pattern in patterns for name in names if pattern.fullmatch(name)]


def _find_first_missing(counters: list[str], numbering: _Numbering) -> str | None:
    """Return the first counter that is missing before the last one."""
    expected_counters = numbering.iter_counters()
    if counters[0].endswith("1"):  # the parts are numbered from 1
        next(expected_counters)
    for actual, expected in zip(counters, expected_counters, strict=False):
        if actual != expected:
            return expected
    return None


def _is_counting_up(counters: list[str]) -> bool:
    """Do the counters begin with ``aa``, ``00`` or ``01``, and continue with the next one?"""
    return re.fullmatch(r"a+ a*b|0+ 0*1|0*1 0*2", " ".join(counters[:2])) is not None


def _is_one_archive(paths: list[str]) -> bool:
    """Does only the first file begin an archive, and do the sizes fit one run of ``split``?"""
    with suppress(OSError, ValueError):
        *sizes, last = map(os.path.getsize, paths)
        # ``split -n`` spreads the remainder over the parts, or adds it to the last one.
        has_equal_parts = max(sizes) - min(sizes) <= 1 and last <= sizes[0] + len(paths)
        if has_equal_parts:
            first_type, *other_types = map(detect_file_type, paths)
            # A part of a plain tar archive can begin with a header by chance, so one part of
            # an unknown type is enough.
            if first_type == "tar" and None in other_types:
                return True
            return first_type in ARCHIVES and first_type not in other_types
    return False
