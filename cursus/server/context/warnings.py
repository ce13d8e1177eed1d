"""Log problems that the affected client cannot notice, for the broker's operator.

These are groups that will miss records, rejected writes with ``acks=0``, and ignored request
fields.
"""

import logging
from collections import Counter
from collections.abc import Callable, Iterator, Mapping

from cursus.broker.storage import Storage
from cursus.console.display import safe_text
from cursus.console.terminal import format_quantity
from cursus.server.logs import LogThrottle
from cursus.wire.error_reply import ErrorReply
from cursus.wire.frame import Command

log = logging.getLogger(__name__)


class RequestWarnings:
    """Logs each kind of problem at most once a minute, whatever names the clients send."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._throttle = LogThrottle(clock)
        #: The number of dropped requests since startup, by error code.
        self._dropped: Counter[str] = Counter()

    def report_dropped(self, peer: str, topic: str, reply: ErrorReply) -> None:
        """Warn about a refused PUBLISH with acks 0, whose sender reads no response."""
        self._dropped[reply.code] += 1
        if self._throttle.should_log(reply.code):
            reason = reply.fields.get("reason")
            log.warning(
                "dropped records for topic %s from %s, which uses acks=0 and gets no error: %s "
                "(%d of these requests since startup)",
                safe_text(topic, 250),
                peer,
                safe_text(f"{reply.code}: {reason}" if reason else reply.code, 300),
                self._dropped[reply.code],
            )

    def check_fields(self, peer: str, command: Command, fields: Mapping[str, str]) -> None:
        """Warn if a request has the event ID of later releases, which the broker ignores."""
        if fields.get("event_id") and self._throttle.should_log("event_id"):
            log.warning(
                "ignored event_id in %s for topic %s from %s, because only later releases of "
                "upstream Cursus have this field; the ID is not stored, so it does not prevent "
                "duplicate events",
                command.name,
                safe_text(fields.get("topic", ""), 250),
                peer,
            )


#: Maximum number of warnings about offsets at startup.
_MAX_AT_STARTUP = 10


class GroupWarnings:
    """Logs each problem of a group at most once in ten minutes."""

    def __init__(self, storage: Storage, clock: Callable[[], float]) -> None:
        self._storage = storage
        self._throttle = LogThrottle(clock, seconds=600)

    def check_offset(self, group: str, topic: str, partition: int, offset: int) -> None:
        """Warn if a committed offset is beyond the end of its log."""
        end = self._log_end_offset(topic, partition)
        if (
            end is not None
            and offset > end
            and self._throttle.should_log((group, topic, partition))
        ):
            log.warning(
                "group %s has committed offset %d for topic %s, partition %d, but the log ends at "
                "%d; the group will skip the next %s",
                safe_text(group),
                offset,
                topic,
                partition,
                end,
                format_quantity(offset - end, "record"),
            )

    def check_all_offsets(self) -> None:
        """Warn about the offsets that were restored at startup."""
        commits = list(self._offsets_beyond_log_end())
        for commit in commits[:_MAX_AT_STARTUP]:
            self.check_offset(*commit)
        if len(commits) > _MAX_AT_STARTUP:
            log.warning(
                "%d committed offsets in total are beyond the end of their log", len(commits)
            )

    def _offsets_beyond_log_end(self) -> Iterator[tuple[str, str, int, int]]:
        """Yield the group, topic, partition and offset of each commit beyond the end of its log."""
        for name, group in self._storage.groups.states.items():
            for topic, offsets in group.offsets.items():
                for partition, offset in offsets.items():
                    end = self._log_end_offset(topic, partition)
                    if end is not None and offset > end:
                        yield name, topic, partition, offset

    def _log_end_offset(self, topic: str, partition: int) -> int | None:
        topics = self._storage.topics
        definition = topics.definitions.get(topic)
        if definition is None or partition >= definition.partitions:
            return None
        _log_start, _high_watermark, log_end = topics.offsets((topic, partition))
        return log_end
