"""Warn about retention: records that a broker will soon delete, and unread records that are gone.

``verdict`` prints these warnings as optional steps (``Offer``). They depend on this machine, for
example on the creation time of a file, so they change no verdict and are never stored.

``plan`` is the result of the startup check. ``plan.after`` is the state after the startup, or
``None`` if a broker would refuse to start.
"""

import os
import time
from collections.abc import Iterator, Mapping
from datetime import UTC
from typing import Any, Final

from cursus.console.name_lists import join_first
from cursus.console.terminal import format_range
from cursus.formats import timestamps
from cursus.formats.consumer_offsets.keys import is_default_group
from cursus.formats.metadata.log_start import Removal
from cursus.host.birth import read_birth_ns
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.finding_limits import format_names
from cursus.replay.interfaces import Evidence
from cursus.replay.plan import Plan
from cursus.replay.retention_rules import (
    HISTORY_ADVICE,
    ActiveLog,
    Segment,
    count_expired,
    describe_overdue,
)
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
    defaults = _read_defaults(settings)
    for (topic, _), partition in plan.partitions.items():
        active = partition.log.active
        definition = plan.manifest.by_name.get(topic)
        if not (partition.is_opened_by_broker and definition and active and active.record_count):
            continue
        if entry := evidence.get(active.segment.path):
            born_ns = read_birth_ns(os.path.join(evidence.log_dir, entry.path))
            segment = Segment(entry.size, entry.mtime_ns, born_ns)
            yield ActiveLog(topic, topic_settings(defaults, definition), segment)


def _read_defaults(settings: Mapping[str, Any]) -> LogSettings:
    return LogSettings.from_settings({key: settings[key] for key in _KEYS if key in settings})


def find_expiring_topics(evidence: Evidence, plan: Plan, settings: Mapping[str, Any]) -> list[str]:
    """Return the topics that would lose records to retention, if a broker ran on this directory."""
    defaults, now_ns = _read_defaults(settings), time.time_ns()
    definitions = plan.manifest.by_name
    topics = set()
    for (topic, _), partition in plan.partitions.items():
        if partition.log.record_count and (definition := definitions.get(topic)):
            entries = filter(None, (evidence.get(it.segment.path) for it in partition.log.segments))
            segments = [Segment(it.size, it.mtime_ns) for it in entries]
            segments.append(Segment(0, now_ns))  # the broker may close the last one at once
            if count_expired(topic_settings(defaults, definition), topic, segments, now_ns):
                topics.add(topic)
    return sorted(topics)


def warn_of_overtaken_groups(plan: Plan) -> Iterator[Offer]:
    """Name the groups whose committed offsets are below the start of a log, and say why."""
    if not plan.after:
        return
    groups: set[str] = set()
    first_unread: dict[PartitionKey, int] = {}
    for detail in (it.detail for it in plan.findings if it.code == "committed_offset_out_of_range"):
        key = str(detail["topic"]), int(str(detail["partition"]))
        group, offset = str(detail["group"]), int(str(detail["offset"]))
        if offset < int(str(detail["log_start"])) and not _is_unused_default(plan, group):
            groups.add(group)
            first_unread[key] = min(offset, first_unread.get(key, offset))
    causes = [
        f"{format_range('offset', max(offset, item.first), item.end - 1)} of "
        f"{format_names([f'{topic}/{partition}'])}, {_describe_cause(item)}"
        for (topic, partition), offset in sorted(first_unread.items())
        for item in plan.partitions[topic, partition].log.removals
        if item.end > offset
    ]
    if causes:
        yield Offer(
            "overtaken_groups",
            "Check whether applications need records that are gone. "
            f"{'Groups' if len(groups) > 1 else 'Group'} {format_names(sorted(groups))} "
            f"will miss {join_first(causes, '; ')}. If a backup has them, "
            "`inspect-db salvage BACKUP --topic=TOPIC -o DIR` saves them.",
            command=None,
        )


def _is_unused_default(plan: Plan, group: str) -> bool:
    """The broker registers the default group itself, so nobody may be waiting for its records."""
    state = plan.consumers.groups.get(group) if is_default_group(group) else None
    return state is not None and not any(any(it.values()) for it in state.offsets.values())


def _describe_cause(item: Removal) -> str:
    if item.cause == "unknown":
        return "gone for a cause that no broker has recorded"
    if item.cause != "retention":
        return "which were lost"
    limit = f" under {item.limit}" if item.limit else ""
    when = f" by {item.removed_at.astimezone(UTC):%Y-%m-%d %H:%M} UTC" if item.removed_at else ""
    return f"which retention had deleted{limit}{when}"
