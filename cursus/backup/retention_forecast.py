"""Predict which records retention deletes soon after a broker starts on a directory.

``cursus replace`` warns with this, because the records of an old backup may all have expired. The
prediction assumes that no producer writes first.
"""

from collections import Counter
from typing import Final

from cursus.backup.trees import Listing
from cursus.replay import retention_rules
from cursus.replay.openings import Write
from cursus.replay.plan import Plan
from cursus.replay.record_counts import count_in_oldest_segments, count_readable_records
from cursus.replay.retention_rules import Segment
from cursus.settings.logs import LogSettings, topic_settings
from cursus.settings.table import SETTINGS, Config

_NS_PER_MS: Final = 1_000_000


def first_pass_ms(config: Config) -> int:
    """Return the time from startup to the first retention pass after old segments are rolled."""
    interval = config.log_retention_check_interval_ms
    # The next multiple of the retention interval after the first check for segments to roll.
    return (retention_rules.roll_check_ms(_log_settings(config)) // interval + 1) * interval


def count_expiring(plan: Plan, files: Listing, config: Config, now_ns: int) -> Counter[str]:
    """Count by topic the records that this first pass deletes, if the broker starts now.

    ``plan`` is the result of the startup check, and ``files`` has the status of each file.
    """
    pass_ns = now_ns + first_pass_ms(config) * _NS_PER_MS
    defaults = _log_settings(config)
    # ``plan.openings`` are the file changes that the broker makes at startup, in groups.
    changes = (change for opening in plan.openings for change in opening.changes)
    # The files will be new copies, so only their last write shows their age. A repair or a
    # completed commit makes its segment young again.
    written_at_startup = {
        change.path: Segment(change.size, now_ns) for change in changes if isinstance(change, Write)
    }
    counts: Counter[str] = Counter()
    for key, partition in plan.partitions.items():
        # A scan describes one segment.
        topic, _ = key
        scans = partition.log.segments
        if not (partition.is_opened_by_broker and scans and topic in plan.manifest.by_name):
            continue
        settings = topic_settings(defaults, plan.manifest.by_name[topic])
        segments = [
            written_at_startup.get(file.path) or Segment(file.size, files[file.path].st_mtime_ns)
            for file in (scan.segment for scan in scans)
        ]
        active = segments[-1]
        # If the active segment is rolled first, it can expire too.
        if retention_rules.is_roll_due(settings, active.size, pass_ns - active.began_ns):
            segments.append(Segment(0, pass_ns))
        expired_segments = retention_rules.count_expired(settings, topic, segments, pass_ns)
        if expired_segments == len(scans):
            counts[topic] += count_readable_records(plan, [key])
        else:
            counts[topic] += count_in_oldest_segments(partition, expired_segments)
    # Unary plus drops the topics whose count is 0.
    return +counts


def _log_settings(config: Config) -> LogSettings:
    return LogSettings.from_settings({key: getattr(config, key) for key in SETTINGS})
