"""Read the parameters ``since`` and ``until``, for the timeline, charts and lists of records."""

from collections.abc import Mapping
from datetime import datetime, timedelta
from typing import Final, NamedTuple

from inspect_db.pages.pagination import ParameterError
from inspect_db.sql.catalogue import QueryError, parse_time_parameter

_DAY: Final = 86_400
_RECENT: Final = {"Last day": timedelta(days=1), "Last hour": timedelta(hours=1)}
#: The possible widths of a bar, and distances between the ticks of an axis.
ROUND_SECONDS: Final = (
    *(unit * count for unit in (1, 60) for count in (1, 2, 5, 10, 15, 30)),
    *(3600 * hours for hours in (1, 2, 3, 6, 12)),
    *(_DAY * days for days in (1, 2, 7, 14, 30, 90, 365, 3650, 36_500, 365_000)),
)


class TimeSpan(NamedTuple):
    """Two stored times, both of which belong to the span. ``None`` leaves that side open."""

    since: str | None = None
    until: str | None = None

    def contains(self, time: str | None) -> bool:
        """Is a stored time in the span? An unknown one is only in that of all times."""
        return (self.since or time) <= time <= (self.until or time) if time else not any(self)


ALL_TIMES: Final = TimeSpan()


def parse_time_span(parameters: Mapping[str, str]) -> TimeSpan:
    """Read the span from the parameters of a page. Raises :class:`ParameterError`."""
    try:
        since, until = (
            parse_time_parameter(key, parameters[key], end=key == "until")
            if key in parameters
            else None
            for key in TimeSpan._fields
        )
    except QueryError as error:
        raise ParameterError(str(error)) from None
    if since and until and since > until:
        raise ParameterError("since must not be later than until")
    return TimeSpan(since, until)


def list_recent_spans(last_time: str | None) -> dict[str, str]:
    """Return the ``since`` of the last day and hour of a chart that ends at a stored time."""
    if not last_time:
        return {}
    end = datetime.fromisoformat(last_time[:19])
    return {title: f"{end - length:%Y-%m-%d %H:%M:%S}" for title, length in _RECENT.items()}
