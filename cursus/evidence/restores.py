"""Read the history of a directory, its restores, and the lost offsets that those remember."""

import os
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterator, Sequence
from datetime import datetime

from msgspec import structs

from cursus import layout
from cursus.evidence.fs.files import open_file
from cursus.formats.history import MAX_BYTES
from cursus.formats.recovery.restore_history import LostRange, Restore, decode, decode_lost
from cursus.replay.interfaces import Evidence
from cursus.replay.plan import Plan


def read_restore_history(log_dir: str) -> bytes:
    """Return the content of the file. It only informs, so an unreadable one counts as empty."""
    try:
        with open_file(os.path.join(log_dir, layout.RESTORE_HISTORY)) as file:
            return file.pread(min(file.size, MAX_BYTES), 0)
    except OSError:
        return b""


def read_listed_history(evidence: Evidence) -> bytes:
    """Like :func:`read_restore_history`, for a directory that is open."""
    try:
        entry = evidence.get(layout.RESTORE_HISTORY)
        return evidence.read(entry.path, MAX_BYTES) if entry else b""
    except OSError:
        return b""


def read_restores(source: str | Evidence) -> set[Restore]:
    """Return the restores, rebuilds and recoveries. No other line may decide anything."""
    data = read_restore_history(source) if isinstance(source, str) else read_listed_history(source)
    return {restore for _, restore in decode(data)}


def list_lost_ranges(
    plan: Plan, history: bytes, now: datetime | None = None
) -> Iterator[LostRange]:
    """Yield the offsets that rebuilds have given up, in the order of the logs and their offsets.

    Within a log, its loss records decide, and ``history`` only adds the time. A range that it does
    not know gets the time ``now``.
    """
    recorded = defaultdict(list)
    for item in sorted(decode_lost(history), key=lambda it: it.first):
        recorded[item.topic, item.epoch, item.partition].append(item)
    for (topic, number), partition in plan.partitions.items():
        key = topic, plan.find_lifecycle_epoch(topic), number
        known = recorded.get(key, [])
        ranges: list[LostRange] = []
        for it in partition.log.removals:
            if it.cause == "accepted_loss":
                ranges += _add_times(LostRange(*key, it.first, it.end - 1, "missing", now), known)
            # A recreated topic has the name and epoch of the old one, but its own start record.
            elif it.has_lost_offsets or it.cause == "unknown":
                ranges += _clip(known, it.first, it.end - 1)
        for loss in partition.log.lost_offsets:
            ranges += _add_times(LostRange(*key, *loss, now), known)
        yield from _join(ranges)


def _add_times(lost: LostRange, known: Sequence[LostRange]) -> Iterator[LostRange]:
    """Split a range where several rebuilds have given up its parts."""
    first = lost.first
    for item in _clip(known, lost.first, lost.last):
        if item.reason == lost.reason:
            yield structs.replace(lost, first=first, last=item.first - 1)
            yield item
            first = item.last + 1
    yield structs.replace(lost, first=first)


def _clip(known: Sequence[LostRange], first: int, last: int) -> Iterator[LostRange]:
    for item in known[bisect_left(known, first, key=lambda it: it.last) :]:
        if item.first > last:
            return
        yield structs.replace(item, first=max(item.first, first), last=min(item.last, last))


def _join(ranges: Sequence[LostRange]) -> list[LostRange]:
    """Drop empty ranges and the overlaps of an edited file, and join neighbours that are alike."""
    joined: list[LostRange] = []
    for item in ranges:
        end = joined[-1].last + 1 if joined else -1
        if item.first > item.last or item.first < end:
            continue
        if item.first == end and (item.reason, item.lost_at) == (
            joined[-1].reason,
            joined[-1].lost_at,
        ):
            item = structs.replace(item, first=joined.pop().first)
        joined.append(item)
    return joined
