"""The names of the backups of a series, which say when each was made and whether it is good.

The names are a stored format: existing series have them, and installed systemd units read them.
"""

import re
from datetime import UTC, datetime
from enum import StrEnum
from typing import Final, NamedTuple

STATE_NAME: Final = "series.json"
OLD_SERIES_PREFIX: Final = "series-"
BEING_DELETED: Final = "being-deleted"
_NAME: Final = re.compile(r"(\d{4}-\d\d-\d\dT\d{6}Z)(?:\.(suspect|unchecked|damaged))?", re.ASCII)


class Grade(StrEnum):
    """What the checks have found. The name of a backup ends with it, unless it is ``good``."""

    GOOD = "good"
    #: A check has found damage, in this run or in an earlier one of the series.
    SUSPECT = "suspect"
    #: The checks were interrupted, or had no result.
    UNCHECKED = "unchecked"
    #: It was good, but no longer matches its checksum list.
    DAMAGED = "damaged"


class Member(NamedTuple):
    """A backup of a series. ``time`` is in Unix seconds, so members sort from the oldest.

    A *foreign* member has only the name of one: it is a link, or a broker has run on it. It is
    never deleted, and nothing is compared with it.
    """

    time: int
    grade: Grade
    is_foreign: bool = False

    @property
    def name(self) -> str:
        """The name of its directory, such as ``2030-01-31T030000Z.suspect``."""
        return format_time(self.time) + ("" if self.grade is Grade.GOOD else f".{self.grade}")


def format_time(seconds: int) -> str:
    """Format a Unix time for a name. It has no colons, which some shares reject."""
    moment = datetime.fromtimestamp(seconds, UTC)
    return f"{moment.date().isoformat()}T{moment:%H%M%S}Z"


def parse_name(name: str) -> Member | None:
    """Return the member with this name, or ``None`` if no backup can have the name."""
    if not (match := _NAME.fullmatch(name)):
        return None
    try:
        seconds = int(datetime.fromisoformat(match[1]).timestamp())
        member = Member(seconds, Grade(match[2] or Grade.GOOD))
        return member if member.name == name else None
    except ValueError:
        return None


def parse_old_series_name(name: str) -> Member | None:
    """For the folder of an earlier series, return the backup that began the next one."""
    is_old_series = name.startswith(OLD_SERIES_PREFIX)
    return parse_name(name.removeprefix(OLD_SERIES_PREFIX)) if is_old_series else None
