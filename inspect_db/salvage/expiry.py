"""Has retention removed the segments that a copy has before the start of a log?

Retention removes a closed segment if its file is too old or the log is too large, and it never
removes the active one. A copy that has not kept the times of its files looks younger than it is.

Source: docs/spec/segments.md, section 12.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from cursus import layout
from cursus.formats.topic_manifest import TopicDefinition
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.losses import keeps_head
from cursus.settings.table import DEFAULTS
from inspect_db.salvage.copies import Copy

_HOUR_NS: Final = 3600 * 1_000_000_000


class Expiry(NamedTuple):
    """The offsets below ``expired`` have expired, and those from ``kept`` on have not.

    The files cannot decide those in between.
    """

    expired: int
    kept: int


def expiry(
    copy: Copy,
    key: PartitionKey,
    definition: TopicDefinition | None,
    settings: Mapping[str, Any] | None,
    *,
    start: int | None,
    size: int,
) -> Expiry:
    """``start`` and ``size`` are the first base offset and the bytes of what is left of the log.

    ``settings`` are those of the broker's configuration file, or ``None`` if they are unknown.
    """
    if keeps_head(definition, internal=key[0] == layout.INTERNAL_TOPIC):
        return Expiry(0, 0)
    theirs = copy.plan.partitions[key].log
    stop = layout.MAX_OFFSET if start is None else start
    expired = min(theirs.log_start, stop)
    earlier = copy.plan.manifest.by_name.get(key[0])
    # After two changes, nobody knows the policy in between.
    if definition is None or earlier is None or abs(definition.revision - earlier.revision) > 1:
        return Expiry(expired, stop)
    policies = [it.policy for it in (earlier, definition) if "delete" in it.policy.cleanup_policy]
    given = settings or {}
    hours, most = (
        min(
            (limit for limit in (getattr(it, name) or default for it in policies) if limit > 0),
            default=0,
        )
        for name in ("retention_hours", "retention_bytes")
        for default in [given.get(f"log_{name}", getattr(DEFAULTS, f"log_{name}"))]
    )
    # A later segment shows that retention may have run, with limits that only the broker knows.
    stated = all(item.retention_hours and item.retention_bytes for item in policies)
    kept = stop if most or (start is not None and settings is None and not stated) else 0
    before = [item for item in theirs.segments if item.segment.base < stop]
    total = size + sum(item.segment.size for item in before)
    for scan in before:
        segment, entry = scan.segment, copy.evidence.get(scan.segment.path)
        end = min(segment.following or stop, stop)
        old = bool(hours and entry and time.time_ns() - entry.mtime_ns > hours * _HOUR_NS)
        if old:
            kept = max(kept, end)
        # The broker may have appended to the copy's active segment, so its age proves nothing.
        if start is not None and ((old and not segment.active) or 0 < most < total):
            expired = end
        total -= segment.size
    return Expiry(expired, max(kept, expired))
