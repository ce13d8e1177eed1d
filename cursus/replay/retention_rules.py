"""Decide when the active segment is rolled (closed), and when retention removes a segment.

A segment has two ages. It is closed by the time since it began, and removed by the time since its
last write. So closing it never lets retention remove a record that is younger than the limit.

These rules open no files. The broker, the forecast of ``cursus replace`` and the verdict all use
them. Times are in nanoseconds since 1970. A limit of 0 or less means no limit.

The second half of the module writes a warning. Retention and compaction never touch the active
segment, and a stored directory can have one that is active long after its roll time. The broker
closes such an *overdue* segment, so records that have survived for months may be removed soon
after it starts. :func:`describe_overdue` tells the operator which topics are affected.

Source: docs/spec/segments.md, sections 7 and 12; docs/spec/README.md, decision 95.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from math import inf
from typing import Final, NamedTuple

from cursus import layout
from cursus.console.terminal import format_duration
from cursus.formats import timestamps
from cursus.settings.logs import COMPACT, DELETE, LogSettings

_MS: Final = 1_000_000
_HOUR_NS: Final = 3600 * 1_000_000_000
_ROLL_CHECK_MS: Final = 60_000
#: For every text about overdue topics. No setting of a topic keeps this history.
HISTORY_ADVICE: Final = (
    f"The first compaction of {layout.INTERNAL_TOPIC} removes the history of commits, and leaves "
    "the latest offsets of each group. To keep the history, build a database first: "
    "`inspect-db build LOG_DIR -o history.db`"
)


class Segment(NamedTuple):
    """A log file of ``size`` bytes, with its modification time and its creation time.

    ``born_ns`` is ``None`` if the file system does not record creation times.
    """

    size: int
    written_ns: int
    born_ns: int | None = None

    @property
    def began_ns(self) -> int:
        """The earliest time at which the segment is known to have existed.

        This is normally the creation time. But a copy of a file gets a new creation time, so its
        preserved modification time can be the earlier one.
        """
        return self.written_ns if self.born_ns is None else min(self.born_ns, self.written_ns)


def roll_check_ms(settings: LogSettings) -> int:
    """Return the interval at which a broker calls :func:`is_roll_due`. 0 means never."""
    return max(min(settings.log_segment_roll_ms, _ROLL_CHECK_MS), 0)


def is_roll_due(settings: LogSettings, size: int, age_ns: int) -> bool:
    """Must a new segment begin, if the active one has ``size`` bytes and began ``age_ns`` ago?"""
    return size > 0 and 0 < settings.log_segment_roll_ms * _MS <= age_ns


def has_retention(settings: LogSettings, topic: str) -> bool:
    """Does the policy of the topic let retention remove segments?"""
    return DELETE in settings.policies and topic != layout.INTERNAL_TOPIC


def count_expired(
    settings: LogSettings, topic: str, segments: Sequence[Segment], now_ns: int
) -> int:
    """Count the oldest segments that retention removes. The last one is active, and stays."""
    return len(find_exceeded_limits(settings, topic, segments, now_ns))


def find_exceeded_limits(
    settings: LogSettings, topic: str, segments: Sequence[Segment], now_ns: int
) -> list[str]:
    """Return the limit that removes each expired segment, oldest first: ``retention_hours=24``."""
    if not has_retention(settings, topic):
        return []
    hours, max_bytes = settings.log_retention_hours, settings.log_retention_bytes
    total_bytes = sum(item.size for item in segments)
    exceeded = []
    for item in segments[:-1]:
        if 0 < hours * _HOUR_NS < now_ns - item.written_ns:
            exceeded.append(f"retention_hours={hours:.10g}")
        elif 0 < max_bytes < total_bytes:
            exceeded.append(f"retention_bytes={max_bytes}")
        else:
            break
        total_bytes -= item.size
    return exceeded


# -- overdue segments -------------------------------------------------------------------------


class ActiveLog(NamedTuple):
    """The active segment of one partition of ``topic``."""

    topic: str
    settings: LogSettings
    segment: Segment


def describe_overdue(
    logs: Iterable[ActiveLog], revisions: Iterable[Mapping[str, int]], now_ns: int
) -> Iterator[tuple[str, str]]:
    """Return (topic, warning) for each topic that loses records when an overdue segment is closed.

    The warning says what a broker that starts at ``now_ns`` does, and when. The caller must escape
    it for a terminal. The most urgent topics come first, because a reader may see only a few.

    ``revisions`` has one mapping for each consumer group, from a topic to the number of the group's
    latest commit. If no group has committed twice, compacting ``__consumer_offsets`` removes no
    history, and that topic gets no warning.
    """
    has_history = any(revision > 1 for group in revisions for revision in group.values())
    topics: dict[str, list[ActiveLog]] = {}
    for log in logs:
        if _is_long_overdue(log, now_ns) and (has_history or log.topic != layout.INTERNAL_TOPIC):
            topics.setdefault(log.topic, []).append(log)
    # Each note is (time of the first removal, topic, text).
    notes = []
    for topic, overdue in topics.items():
        segments = [log.segment for log in overdue]
        if removals := list(_predict_removals(topic, overdue[0].settings, segments, now_ns)):
            age_ns = now_ns - min(item.began_ns for item in segments)
            age = format_duration(age_ns // (1000 * _MS))
            consequences = " ".join(text for _, text in removals)
            text = f'Topic "{topic}" has a segment that began {age} ago. {consequences}'
            notes.append((min(due_ns for due_ns, _ in removals), topic, text))
    return ((topic, text) for _, topic, text in sorted(notes))


def _is_long_overdue(log: ActiveLog, now_ns: int) -> bool:
    """Has the segment missed a whole roll time? That cannot happen while a broker runs."""
    if log.settings.event_sourcing:
        return False
    if log.segment.written_ns <= 0:  # a copy without times, such as a regression case
        return False
    grace_ns = (log.settings.log_segment_roll_ms + roll_check_ms(log.settings)) * _MS
    return is_roll_due(log.settings, log.segment.size, now_ns - log.segment.began_ns - grace_ns)


def _predict_removals(
    topic: str, settings: LogSettings, segments: Sequence[Segment], now_ns: int
) -> Iterator[tuple[float, str]]:
    """Yield the time and a description of each way in which these segments will lose records.

    A segment that is still within the retention time was not kept by mistake, so its expiry is not
    announced.
    """
    if topic == layout.INTERNAL_TOPIC:
        yield now_ns, "From its first check, compaction may remove the earlier commits of groups."
        return
    hours, max_bytes = settings.log_retention_hours, settings.log_retention_bytes
    if DELETE in settings.policies:
        # Older segments go first, so the limit of size removes this one only if it is too large.
        too_large = 0 < max_bytes < max(item.size for item in segments)
        due_ns = min(item.written_ns for item in segments) + int(hours * _HOUR_NS)
        began_before_retention_time = (
            0 < hours * _HOUR_NS < now_ns - min(item.began_ns for item in segments)
        )
        if too_large or (hours > 0 and due_ns <= now_ns):
            yield now_ns, "Retention deletes its records at the first check after the start."
        elif began_before_retention_time and timestamps.is_writable(
            due := timestamps.from_unix_ns(due_ns)
        ):
            minute = timestamps.format_rfc3339(due)[:16].replace("T", " ")
            yield due_ns, f"Retention deletes its records from {minute} UTC."
        elif max_bytes > 0:
            yield (
                inf,
                f"Retention deletes its records when the partition exceeds {max_bytes:,} bytes.",
            )
    if COMPACT in settings.policies:
        yield now_ns, "From its first check, compaction may remove the older values of its keys."
