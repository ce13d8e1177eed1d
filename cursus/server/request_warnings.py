"""Warn about requests whose sender does not learn that the broker has left something undone."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Final

from cursus.console.display import safe_text
from cursus.server.logs import Rarely
from cursus.wire.error_reply import ErrorReply
from cursus.wire.frame import Command

log = logging.getLogger(__name__)

#: Fields of later clients, and what their senders must not rely on.
_IGNORED: Final = {
    "event_id": "the ID is not stored, and a repeated event is not recognised by it",
    "aggregate_replay": "the topic gives no guarantee that its aggregates can be replayed",
}


class RequestWarnings:
    """Logs each kind of problem at most once a minute, whatever names the clients send."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._rarely = Rarely(clock)
        #: The number of dropped requests since startup, by error code.
        self._dropped: Counter[str] = Counter()

    def report_dropped(self, peer: str, topic: str, reply: ErrorReply) -> None:
        """Warn about a refused PUBLISH with acks 0, whose sender reads no answer."""
        self._dropped[reply.code] += 1
        if self._rarely.is_due(reply.code):
            reason = reply.fields.get("reason")
            log.warning(
                "dropped records for topic %s from %s, which uses acks=0 and is not told: %s "
                "(%d of these requests since startup)",
                safe_text(topic, 250),
                peer,
                safe_text(f"{reply.code}: {reason}" if reason else reply.code, 300),
                self._dropped[reply.code],
            )

    def check_fields(self, peer: str, command: Command, fields: Mapping[str, str]) -> None:
        """Warn if a request asks for a feature of later releases."""
        for name in _IGNORED:
            if name not in fields or fields[name].lower() in {"", "false"}:
                continue
            if self._rarely.is_due(name):
                log.warning(
                    "ignored %s in %s for topic %s from %s, because only later releases of the "
                    "original broker have this field; %s",
                    name,
                    command.name,
                    safe_text(fields.get("topic", ""), 250),
                    peer,
                    _IGNORED[name],
                )
