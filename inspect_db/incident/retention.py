"""Warn about retention: records that a broker will soon delete, and unread records that are gone.

``verdict`` prints these warnings as optional steps (``Offer``). They depend on this machine, for
example on the creation time of a file, so they change no verdict and are never stored.

``plan`` is the result of the startup check. ``plan.after`` is the state after the startup, or
``None`` if a broker would refuse to start.
"""

import os
from collections.abc import Iterator, Mapping
from typing import Any, Final

from cursus.console.terminal import format_quantity
from cursus.formats import timestamps
from cursus.host.birth import read_birth_ns
from cursus.replay.finding_limits import format_names
from cursus.replay.interfaces import Evidence
from cursus.replay.plan import Plan
from cursus.replay.retention_rules import HISTORY_ADVICE, ActiveLog, Segment, describe_overdue
from cursus.settings.logs import LogSettings, topic_settings
from inspect_db.check.assessment import Offer

KIND: Final = "overdue_segment"
ADVICE: Final = (
    "A broker closes these segments, and by default first checks after five minutes. To keep their "
    "records, start it with `log_segment_roll_ms: 0` in its configuration file, and change the "
    "topics with `cursus topic alter`. The times above assume the defaults, unless --config names "
    "that file. Segments younger than twice the roll time (14 days) are not listed, but expire too."
    f" {HISTORY_ADVICE}"
)
_KEYS: Final = ("log_segment_roll_ms", "log_retention_hours", "log_retention_bytes")


def warn_of_overdue_segments(
    evidence: Evidence, plan: Plan, settings: Mapping[str, Any]
) -> Iterator[Offer]:
    """Yield a warning for each topic whose active segment is long overdue for rolling.

    Retention spares the active segment. Once a broker rolls it, its old records can expire at once.
    ``settings`` are from the broker's configuration file.
    """
    if plan.after is None:
        return  # no broker starts here, and a recovery writes new segments
    # ``as_of`` is the time of the check. Convert it to Unix time, which file times use.
    now_ns = plan.as_of - timestamps.from_unix_ns(0)
    logs = _read_active_logs(evidence, plan, settings)
    # The revisions count each group's commits, whose history a compaction would remove.
    revisions = (group.revisions for group in plan.after.groups.values())
    for topic, text in describe_overdue(logs, revisions, now_ns):
        yield Offer(KIND, text, command=None, topic=topic)


def _read_active_logs(
    evidence: Evidence, plan: Plan, settings: Mapping[str, Any]
) -> Iterator[ActiveLog]:
    """Yield the active segment and the retention settings of each partition that a broker opens."""
    defaults = LogSettings.from_settings({key: settings[key] for key in _KEYS if key in settings})
    for (topic, _), partition in plan.partitions.items():
        active = partition.log.active
        definition = plan.manifest.by_name.get(topic)
        if not (partition.is_opened_by_broker and definition and active and active.record_count):
            continue
        if entry := evidence.get(active.segment.path):
            born_ns = read_birth_ns(os.path.join(evidence.log_dir, entry.path))
            segment = Segment(entry.size, entry.mtime_ns, born_ns)
            yield ActiveLog(topic, topic_settings(defaults, definition), segment)


def warn_of_overtaken_groups(plan: Plan, *, has_config: bool, has_backups: bool) -> Iterator[Offer]:
    """Advise checking with a backup, if groups have committed offsets below the start of a log.

    These groups will miss records. Retention leaves the same files as a person who deletes old
    segments, and only a backup tells them apart. So this is one optional step, for all groups.
    """
    if not plan.after:
        return
    groups: set[str] = set()
    most_missed_by_log: dict[str, int] = {}
    for item in plan.findings:
        if item.code == "committed_offset_out_of_range":
            count = int(str(item.detail["log_start"])) - int(str(item.detail["offset"]))
            if count > 0:
                groups.add(str(item.detail["group"]))
                log = f"{item.detail['topic']}/{item.detail['partition']}"
                most_missed_by_log[log] = max(count, most_missed_by_log.get(log, 0))
    if groups:
        records = format_quantity(sum(most_missed_by_log.values()), "unread record")
        config = "" if has_config else "--config, and with "
        backup = "another backup" if has_backups else "--fill-from for a backup"
        compared = " The backups that you passed do not bring them back." if has_backups else ""
        yield Offer(
            "overtaken_groups",
            "Check whether somebody has deleted segments. "
            f"{'Groups' if len(groups) > 1 else 'Group'} "
            f"{format_names(sorted(groups))} will miss up to "
            f"{records} of {format_names(sorted(most_missed_by_log))}. Retention "
            f"may have removed them.{compared} If segments were deleted, rerun this command before "
            f"consumers start, with {config}{backup} that contains them.",
            command=None,
        )
