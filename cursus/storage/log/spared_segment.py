"""Decide whether the upkeep *spares* the newest closed segment of ``__consumer_offsets``.

Compaction erases the history of commits. If it came right after a roll, no nightly backup would
have the last hours of that history. The delay is bounded, because a start replays every commit.

Source: docs/spec/segments.md, section 14.
"""

from typing import Final

from cursus.replay.retention_rules import Segment
from cursus.storage.log_settings import LogSettings

_MAX_DELAY_MS: Final = 2 * 24 * 3600 * 1000


def compute_delay_left_ns(
    settings: LogSettings, closed: Segment, active: Segment, rolled_ns: int, now_ns: int
) -> int:
    """Return for how much longer ``closed`` is spared, or 0. ``active`` began at ``rolled_ns``."""
    if closed.size + active.size >= settings.log_segment_bytes:
        return 0
    roll_ms = settings.log_segment_roll_ms
    delay_ns = int(roll_ms if 0 < roll_ms < _MAX_DELAY_MS else _MAX_DELAY_MS) * 1_000_000
    # A small step of the clock must not erase the history. But with files from a far future, the
    # delay would begin again at every start.
    if max(closed.written_ns, active.began_ns, rolled_ns) - now_ns > delay_ns:
        return 0
    if active.born_ns is None and active.size:
        # So would it here, because a start takes the last write for the time of the roll.
        rolled_ns = closed.written_ns
    return max(min(rolled_ns - now_ns, 0) + delay_ns, 0)
