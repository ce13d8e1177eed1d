"""Fill the lost offsets of a log from copies of its directory.

A copy fills a range only if the nearest records that both logs have are equal. If they share no
record, ``comparison`` must find that the topic is the same. A segment that differs from the
checksum list of its backup fills nothing.

Only offsets that the directory itself shows as lost are filled, and those that retention cannot
have removed. So nothing comes back that the broker has removed on purpose.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

import numpy as np

from cursus import layout
from cursus.console.terminal import spanned
from cursus.evidence.checksums import has_changed
from cursus.formats.record import Record
from cursus.formats.recovery.salvage_report import Filled, Gap
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.checks.segments import CheckedLog
from cursus.replay.plan import Plan
from inspect_db.check.scrub_result import Scrub
from inspect_db.salvage import extents
from inspect_db.salvage.comparison import Comparison, first_difference, near
from inspect_db.salvage.expiry import Expiry, expiry
from inspect_db.salvage.extents import Stretches
from inspect_db.salvage.frames import apart
from inspect_db.salvage.log import Log

_END: Final = layout.MAX_OFFSET
#: The reason for a refusal that would hold for every other copy too.
MAY_HAVE_EXPIRED: Final = "retention may have removed them"


def fill(log: Log, comparisons: Sequence[Comparison], settings: Mapping[str, Any] | None) -> None:
    """Add to ``log`` what the copies have of its lost offsets. An earlier copy is preferred.

    ``settings`` are those of the broker's configuration file, or ``None`` if they are unknown.
    """
    storage = log.plan.topics.topics.get(log.key[0])
    # If somebody has deleted or truncated the topic, what the copies have is only counted.
    removed = storage is not None and storage.directory and storage.state != "live"
    refusals: list[tuple[int, int, str]] = []
    fillings = []
    start, size = min(log.reasons.bases, default=None), sum(it.ref.size for it in log.own)
    # Only a copy from after a compaction shows exactly which records that has kept.
    markers = [item.path for item in log.files.files.markers]
    for comparison in sorted(
        comparisons, key=lambda it: not all(map(it.copy.evidence.get, markers))
    ):
        if theirs := comparison.copy.plan.partitions.get(log.key):
            limits = expiry(
                comparison.copy, log.key, log.definition, settings, start=start, size=size
            )
            if not removed and has_lost_head(log.plan, log.key, comparison, limits):
                log.rule_out_expiry(max(theirs.log.log_start, limits.kept * limits.by_age))
            if _lost(log) or may_add(theirs.log, limits, start or 0, log.end):
                fillings.append(_Filling(log, comparison, limits))
                refusals += () if removed else fillings[-1].run()
    # Without a segment, the directory itself cannot show where its log began.
    if fillings and not (log.own or removed):
        log.accept_expiry(max(item.find_first_unexpired() for item in fillings))
    log.unused = {item.name: item.unused() for item in fillings}
    if log.filled:
        log.filled.sort(key=lambda item: item.first)
        log.forget_repaired_damage()
    left = [*_lost(log), *_expired(log)] if refusals else []
    log.unfilled += [
        text for start, stop, text in refusals if any(a < stop and start < b for a, b in left)
    ]


def repair(log: Log, found: Scrub, named: Sequence[Comparison]) -> None:
    """Take the records that ``found`` has chosen from the backups, and keep those that lose."""
    key = log.key
    log.differences = [it for it in found.differences if (it.topic, it.partition) == key]
    log.lost_keys = [it for it in found.lost_keys if (it.topic, it.partition) == key]
    for copy in (each.copy for each in named):
        own = [item for item in log.differences if item.copy == copy.name]
        restored = found.restored.get(key, {}).get(copy.name, [])
        if not (own or restored):
            continue
        theirs, replaced = copy.log(key), [item.offset for item in own if item.replaced]
        log.replaced += log.find_records(replaced).values()
        log.differing += theirs.find_records([it.offset for it in own if not it.replaced]).values()
        if restored:
            log.witnessed_end = max(log.witnessed_end, theirs.after_last)
        if replaced or restored:
            log.filled += _ranges(log.take(theirs, [*replaced, *restored]), copy.name)
    log.filled.sort(key=lambda item: item.first)


def has_lost_head(plan: Plan, key: PartitionKey, comparison: Comparison, limits: Expiry) -> bool:
    """Does a copy show that the log once began earlier, although retention cannot be the reason?

    A limit of age counts only if the copy has kept its times. Otherwise it looks too young.
    """
    ours, theirs = plan.partitions.get(key), comparison.copy.plan.partitions[key].log
    # A ``.deleted`` segment shows that retention has run, whatever the configuration says today.
    if ours is None or ours.log.deleted or not (limits.off or limits.by_age):
        return False
    first = theirs.log_start if limits.off else max(theirs.log_start, limits.kept)
    if first >= min(ours.log.log_start, theirs.log_end):
        return False
    # If all records of the copy are gone, no shared one is left to prove that the log is the same.
    related = comparison.relation(key[0]) in {"same", "unproven"}
    return related and (limits.off or comparison.has_kept_times)


def may_add(theirs: CheckedLog, limits: Expiry, start: int, end: int) -> bool:
    """Can the log of a copy have records before ``start`` or from ``end`` on that still count?"""
    earlier = max(limits.expired, theirs.log_start) < min(start, theirs.log_end)
    return earlier or theirs.damaged or theirs.log_end > end


def _expired(log: Log) -> list[tuple[int, int]]:
    """The directory alone cannot tell these from segments that somebody has removed."""
    return [(gap.first, gap.last + 1) for gap in log.gaps if gap.reason == "expired"]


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


class _Filling:
    """Fills one log from one copy."""

    def __init__(self, log: Log, comparison: Comparison, limits: Expiry) -> None:
        self._log, self._comparison, self._limits = log, comparison, limits
        self._copy, self.name = comparison.copy, comparison.copy.name
        self._theirs = self._copy.log(log.key)
        self._shared = extents.common(log.good, self._theirs.good)

    def run(self) -> Iterator[tuple[int, int, str]]:
        """Fill the log. Yields the start, stop and description of each range that is refused."""
        log, theirs, name = self._log, self._theirs, self.name
        taken, compacted, floor = [], [], self._limits.kept
        for start, lost_stop in (*_expired(log), *_lost(log)):
            stop = max(lost_stop, self._tail_stop()) if lost_stop >= log.end else lost_stop
            start = max(start, self._limits.expired)
            if start >= stop:
                continue
            if start < floor and len(theirs.between(start, min(floor, stop))):
                span = start, min(floor, stop)
                yield *span, self._refusal(*span, MAY_HAVE_EXPIRED)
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

    def find_first_unexpired(self) -> int:
        """Return the offset below which retention had removed the records in the backup, or 0."""
        ends = (gap.last + 1 for gap in self._theirs.gaps if gap.reason == "expired")
        stop = min(max(ends, default=0), self._limits.expired)
        return 0 if not stop or self._limits.off or self._objection(0, stop) else stop

    def _refusal(self, start: int, stop: int, reason: str) -> str:
        offsets = spanned("offset", start, min(stop, self._theirs.after_last) - 1)
        return f"{self.name} does not fill {offsets}, because {reason}"

    def unused(self) -> int:
        """The records of the copy that the log lacks, and that the broker has not removed."""
        log, count = self._log, 0
        spans = [(gap.first, gap.last + 1) for gap in log.gaps if gap.reason != "compacted"]
        for start, stop in (*spans, (log.end, _END)):
            if (start := max(start, self._limits.expired)) < stop:
                rows = self._theirs.between(start, stop)
                count += int((rows["size"] - rows["markers"]).sum())
        return count

    def _tail_stop(self) -> int:
        """The offset after those records of the copy that fit into the damaged end of the log."""
        tail = self._log.tail()
        if tail is None or tail.start >= _END:
            return 0
        rows = self._theirs.between(tail.start, _END)
        rows = rows[: np.searchsorted(np.cumsum(rows["length"]), tail.length) + 1]
        rows = np.concatenate([rows[:-1], apart(self._theirs.segments, rows[-1:])])
        # After a hole in the copy, the sizes prove nothing.
        joins = np.append(rows["offset"][:1] == tail.start, extents.follows(rows))
        fits = np.logical_and.accumulate(joins) & (np.cumsum(rows["length"]) <= tail.length)
        return tail.start + int(rows["size"][fits].sum())

    def _objection(self, start: int, stop: int) -> str | None:
        """The reason why the copy may hold another log in this range."""
        log, topic = self._log, self._log.key[0]
        ours, theirs = self._comparison.epochs(topic)
        if ours != theirs:
            return f"its topic has lifecycle epoch {theirs}, not {ours}"
        if log.good["estimated"].any() or self._theirs.good["estimated"].any():
            return "the offsets of this format are unknown after a loss"
        damaged = self._comparison.list_damaged_offsets(log.key)
        offsets = [offset for offset in near(self._shared, start, stop) if offset not in damaged]
        if offsets and (other := first_difference(log, self._theirs, offsets)) is not None:
            return f"it has another record at offset {other}"
        # Only a later record that both have shows that a range is from before they parted.
        if self._copy.is_rotated or (offsets and offsets[-1] >= stop):
            return None
        if self._comparison.has_diverged:
            return "its history has continued differently"
        if offsets:
            return None
        relation = self._comparison.relation(topic)
        # A definition does not show whether a copy that has gone on has received other records.
        proven = self._comparison.shares_records(topic) or not self._comparison.has_gone_on
        if relation == "same" and proven:
            return None
        if relation in {"same", "unproven"}:
            return "no record that both have shows that it is the same log"
        return "another partition has other records"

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


def _ranges(rows: Stretches, origin: str) -> list[Filled]:
    """The runs of consecutive offsets."""
    if not len(rows):
        return []
    rows = rows[np.unique(rows["offset"], return_index=True)[1]]
    starts = np.flatnonzero(np.append(True, ~extents.follows(rows)))
    sizes = np.add.reduceat(rows["size"].astype(np.int64), starts).tolist()
    markers = np.add.reduceat(rows["markers"].astype(np.int64), starts).tolist()
    return [
        Filled(first, first + size - 1, size - count, origin)
        for first, size, count in zip(rows["offset"][starts].tolist(), sizes, markers, strict=True)
    ]
