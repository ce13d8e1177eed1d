"""Predict which records retention deletes soon after a broker starts on a directory.

``cursus replace`` and ``cursus repair`` need ``--accept-loss`` if a group has not read such
records, because what comes back from an old backup may have expired. The prediction assumes that
no producer writes first.

``plan`` is the result of the startup check, and ``times`` has the modification time of each log in
nanoseconds. A log without one counts as new.
"""

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from cursus.console.terminal import format_range
from cursus.formats.consumer_offsets.keys import DEFAULT_GROUP
from cursus.formats.segment.loss_record import count_lost
from cursus.replay import retention_rules
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.openings import Write
from cursus.replay.plan import Plan
from cursus.replay.record_counts import count_in_oldest_segments, count_readable_records
from cursus.replay.retention_rules import Segment
from cursus.settings.logs import LogSettings, topic_settings
from cursus.settings.table import SETTINGS, Config

_NS_PER_MS: Final = 1_000_000
_MAX_ROWS: Final = 20
HOW_TO_KEEP: Final = (
    "To keep the records, raise log_retention_hours or log_retention_bytes in the broker's "
    "configuration, and pass that file as --config. If a topic has limits of its own, set "
    "log_retention_check_interval_ms to 86400000 there and continue. You then have a day from the "
    "start to raise them with `cursus topic alter`."
)


class Unread(NamedTuple):
    """The offsets of a partition that retention deletes before ``group`` has read them."""

    group: str
    key: PartitionKey
    first: int
    last: int


def first_pass_ms(config: Config) -> int:
    """Return the time from startup to the first retention pass after old segments are rolled."""
    interval = config.log_retention_check_interval_ms
    # The next multiple of the retention interval after the first check for segments to roll.
    return (retention_rules.roll_check_ms(_log_settings(config)) // interval + 1) * interval


def count_expiring(
    plan: Plan, times: Mapping[str, int], config: Config, now_ns: int
) -> Counter[str]:
    """Count by topic the records that this first pass deletes, if the broker starts now."""
    counts: Counter[str] = Counter()
    for (topic, _), records, _ in _list_expiring(plan, times, config, now_ns):
        counts[topic] += records
    return counts


def find_unread(plan: Plan, times: Mapping[str, int], config: Config, now_ns: int) -> list[Unread]:
    """Return what this first pass takes away from groups."""
    unread = []
    for key, _, end in _list_expiring(plan, times, config, now_ns):
        (topic, number), partition = key, plan.partitions[key]
        markers = partition.transactions.marker_offsets().data
        for name, group in plan.consumers.groups.items():
            committed = group.offsets.get(topic, {}).get(number, 0)
            # The broker registers the default group by itself, so only a commit shows a reader.
            is_registered = group.topic == topic and name != DEFAULT_GROUP
            first = max(committed, partition.log.log_start)
            without_data = bisect_left(markers, end) - bisect_left(markers, first)
            without_data += count_lost(partition.log.lost_offsets, first, end)
            if (committed or is_registered) and first < end and without_data < end - first:
                unread.append(Unread(name, key, first, end - 1))
    return sorted(unread)


def describe_unread(unread: Sequence[Unread]) -> Iterator[str]:
    """Yield the lines that list this loss."""
    yield "Soon after the start, retention deletes records that these groups have not read:"
    for group, (topic, number), first, last in unread[:_MAX_ROWS]:
        yield f"  {group}: {format_range('offset', first, last)} of {topic}/{number}"
    if len(unread) > _MAX_ROWS:
        yield f"  … and {len(unread) - _MAX_ROWS:,} more"


def _list_expiring(
    plan: Plan, times: Mapping[str, int], config: Config, now_ns: int
) -> Iterator[tuple[PartitionKey, int, int]]:
    """Yield each partition that loses records, their number, and the offset after the last."""
    pass_ns = now_ns + first_pass_ms(config) * _NS_PER_MS
    defaults = _log_settings(config)
    # ``plan.openings`` are the file changes that the broker makes at startup, in groups.
    changes = (change for opening in plan.openings for change in opening.changes)
    # The files will be new copies, so only their last write shows their age. A repair or a
    # completed commit makes its segment young again.
    written_at_startup = {
        change.path: Segment(change.size, now_ns) for change in changes if isinstance(change, Write)
    }
    for key, partition in plan.partitions.items():
        # A scan describes one segment.
        topic, _ = key
        scans = partition.log.segments
        if not (scans and topic in plan.manifest.by_name):
            continue
        settings = topic_settings(defaults, plan.manifest.by_name[topic])
        segments = [
            written_at_startup.get(file.path) or Segment(file.size, times.get(file.path, now_ns))
            for file in (scan.segment for scan in scans)
        ]
        active = segments[-1]
        # If the active segment is rolled first, it can expire too.
        if retention_rules.is_roll_due(settings, active.size, pass_ns - active.began_ns):
            segments.append(Segment(0, pass_ns))
        expired_segments = retention_rules.count_expired(settings, topic, segments, pass_ns)
        if expired_segments == len(scans):
            records, end = count_readable_records(plan, [key]), partition.first_new_offset
        else:
            records = count_in_oldest_segments(partition, expired_segments)
            end = scans[expired_segments].segment.base
        if records:
            yield key, records, end


def _log_settings(config: Config) -> LogSettings:
    return LogSettings.from_settings({key: getattr(config, key) for key in SETTINGS})
