"""Read and write RFC 3339 timestamps with nanoseconds.

    2026-09-02T00:00:00.123456789Z       fraction of up to nine digits

A time is an ``int``: the number of nanoseconds since 0001-01-01T00:00:00Z. A ``datetime`` cannot
store nanoseconds.

Source: docs/spec/consumer-metadata.md, section 2.2; docs/spec/journal.md, section 1.4.
"""

import re
from collections.abc import Callable
from datetime import UTC, date, datetime, timedelta
from functools import lru_cache
from typing import Final

from cursus.formats.recovery import series_names

SECOND: Final = 1_000_000_000
ZERO: Final = 0
USER_TIME_EXAMPLE: Final = "2026-09-15 or 2026-09-15T12:00:00Z"
#: Returns the time in nanoseconds since 0001-01-01T00:00:00Z, for the timestamps in files.
TimestampClock = Callable[[], int]
#: Returns the time in nanoseconds since 1970, like the modification time of a file.
UnixClock = Callable[[], int]
#: Returns nanoseconds from a clock that never goes backwards, for measuring intervals.
MonotonicClock = Callable[[], int]

_SECONDS_PER_DAY: Final = 86_400
_PATTERN: Final = re.compile(
    r"([0-9]{4})-([0-9]{2})-([0-9]{2})T([0-9]{2}):([0-9]{2}):([0-9]{2})(?:[.,]([0-9]{1,64}))?"
    r"(?:Z|([+-])([0-9]{2}):([0-9]{2}))"
)
#: A time as a user may write it. A space can stand for the ``+`` of a zone, as in a decoded URL.
_USER_TIME: Final = re.compile(
    r"(\d{4}-\d\d-\d\d)[T ](\d\d:\d\d)(:\d\d(?:[.,]\d+)?)?"
    r"(?: ?(?:Z|UTC|GMT)| ?([+-]| (?=\d\d:?\d\d))(\d\d)(?::?(\d\d))?)"
)
_MONTHS: Final = "JAN|FEB|MAR|APR|MAY|JUN|JUL|AUG|SEP|OCT|NOV|DEC"
#: The web pages of the inspector show times like this, always in UTC.
_WEB_PAGE_TIME: Final = re.compile(
    rf"(\d\d?) ({_MONTHS}) (\d{{4}}), (\d\d:\d\d(?::\d\d)?)(?: UTC)?"
)
#: ``date`` does not support the year 0, which is a leap year. This leap year stands in for it.
_STAND_IN_YEAR: Final = 4
_DAYS_IN_YEAR_0: Final = 366
#: The seconds from 0001-01-01, which is day 1, to 1970-01-01.
_EPOCH_SECONDS: Final = date(1970, 1, 1).toordinal() * _SECONDS_PER_DAY - _SECONDS_PER_DAY


def parse(text: str) -> int:
    """Parse an RFC 3339 text. Returns nanoseconds since 0001-01-01T00:00:00Z.

    Raises ``ValueError``.
    """
    match = _PATTERN.fullmatch(text)
    if match is None:
        raise ValueError("not an RFC 3339 time")
    *date_and_time, fraction_digits, zone_sign, zone_hours, zone_minutes = match.groups()
    year, month, day, hour, minute, second = map(int, date_and_time)
    if hour > 23 or minute > 59 or second > 59:
        raise ValueError("hour, minute or second out of range")
    fraction = int((fraction_digits or "0")[:9].ljust(9, "0"))
    zone_seconds = 0
    if zone_sign:
        zone_hour, zone_minute = int(zone_hours), int(zone_minutes)
        if zone_hour > 24 or zone_minute > 59:
            raise ValueError("zone out of range")
        zone_seconds = (zone_hour * 60 + zone_minute) * 60 * (-1 if zone_sign == "-" else 1)
    seconds = (
        (_day_number(year, month, day) - 1) * _SECONDS_PER_DAY + hour * 3600 + minute * 60 + second
    )
    return (seconds - zone_seconds) * SECOND + fraction


def parse_user_time(text: str) -> int:
    """Parse a user-written time: RFC 3339, or a date for the start of that day in UTC.

    A space can replace the ``T``, the seconds can be omitted, and a zone can be ``+0200``, ``+02``
    or ``UTC``. Raises ``ValueError`` with a message that shows both forms. A time of day without a
    zone is refused, because it could mean local time or UTC. The name of a backup of a series,
    such as ``2030-01-31T030000Z.suspect``, is the second in that name.
    """
    if backup := parse_backup_name(text):
        return from_unix_ns(backup.time * SECOND)
    normalized = text.strip().upper()
    if page_match := _WEB_PAGE_TIME.fullmatch(normalized):
        day, month_name, year, clock = page_match.groups()
        month = _MONTHS.split("|").index(month_name) + 1
        normalized = f"{year}-{month:02d}-{day:0>2}T{clock}Z"
    if user_match := _USER_TIME.fullmatch(normalized):
        day, clock, seconds, sign, hours, minutes = user_match.groups()
        zone = f"{'-' if sign == '-' else '+'}{hours or '00'}:{minutes or '00'}"
        normalized = f"{day}T{clock}{seconds or ':00'}{zone}"
    try:
        return parse(normalized if "T" in normalized else f"{normalized}T00:00:00Z")
    except ValueError:
        raise ValueError(f"{text[:40]!r} is not a time like {USER_TIME_EXAMPLE}") from None


def parse_backup_name(text: str) -> series_names.Member | None:
    """Return the backup that a user has named. A shell completes that name with a slash."""
    return series_names.parse_name(text.strip().removesuffix("/"))


def _day_number(year: int, month: int, day: int) -> int:
    """Return the number of a day, where 0001-01-01 is day 1. Raises ``ValueError``."""
    # Findings store these messages, and those of ``date`` depend on the version of Python.
    if not 1 <= month <= 12:
        raise ValueError("month must be in 1..12")
    try:
        ordinal = date(year or _STAND_IN_YEAR, month, day).toordinal()
    except ValueError:
        raise ValueError("day is out of range for month") from None
    if year:
        return ordinal
    day_of_year = ordinal - date(_STAND_IN_YEAR, 1, 1).toordinal() + 1
    return day_of_year - _DAYS_IN_YEAR_0


def format_rfc3339(nanoseconds: int) -> str:
    """Format a time as an RFC 3339 timestamp in UTC, without trailing zeros in the fraction.

    Raises ``ValueError`` outside the years 0 to 9999.
    """
    seconds, fraction = divmod(nanoseconds, SECOND)
    fraction_text = f".{fraction:09d}".rstrip("0") if fraction else ""
    return f"{_format_seconds(seconds)}{fraction_text}Z"


def is_writable(nanoseconds: int) -> bool:
    """Can :func:`format_rfc3339` write the timestamp? The UTC year must be between 0 and 9999."""
    return (
        -_DAYS_IN_YEAR_0 * _SECONDS_PER_DAY * SECOND
        <= nanoseconds
        < date.max.toordinal() * _SECONDS_PER_DAY * SECOND
    )


@lru_cache(maxsize=64)  # consecutive timestamps are often within the same second
def _format_seconds(seconds: int) -> str:
    days, second_of_day = divmod(seconds, _SECONDS_PER_DAY)
    if -_DAYS_IN_YEAR_0 <= days < 0:  # the year 0
        day = date(_STAND_IN_YEAR, 1, 1) + timedelta(days=days + _DAYS_IN_YEAR_0)
        text = f"0000-{day.month:02d}-{day.day:02d}"
    else:
        try:
            text = date.fromordinal(days + 1).isoformat()
        except ValueError, OverflowError:
            raise ValueError("year outside 0 to 9999") from None
    hour, rest = divmod(second_of_day, 3600)
    return f"{text}T{hour:02d}:{rest // 60:02d}:{rest % 60:02d}"


def from_datetime(value: datetime) -> int:
    """Convert a ``datetime`` with a time zone to nanoseconds since 0001-01-01T00:00:00Z."""
    elapsed = value.astimezone(UTC) - datetime(1, 1, 1, tzinfo=UTC)
    return (
        elapsed.days * _SECONDS_PER_DAY + elapsed.seconds
    ) * SECOND + elapsed.microseconds * 1000


def from_unix_ns(nanoseconds: int) -> int:
    """Convert a Unix time in nanoseconds to nanoseconds since 0001-01-01T00:00:00Z."""
    return nanoseconds + _EPOCH_SECONDS * SECOND
