"""Decide whether retention has removed the segments that a backup has before a log's start.

If a log begins at offset 500 and its backup at 0, either retention has removed the first segments
or they are lost. A recovery should bring back lost records, but never expired ones. So this module
applies the retention limits to the backup's segments, and divides the offsets into three ranges::

    0 ......... expired_below ......... unexpired_from ......... 500
       expired            may have expired           cannot have expired

Retention removes a closed segment if its file is too old or the log is too large, and it never
removes the active one. A backup that has not kept the times of its files looks younger than it is.

Source: docs/spec/segments.md, section 12.
"""

import time
from collections.abc import Iterable, Mapping
from operator import attrgetter
from typing import Any, Final, NamedTuple

from cursus import layout
from cursus.evidence.checksums import may_fail_checksum
from cursus.formats.metadata.manifest import TopicDefinition
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.losses import never_loses_log_start
from cursus.settings.logs import ASSUMED_RETENTION_HOURS
from cursus.settings.table import DEFAULTS
from inspect_db.salvage.backups.copies import Backup

_HOUR_NS: Final = 3600 * 1_000_000_000


class Expiry(NamedTuple):
    """Which offsets have expired. The files cannot decide those between the two bounds.

    The flags tell the caller when it may report a missing log start as a loss. They are true only
    if the retention limits are known from the topic or from a configuration file.
    """

    expired_below: int
    unexpired_from: int
    retention_is_off: bool = False
    has_only_age_limit: bool = False


class _RetentionLimits(NamedTuple):
    """The strictest limits since the backup was made. 0 means none.

    They are not ``known`` without the broker's settings, because it may have had any limits.
    """

    hours: int
    size: int
    known: bool


def find_expiry(
    backup: Backup,
    key: PartitionKey,
    definition: TopicDefinition | None,
    settings: Mapping[str, Any] | None,
    *,
    start: int | None,
    size: int,
) -> Expiry:
    """Return which offsets of the backup's partition have expired in the log directory.

    ``start`` and ``size`` are the first base offset and the bytes of what is left of the log.
    ``settings`` are those of the broker's configuration file, or ``None`` if they are unknown.
    """
    # Retention never removes the first segments of such a topic.
    if never_loses_log_start(definition, internal=key[0] == layout.INTERNAL_TOPIC):
        return Expiry(0, 0)
    backup_log = backup.plan.partitions[key].log
    stop = layout.MAX_OFFSET if start is None else start
    expired_below = min(backup_log.log_start, stop)
    earlier = backup.plan.manifest.by_name.get(key[0])
    if may_fail_checksum(backup.plan.findings, layout.MANIFEST):
        # A topic at its first revision has never had other settings.
        earlier = definition if definition and definition.revision == 1 else None
    limits = _find_limits(earlier, definition, settings)
    if limits is None:
        return Expiry(expired_below, stop)
    # Retention never removes the active segment, so only a later one shows that it may have run.
    retention_may_have_run = start is not None
    # With a size limit or unknown limits, even a young segment may have expired.
    unexpired_from = stop if limits.size or (retention_may_have_run and not limits.known) else 0
    earlier_segments = [item.segment for item in backup_log.segments if item.segment.base < stop]
    remaining_bytes = size + sum(segment.size for segment in earlier_segments)
    for segment in earlier_segments:
        # ``following`` is the base offset of the next segment.
        end = min(segment.following or stop, stop)
        is_too_old = _is_older(backup, segment.path, limits.hours)
        if is_too_old:
            unexpired_from = max(unexpired_from, end)
        # Even if the broker has appended to the backup's active segment, these records are too old.
        if retention_may_have_run and (is_too_old or 0 < limits.size < remaining_bytes):
            expired_below = end
        remaining_bytes -= segment.size
    has_age_limit = bool(limits.hours)
    has_no_size_limit = limits.known and not limits.size
    return Expiry(
        expired_below=expired_below,
        unexpired_from=max(unexpired_from, expired_below),
        retention_is_off=has_no_size_limit and not has_age_limit,
        has_only_age_limit=has_no_size_limit and has_age_limit,
    )


def may_have_changed_limits(earlier: TopicDefinition | None, now: TopicDefinition | None) -> bool:
    """May the topic have had other retention limits since its ``earlier`` definition?"""
    if earlier is None or now is None:
        return False
    get_limits = attrgetter("retention_hours", "retention_bytes", "cleanup_policy")
    is_unknown = _find_limits(earlier, now, None) is None
    return is_unknown or get_limits(earlier.policy) != get_limits(now.policy)


def _find_limits(
    earlier: TopicDefinition | None, now: TopicDefinition | None, settings: Mapping[str, Any] | None
) -> _RetentionLimits | None:
    """Return the strictest retention limits of a topic's ``earlier`` and present definitions.

    Each change raises a definition's revision by 1. After two or more changes, the policy in
    between is unknown, so the result is ``None``, as it is without one of the definitions.
    """
    if earlier is None or now is None or abs(now.revision - earlier.revision) > 1:
        return None
    policies = [it.policy for it in (earlier, now) if "delete" in it.policy.cleanup_policy]
    broker_settings = settings or {}
    hours = broker_settings.get("log_retention_hours", ASSUMED_RETENTION_HOURS)
    size = broker_settings.get("log_retention_bytes", DEFAULTS.log_retention_bytes)
    is_set_by_topic = all(item.retention_hours and item.retention_bytes for item in policies)
    return _RetentionLimits(
        _pick_strictest(item.retention_hours or hours for item in policies),
        _pick_strictest(item.retention_bytes or size for item in policies),
        known=is_set_by_topic or settings is not None,
    )


def _pick_strictest(limits: Iterable[int]) -> int:
    return min((limit for limit in limits if limit > 0), default=0)


def _is_older(backup: Backup, path: str, hours: int) -> bool:
    entry = backup.evidence.get(path)
    return bool(hours and entry and time.time_ns() - entry.mtime_ns > hours * _HOUR_NS)
