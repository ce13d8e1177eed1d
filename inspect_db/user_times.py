"""Read a time that a user has typed or pasted, for all pages, queries and commands.

Every form in which we print a time is accepted. The inspector shows only UTC, so a time without a
zone is in UTC too.

A text names a *period*: all of the last unit that it spells. ``2026-09-15`` is that day, and
``2026-09-15 12:00`` is that minute. ``until`` means the end of the period, and every other time
means its beginning. So ``since`` and ``until`` with the same text select that period, and a time
that a page has shortened includes the thing that it was shown for.
"""

import re
from typing import Final, NamedTuple

from cursus.formats import timestamps

#: A day as the log of a broker prints it.
_DAY_WITH_SLASHES: Final = re.compile(r"\A(\d{4})/(\d\d)/(\d\d)")
#: A day as the web pages print it.
_DAY_IN_WORDS: Final = re.compile(r"\d\d? [A-Za-z]{3} \d{4}")
_WITHOUT_ZONE: Final = re.compile(r"\d{4}-\d\d-\d\d[ Tt][\d:.,]+")
_TIME_OF_DAY: Final = re.compile(r"\d:\d\d(?P<seconds>:\d\d)?(?:[.,](?P<decimals>\d{1,9}))?")
_MINUTE: Final = 60 * timestamps.SECOND
_DAY: Final = 24 * 60 * _MINUTE


class TimeText(str):
    """The text of a program's ``datetime``, which names an instant and no period.

    Without a zone it is refused, as it may be local.
    """

    __slots__ = ()


class Period(NamedTuple):
    """The first and the last nanosecond of a period, counted from 0001-01-01T00:00:00Z."""

    first: int
    last: int


def parse_period(text: str) -> Period:
    """Return the period that ``text`` names. Raises ``ValueError``."""
    try:
        first = timestamps.parse_user_time(text if isinstance(text, TimeText) else _complete(text))
    except ValueError:
        first = None
    # A zone can move a time out of the years that a database can store.
    if first is None or not timestamps.is_writable(first):
        raise ValueError(f"{text[:40]!r} is not a time like {timestamps.USER_TIME_EXAMPLE}")
    return Period(first, first + _measure_last_unit(text) - 1)


def _complete(text: str) -> str:
    """Respell the forms that only the inspector accepts."""
    text = " ".join(text.split())  # a text that was copied from a page can have no-break spaces
    text = _DAY_WITH_SLASHES.sub(r"\1-\2-\3", text)
    if _DAY_IN_WORDS.fullmatch(text):
        return f"{text}, 00:00"
    return f"{text}Z" if _WITHOUT_ZONE.fullmatch(text) else text


def _measure_last_unit(text: str) -> int:
    if isinstance(text, TimeText):
        return 1
    if timestamps.parse_backup_name(text):
        return timestamps.SECOND
    time_of_day = _TIME_OF_DAY.search(text)
    if time_of_day is None:
        return _DAY
    if decimals := time_of_day["decimals"]:
        return int(10 ** (9 - len(decimals)))
    return timestamps.SECOND if time_of_day["seconds"] else _MINUTE
