"""Cut the commits of a history to the span of a chart, for the pages of groups and topics."""

from dataclasses import dataclass

from inspect_db.pages.time_span import TimeSpan
from inspect_db.sql.commit_history import Commit, History, parse_seconds


@dataclass(frozen=True, slots=True)
class Stretch:
    """The commits of a history that a chart shows.

    If it ``holds``, the offset of ``last`` is known to apply up to the end of the chart.
    Otherwise, it applies until its epoch ``ended``, if that time is known.
    """

    history: History
    first: Commit
    last: Commit
    holds: bool
    ended: float = 0

    @classmethod
    def cut(
        cls, history: History, span: TimeSpan, *, is_current: bool, ended: float = 0
    ) -> Stretch | None:
        """Find the commits whose offsets are known to have applied during ``span``."""
        since, until = span
        earlier, first = history.bisect(lambda it: since is None or it.stored_time >= since)
        last, later = history.bisect(lambda it: until is not None and it.stored_time > until)

        def holds(commit: Commit, following: Commit | None, time: str | None) -> bool:
            if following:
                return following.revision == commit.revision + 1
            return is_current or ended > (parse_seconds(time) or ended)

        first = earlier if earlier and holds(earlier, first, since) else first
        if first is None or last is None or first.revision > last.revision:
            return None
        return cls(history, first, last, holds(last, later, until), 0 if later else ended)
