"""Fill the lost offsets of a partition from backups. ``directory`` calls this for each log.

A backup fills a range only if the nearest records that both logs have are equal. If they share no
record, ``comparison`` must find that the topic is the same. A segment that differs from the
checksum list of its backup fills nothing.

Only offsets that the directory itself shows as lost are filled, and those that retention cannot
have removed. So nothing comes back that the broker has removed on purpose.

In identifiers, a ``copy`` is a backup, and ``plan`` the result of the startup check. ``rows`` are
NumPy arrays of *extents*: runs of ``size`` records with consecutive offsets, in ``length`` bytes. A
log's ``good`` extents are the trusted ones, its ``own`` segments those of the directory, and
``reasons.bases`` the base offsets of all segments that have left any file. ``limits`` says that
offsets below ``expired`` have expired, and those from ``kept`` on have not. It is ``off`` if there
is no retention limit, and ``by_age`` if there is only one of age.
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
from inspect_db.salvage.comparison import Comparison, find_first_difference, find_nearest_offsets
from inspect_db.salvage.expiry import Expiry, find_expiry
from inspect_db.salvage.extents import Extents
from inspect_db.salvage.frames import split_into_records
from inspect_db.salvage.log import Log

_END: Final = layout.MAX_OFFSET
#: The reason for a refusal that would hold for every other backup too.
MAY_HAVE_EXPIRED: Final = "retention may have removed them"


def fill_gaps(
    log: Log, comparisons: Sequence[Comparison], settings: Mapping[str, Any] | None
) -> None:
    """Add to ``log`` the records that backups have at its lost offsets.

    A backup that comes first is preferred. ``settings`` are those of the broker's configuration
    file, or ``None`` if they are unknown.
    """
    storage = log.plan.topics.topics.get(log.key[0])
    # If somebody has deleted or truncated the topic, what the backups have is only counted.
    removed = storage is not None and storage.directory and storage.state != "live"
    # The start, stop and description of each range that a backup may not fill.
    refusals: list[tuple[int, int, str]] = []
    fillers = []
    start, size = min(log.reasons.bases, default=None), sum(it.ref.size for it in log.own)
    # Only a backup from after a compaction shows exactly which records that has kept.
    markers = [item.path for item in log.files.files.markers]
    for comparison in sorted(
        comparisons, key=lambda it: not all(map(it.copy.evidence.get, markers))
    ):
        if backup_partition := comparison.copy.plan.partitions.get(log.key):
            limits = find_expiry(
                comparison.copy, log.key, log.definition, settings, start=start, size=size
            )
            if not removed and has_lost_head(log.plan, log.key, comparison, limits):
                log.rule_out_expiry(
                    max(backup_partition.log.log_start, limits.kept * limits.by_age)
                )
            if _list_lost_ranges(log) or may_have_more_records(
                backup_partition.log, limits, start or 0, log.end
            ):
                fillers.append(_GapFiller(log, comparison, limits))
                refusals += () if removed else fillers[-1].run()
    # Without a segment, the directory itself cannot show where its log began.
    first_unexpired = 0
    if fillers and not (log.own or removed):
        first_unexpired = max(item.find_first_unexpired() for item in fillers)
        log.accept_expiry(first_unexpired)
    log.unused = {item.name: item.count_unused(first_unexpired) for item in fillers}
    if log.filled:
        log.filled.sort(key=lambda item: item.first)
        log.forget_repaired_damage()
    remaining_gaps = [*_list_lost_ranges(log), *_list_expired_ranges(log)] if refusals else []
    log.unfilled += [
        text
        for start, stop, text in refusals
        if any(a < stop and start < b for a, b in remaining_gaps)
    ]


def apply_scrub(log: Log, scrub: Scrub, comparisons: Sequence[Comparison]) -> None:
    """Apply a scrub to ``log``: replace damaged records, and restore lost keys.

    The version of each record that was not chosen is kept for the salvage's subdirectories.
    """
    key = log.key
    log.differences = [it for it in scrub.differences if (it.topic, it.partition) == key]
    log.lost_keys = [it for it in scrub.lost_keys if (it.topic, it.partition) == key]
    for copy in (each.copy for each in comparisons):
        differences = [item for item in log.differences if item.copy == copy.name]
        restored = scrub.restored.get(key, {}).get(copy.name, [])
        if not (differences or restored):
            continue
        backup_log, replaced = copy.log(key), [item.offset for item in differences if item.replaced]
        log.replaced += log.find_records(replaced).values()
        log.differing += backup_log.find_records(
            [it.offset for it in differences if not it.replaced]
        ).values()
        if restored:
            log.witnessed_end = max(log.witnessed_end, backup_log.after_last)
        if replaced or restored:
            log.filled += _group_ranges(log.take(backup_log, [*replaced, *restored]), copy.name)
    log.filled.sort(key=lambda item: item.first)


def has_lost_head(plan: Plan, key: PartitionKey, comparison: Comparison, limits: Expiry) -> bool:
    """Does a backup show that the log once began earlier, although retention cannot be the reason?

    A limit of age counts only if the backup has kept its times. Otherwise it looks too young.
    """
    partition, backup_log = plan.partitions.get(key), comparison.copy.plan.partitions[key].log
    # A ``.deleted`` segment shows that retention has run, whatever the configuration says today.
    if partition is None or partition.log.deleted or not (limits.off or limits.by_age):
        return False
    first = backup_log.log_start if limits.off else max(backup_log.log_start, limits.kept)
    if first >= min(partition.log.log_start, backup_log.log_end):
        return False
    # If all records of the backup are gone, no shared one is left to prove that the log is the
    # same.
    related = comparison.relation(key[0]) in {"same", "unproven"}
    return related and (limits.off or comparison.has_kept_times)


def may_have_more_records(backup_log: CheckedLog, limits: Expiry, start: int, end: int) -> bool:
    """Can the log of a backup have records before ``start`` or from ``end`` on that still count?"""
    earlier = max(limits.expired, backup_log.log_start) < min(start, backup_log.log_end)
    return earlier or backup_log.damaged or backup_log.log_end > end


def _list_expired_ranges(log: Log) -> list[tuple[int, int]]:
    """Return the start and stop of each gap that looks expired.

    The directory alone cannot tell these from segments that somebody has removed.
    """
    return [(gap.first, gap.last + 1) for gap in log.gaps if gap.reason == "expired"]


def _list_lost_ranges(log: Log) -> list[tuple[int, int]]:
    """The start and stop of each range without records. Damage at the end has an empty range."""
    spans = [(gap.first, gap.last + 1) for gap in log.gaps if gap.reason in {"damaged", "missing"}]
    # Indexes and committed offsets can imply a later end. Item 1 is that offset.
    end = max(log.end, log.implied_end()[1])
    if not (log.reasons.bases or log.hwm):
        end = _END  # no file shows how long the log was
    if end > log.end or log.tail():
        spans.append((log.end, end))
    merged: list[tuple[int, int]] = []
    for start, stop in spans:
        # A range that begins where the previous one stops extends it.
        merged.append((merged.pop()[0] if merged and merged[-1][1] == start else start, stop))
    return merged


class _GapFiller:
    """Fills one log from one backup."""

    def __init__(self, log: Log, comparison: Comparison, limits: Expiry) -> None:
        self._log, self._comparison, self._limits = log, comparison, limits
        self._backup, self.name = comparison.copy, comparison.copy.name
        self._backup_log = self._backup.log(log.key)
        self._shared = extents.find_common_spans(log.good, self._backup_log.good)

    def run(self) -> Iterator[tuple[int, int, str]]:
        """Fill the log. Yields the start, stop and description of each range that is refused."""
        log, backup_log, name = self._log, self._backup_log, self.name
        taken, compacted, first_unexpired = [], [], self._limits.kept
        for start, lost_stop in (*_list_expired_ranges(log), *_list_lost_ranges(log)):
            stop = max(lost_stop, self._find_tail_stop()) if lost_stop >= log.end else lost_stop
            start = max(start, self._limits.expired)
            if start >= stop:
                continue
            if start < first_unexpired and len(
                backup_log.between(start, min(first_unexpired, stop))
            ):
                span = start, min(first_unexpired, stop)
                yield *span, self._describe_refusal(*span, MAY_HAVE_EXPIRED)
            rows = (
                backup_log.between(max(start, first_unexpired), stop)
                if first_unexpired < stop
                else backup_log.good[:0]
            )
            if not len(rows):
                continue
            if objection := self._explain_mismatch(start, stop):
                yield start, stop, self._describe_refusal(start, stop, objection)
                continue
            for number in np.unique(rows["segment"]).tolist():
                if has_changed(
                    self._backup.plan.findings, path := backup_log.segments[number].ref.path
                ):
                    wrong, rows = rows[rows["segment"] == number], rows[rows["segment"] != number]
                    span = int(wrong["offset"][0]), int((wrong["offset"] + wrong["size"])[-1])
                    yield (
                        *span,
                        self._describe_refusal(*span, f"{path} differs from the checksum list"),
                    )
            if not len(rows):
                continue
            taken.append(rows)
            compacted += [
                Gap(max(gap.first, start, first_unexpired), min(gap.last, stop - 1), "compacted")
                for gap in backup_log.gaps
                if gap.reason == "compacted"
                and gap.first < stop
                and gap.last >= max(start, first_unexpired)
            ]
        if taken:
            rows, removed = self._without_compacted(np.concatenate(taken))
            log.filled += _group_ranges(rows, name)
            log.adopt(backup_log, rows, compacted + removed)
        if backup_log.after_last > log.end and not self._explain_mismatch(log.end, _END):
            log.longer[name] = backup_log.after_last

    def find_first_unexpired(self) -> int:
        """Return the offset below which retention had removed the records in the backup, or 0."""
        ends = (gap.last + 1 for gap in self._backup_log.gaps if gap.reason == "expired")
        stop = min(max(ends, default=0), self._limits.expired)
        return 0 if not stop or self._limits.off or self._explain_mismatch(0, stop) else stop

    def _describe_refusal(self, start: int, stop: int, reason: str) -> str:
        offsets = spanned("offset", start, min(stop, self._backup_log.after_last) - 1)
        return f"{self.name} does not fill {offsets}, because {reason}"

    def count_unused(self, first_unexpired: int) -> int:
        """Count the backup's records that the log is missing and the broker has not removed."""
        log, count = self._log, 0
        spans = [(gap.first, gap.last + 1) for gap in log.gaps if gap.reason != "compacted"]
        for start, stop in (*spans, (log.end, _END)):
            if (start := max(start, self._limits.expired, first_unexpired)) < stop:
                rows = self._backup_log.between(start, stop)
                count += int((rows["size"] - rows["markers"]).sum())
        return count

    def _find_tail_stop(self) -> int:
        """The offset after those records of the backup that fit into the damaged end of the log."""
        tail = self._log.tail()
        if tail is None or tail.start >= _END:
            return 0
        rows = self._backup_log.between(tail.start, _END)
        rows = rows[: np.searchsorted(np.cumsum(rows["length"]), tail.length) + 1]
        rows = np.concatenate([rows[:-1], split_into_records(self._backup_log.segments, rows[-1:])])
        # After a hole in the backup, the sizes prove nothing.
        joins = np.append(rows["offset"][:1] == tail.start, extents.follows(rows))
        fits = np.logical_and.accumulate(joins) & (np.cumsum(rows["length"]) <= tail.length)
        return tail.start + int(rows["size"][fits].sum())

    def _explain_mismatch(self, start: int, stop: int) -> str | None:
        """Return why the backup may hold another log in this range, or ``None``."""
        log, topic = self._log, self._log.key[0]
        own_epoch, backup_epoch = self._comparison.epochs(topic)
        if own_epoch != backup_epoch:
            return f"its topic has lifecycle epoch {backup_epoch}, not {own_epoch}"
        if log.good["estimated"].any() or self._backup_log.good["estimated"].any():
            return "the offsets of this format are unknown after a loss"
        damaged = self._comparison.list_damaged_offsets(log.key)
        offsets = [
            offset
            for offset in find_nearest_offsets(self._shared, start, stop)
            if offset not in damaged
        ]
        if offsets and (other := find_first_difference(log, self._backup_log, offsets)) is not None:
            return f"it has another record at offset {other}"
        # Only a later record that both have shows that a range is from before they parted.
        if self._backup.is_rotated or (offsets and offsets[-1] >= stop):
            return None
        if self._comparison.has_diverged:
            return "its history has continued differently"
        if offsets:
            return None
        relation = self._comparison.relation(topic)
        # A definition does not show whether a backup that has gone on has received other records.
        # ``has_gone_on`` means that some log continues in the backup, after its end in the
        # directory.
        proven = self._comparison.shares_records(topic) or not self._comparison.has_gone_on
        if relation == "same" and proven:
            return None
        if relation in {"same", "unproven"}:
            return "no record that both have shows that it is the same log"
        return "another partition has other records"

    def _without_compacted(self, rows: Extents) -> tuple[Extents, list[Gap]]:
        """Omit superseded records of segments that were compacted after the backup was made."""
        log, backup_log = self._log, self._backup_log
        sizes = {it.ref.base: it.ref.size for it in backup_log.own if it.ref.gaps_allowed}
        bases = np.array([0, *log.reasons.bases], np.uint64)
        # The ``number`` of a compaction marker is the size of the compacted segment.
        compacted_bases = [
            it.base or 0 for it in log.files.files.markers if sizes.get(it.base or 0) != it.number
        ]
        row_bases = bases[np.searchsorted(bases, rows["offset"], "right") - 1]
        affected = np.isin(row_bases, np.array(compacted_bases, np.uint64))
        if log.files.internal or not affected.any():
            return rows, []
        singles = split_into_records(backup_log.segments, rows[affected])
        keys = [record.key for _, record in backup_log.records(singles)]
        latest = dict.fromkeys(keys, 0)
        later = log.between(int(singles["offset"][0]), _END)
        for source in (backup_log.records(rows), log.records(later)):
            for _, record in source:
                if record.key in latest and _supersedes(record):
                    latest[record.key] = max(latest[record.key], record.offset)
        superseded = singles["offset"] < np.array([latest[key] for key in keys], np.uint64)
        kept = np.concatenate([rows[~affected], singles[~superseded]])
        removed = [
            Gap(it.first, it.last, "compacted") for it in _group_ranges(singles[superseded], "")
        ]
        return kept[np.argsort(kept["offset"], kind="stable")], removed


def _supersedes(record: Record) -> bool:
    """Does this record let compaction remove the earlier values of its key?"""
    return bool(record.key) and not record.is_control and record.transaction_state != b"aborted"


def _group_ranges(rows: Extents, origin: str) -> list[Filled]:
    """Group ``rows`` into runs of consecutive offsets that come from the backup ``origin``."""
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
