"""What retention deletes when a broker starts on a directory, unless somebody writes first."""

from __future__ import annotations

from collections import Counter
from typing import Final

from cursus.backup.trees import Listing
from cursus.replay import retention_rules
from cursus.replay.openings import Write
from cursus.replay.plan import Plan
from cursus.replay.record_counts import in_oldest_segments, readable_records
from cursus.replay.retention_rules import Segment
from cursus.settings.table import SETTINGS, Config
from cursus.storage.log_settings import LogSettings, topic_settings

_MS: Final = 1_000_000


def first_pass_ms(config: Config) -> int:
    """The time from the start to the first pass of retention after old segments were closed."""
    interval = config.log_retention_check_interval_ms
    return (retention_rules.roll_check_ms(_log_settings(config)) // interval + 1) * interval


def expiring(plan: Plan, files: Listing, config: Config, now_ns: int) -> Counter[str]:
    """The records of each topic that are gone after that pass, if the broker starts now."""
    then_ns, defaults = now_ns + first_pass_ms(config) * _MS, _log_settings(config)
    changes = (change for opening in plan.openings for change in opening.changes)
    # The files will be new copies, so only their last write shows their age. A repair or a
    # completed commit makes its segment young again.
    written = {it.path: Segment(it.size, now_ns) for it in changes if isinstance(it, Write)}
    counts: Counter[str] = Counter()
    for key, partition in plan.partitions.items():
        topic, scans = key[0], partition.log.segments
        if not (partition.live and scans and topic in plan.manifest.by_name):
            continue
        settings = topic_settings(defaults, plan.manifest.by_name[topic])
        segments = [
            written.get(ref.path) or Segment(ref.size, files[ref.path].st_mtime_ns)
            for ref in (scan.segment for scan in scans)
        ]
        active = segments[-1]
        if retention_rules.has_to_close(settings, active.size, then_ns - active.began_ns):
            segments.append(Segment(0, then_ns))
        gone = retention_rules.count_expired(settings, topic, segments, then_ns)
        if gone == len(scans):
            counts[topic] += readable_records(plan, [key])
        else:
            counts[topic] += in_oldest_segments(partition, gone)
    return +counts


def _log_settings(config: Config) -> LogSettings:
    return LogSettings.from_settings({key: getattr(config, key) for key in SETTINGS})
