"""Fill the lost offsets of a log from copies of its directory.

A name and an offset do not identify a record: a topic can be truncated, deleted and created again,
or restored and continued differently. So a copy fills a range only if its topic has the same
lifecycle epoch, and if the nearest records that both logs have are equal. If they share no record,
another partition of the topic must show it. A segment that differs from the checksum list of its
backup fills nothing.

Only offsets that the directory itself shows as lost are filled. So nothing comes back that
retention, compaction, a truncation or a deletion has removed.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Final

import numpy as np
from msgspec import structs

from cursus import layout
from cursus.evidence.checksums import has_changed
from cursus.formats.record import Record
from cursus.formats.salvage_report import Filled, Gap
from cursus.formats.terminal import spanned
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.interfaces import Evidence
from cursus.replay.losses import keeps_head
from cursus.replay.plan import Plan
from inspect_db import sources
from inspect_db.judging import examined
from inspect_db.salvage import stretches
from inspect_db.salvage.frames import apart
from inspect_db.salvage.log import Log
from inspect_db.salvage.stretches import Stretches

#: The number of records that are compared on each side of a range.
_NEIGHBOURS: Final = 4
_END: Final = layout.MAX_OFFSET


@dataclass(frozen=True, slots=True)
class Copy:
    """A backup of the log directory, or of one of its topics."""

    source: sources.Source
    evidence: Evidence
    plan: Plan

    def log(self, key: PartitionKey) -> Log:
        """The first pass over one of its partitions."""
        return Log(self.evidence, self.plan, key, self.plan.manifest.by_name.get(key[0]))


@contextmanager
def opened_copies(paths: Sequence[str]) -> Iterator[tuple[Copy, ...]]:
    """Open directories and archives. Raises :class:`Failure`."""
    with ExitStack() as stack:
        found = [stack.enter_context(sources.opened(path)) for path in dict.fromkeys(paths)]
        yield tuple(Copy(it, *stack.enter_context(examined(it.files()))) for it in found)


def fill(log: Log, copies: Sequence[Copy]) -> None:
    """Add to ``log`` what the copies have of its lost offsets. An earlier copy is preferred."""
    storage = log.plan.topics.topics.get(log.key[0])
    if storage is not None and storage.state != "live":
        return  # somebody has deleted or truncated the topic
    refusals: list[tuple[int, int, str]] = []
    for copy in copies:
        theirs = copy.plan.partitions.get(log.key)
        if theirs and (theirs.log.log_end > log.end or _lost(log)):
            refusals += _Filling(log, copy).run()
    if log.filled:
        log.filled.sort(key=lambda item: item.first)
        log.forget_repaired_damage()
    left = _lost(log) if refusals else []
    log.unfilled += [
        text for start, stop, text in refusals if any(a < stop and start < b for a, b in left)
    ]


def _lost(log: Log) -> list[tuple[int, int]]:
    """The start and stop of each range without records. Damage at the end has an empty range."""
    spans = [(gap.first, gap.last + 1) for gap in log.gaps if gap.reason in {"damaged", "missing"}]
    end = max(log.end, log.implied_end()[1])
    if not (log.reasons.bases or log.hwm):
        end = _END  # no file shows how long the log was
    if end > log.end or log.tail():
        spans.append((log.end, end))
    found: list[tuple[int, int]] = []
    for start, stop in spans:
        found.append((found.pop()[0] if found and found[-1][1] == start else start, stop))
    return found


def _epoch(plan: Plan, topic: str) -> int:
    """The lifecycle epoch to which the records of a topic belong."""
    storage = plan.topics.topics.get(topic)
    if storage is None:
        return 1
    if storage.definition is not None and storage.state == "live":
        return storage.definition.lifecycle_epoch
    return storage.marker_epoch or 1


class _Filling:
    """Fills one log from one copy."""

    def __init__(self, log: Log, copy: Copy) -> None:
        self._log, self._copy, self._theirs = log, copy, copy.log(log.key)
        self._shared = stretches.common(log.good, self._theirs.good)

    def run(self) -> Iterator[tuple[int, int, str]]:
        """Fill the log. Yields the start, stop and description of each range that is refused."""
        log, theirs, name = self._log, self._theirs, self._copy.source.name
        taken, compacted, floor = [], [], self._floor()
        for start, lost_stop in _lost(log):
            stop = max(lost_stop, self._tail_stop()) if lost_stop >= log.end else lost_stop
            if start < floor and len(theirs.between(start, min(floor, stop))):
                reason = "retention may have removed them"
                yield start, min(floor, stop), self._refusal(start, min(floor, stop), reason)
            rows = theirs.between(max(start, floor), stop) if floor < stop else theirs.good[:0]
            if not len(rows):
                continue
            if objection := self._objection(start, stop):
                yield start, stop, self._refusal(start, stop, objection)
                continue
            for number in np.unique(rows["segment"]).tolist():
                if has_changed(self._copy.plan.findings, path := theirs.segments[number].ref.path):
                    wrong, rows = rows[rows["segment"] == number], rows[rows["segment"] != number]
                    span = int(wrong["offset"][0]), int((wrong["offset"] + wrong["size"])[-1])
                    yield *span, self._refusal(*span, f"{path} differs from the checksum list")
            if not len(rows):
                continue
            taken.append(rows)
            compacted += [
                Gap(max(gap.first, start, floor), min(gap.last, stop - 1), "compacted")
                for gap in theirs.gaps
                if gap.reason == "compacted" and gap.first < stop and gap.last >= max(start, floor)
            ]
        if taken:
            rows, removed = self._without_compacted(np.concatenate(taken))
            log.filled += _ranges(rows, name)
            log.adopt(theirs, rows, compacted + removed)
        if theirs.after_last > log.end and not self._objection(log.end, _END):
            log.longer[name] = theirs.after_last

    def _refusal(self, start: int, stop: int, reason: str) -> str:
        offsets = spanned("offset", start, min(stop, self._theirs.after_last) - 1)
        return f"{self._copy.source.name} does not fill {offsets}, because {reason}"

    def _floor(self) -> int:
        """The lowest offset that retention cannot have removed."""
        log = self._log
        if keeps_head(log.definition, internal=log.files.internal):
            return 0
        return min(log.reasons.bases, default=_END)

    def _tail_stop(self) -> int:
        """The offset after those records of the copy that fit into the damaged end of the log."""
        tail = self._log.tail()
        if tail is None or tail.start >= _END:
            return 0
        rows = self._theirs.between(tail.start, _END)
        rows = rows[: np.searchsorted(np.cumsum(rows["length"]), tail.length) + 1]
        rows = np.concatenate([rows[:-1], apart(self._theirs.segments, rows[-1:])])
        # After a hole in the copy, the sizes prove nothing.
        joins = np.append(rows["offset"][:1] == tail.start, stretches.follows(rows))
        fits = np.logical_and.accumulate(joins) & (np.cumsum(rows["length"]) <= tail.length)
        return tail.start + int(rows["size"][fits].sum())

    def _objection(self, start: int, stop: int) -> str | None:
        """The reason why the copy may hold another log in this range."""
        log, (topic, partition) = self._log, self._log.key
        ours, theirs = _epoch(log.plan, topic), _epoch(self._copy.plan, topic)
        if ours != theirs:
            return f"its topic has lifecycle epoch {theirs}, not {ours}"
        if log.good["estimated"].any() or self._theirs.good["estimated"].any():
            return "the offsets of this format are unknown after a loss"
        if near := _near(self._shared, start, stop):
            other = _first_difference(log, self._theirs, near)
            return None if other is None else f"it has another record at offset {other}"
        for key in log.plan.partitions:
            if key[0] == topic and key[1] != partition and key in self._copy.plan.partitions:
                one, two = Log(log.evidence, log.plan, key, log.definition), self._copy.log(key)
                if near := _near(stretches.common(one.good, two.good), _END, _END):
                    other = _first_difference(one, two, near)
                    return None if other is None else f"its partition {key[1]} has other records"
        return "no record that both have shows that it is the same log"

    def _without_compacted(self, rows: Stretches) -> tuple[Stretches, list[Gap]]:
        """Omit superseded records of segments that were compacted after the copy was made."""
        log, theirs = self._log, self._theirs
        sizes = {it.ref.base: it.ref.size for it in theirs.own if it.ref.gaps_allowed}
        bases = np.array([0, *log.reasons.bases], np.uint64)
        since = [
            it.base or 0 for it in log.files.files.markers if sizes.get(it.base or 0) != it.number
        ]
        held = bases[np.searchsorted(bases, rows["offset"], "right") - 1]
        affected = np.isin(held, np.array(since, np.uint64))
        if log.files.internal or not affected.any():
            return rows, []
        singles = apart(theirs.segments, rows[affected])
        keys = [record.key for _, record in theirs.records(singles)]
        latest = dict.fromkeys(keys, 0)
        later = log.between(int(singles["offset"][0]), _END)
        for source in (theirs.records(rows), log.records(later)):
            for _, record in source:
                if record.key in latest and _supersedes(record):
                    latest[record.key] = max(latest[record.key], record.offset)
        gone = singles["offset"] < np.array([latest[key] for key in keys], np.uint64)
        kept = np.concatenate([rows[~affected], singles[~gone]])
        removed = [Gap(it.first, it.last, "compacted") for it in _ranges(singles[gone], "")]
        return kept[np.argsort(kept["offset"], kind="stable")], removed


def _supersedes(record: Record) -> bool:
    return bool(record.key) and not record.is_control and record.transaction_state != b"aborted"


def _near(shared: Sequence[tuple[int, int]], start: int, stop: int) -> list[int]:
    """The shared offsets that are nearest to a range, on each side."""
    before = [(a, min(b, start)) for a, b in shared if a < start][-_NEIGHBOURS:]
    after = [(max(a, stop), b) for a, b in shared if b > stop][:_NEIGHBOURS]
    lower = [offset for a, b in before for offset in range(a, b)[-_NEIGHBOURS:]]
    upper = [offset for a, b in after for offset in range(a, b)[:_NEIGHBOURS]]
    return lower[-_NEIGHBOURS:] + upper[:_NEIGHBOURS]


def _first_difference(one: Log, other: Log, offsets: Sequence[int]) -> int | None:
    def at(log: Log) -> dict[int, Record]:
        wanted = np.array(offsets, np.uint64)
        first, last = log.good["offset"][:, None], stretches.last_offsets(log.good)[:, None]
        rows = log.good[((first <= wanted) & (wanted <= last)).any(axis=1)]
        # Damage can begin unnoticed in the last fields of a marker, which decide nothing.
        return {
            record.offset: structs.replace(record, control_key=b"", control_value=b"")
            for _, record in log.records(rows[::-1])
        }

    ours, theirs = at(one), at(other)
    return next((offset for offset in offsets if ours[offset] != theirs[offset]), None)


def _ranges(rows: Stretches, origin: str) -> list[Filled]:
    """The runs of consecutive offsets."""
    if not len(rows):
        return []
    rows = rows[np.unique(rows["offset"], return_index=True)[1]]
    starts = np.flatnonzero(np.append(True, ~stretches.follows(rows)))
    sizes = np.add.reduceat(rows["size"].astype(np.int64), starts).tolist()
    markers = np.add.reduceat(rows["marker"].astype(np.int64), starts).tolist()
    return [
        Filled(first, first + size - 1, size - count, origin)
        for first, size, count in zip(rows["offset"][starts].tolist(), sizes, markers, strict=True)
    ]
