"""What a partition has lost, counted with a salvage that writes nothing.

An offset without a record may have been a marker, or may have been compacted before. So the number
of offsets is only an upper bound of the lost records, unless the files exclude both.
"""

from __future__ import annotations

import os
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field

from cursus import layout
from cursus.formats import control_marker, record, record_lines
from cursus.formats.salvage_report import Salvaged
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.interfaces import Evidence
from cursus.replay.plan import Partition, Plan
from cursus.replay.survey.partition_files import PartitionListing, survey_partition
from inspect_db.incident.history import Commits
from inspect_db.salvage.partition import PartitionSalvage
from inspect_db.salvage.problems import known_ends
from inspect_db.salvage.transactions import Journal


@dataclass(frozen=True, slots=True)
class Count:
    """A number from ``low`` to ``high``. Without ``high``, the files show no upper bound."""

    low: int = 0
    high: int | None = 0

    def __add__(self, other: Count) -> Count:
        bounded = self.high is not None and other.high is not None
        high = (self.high or 0) + (other.high or 0)
        return Count(self.low + other.low, high if bounded else None)

    def __bool__(self) -> bool:
        return self.high != 0


@dataclass(slots=True)
class Loss:
    """The offsets in ``holes`` have no record, and ``markers`` of them were no records.

    Each hole has its first offset and the offset after it. ``beyond`` counts the records that may
    have followed ``end``. A restore does not send the records at the offsets in ``held_back``,
    which follow a missing version, and in ``undecided``. ``saved`` counts the others.
    """

    key: PartitionKey
    end: int = 0
    holes: list[tuple[int, int]] = field(default_factory=list)
    markers: Count = Count()
    beyond: Count = Count()
    held_back: list[int] = field(default_factory=list)
    undecided: list[int] = field(default_factory=list)
    saved: int = 0
    filled: int = 0
    #: The number of saved versions of each aggregate, and the highest one.
    versions: dict[bytes, tuple[int, int]] = field(default_factory=dict)

    def destroyed(self, start: int = 0) -> Count:
        """The lost records from the offset ``start`` up to ``end``."""
        size = sum(stop - first for first, stop in self.holes)
        part = sum(max(0, stop - max(first, start)) for first, stop in self.holes)
        most = size if self.markers.high is None else self.markers.high
        return Count(max(0, part - most), min(part, size - self.markers.low))

    def left_out(self, start: int = 0) -> Count:
        """The intact records from ``start`` on that a restore does not send."""
        sure, unsure = (
            len(offsets) - bisect_left(offsets, start)
            for offsets in (self.held_back, self.undecided)
        )
        return Count(sure, sure + unsure)


class Losses:
    """Examines partitions of one directory."""

    def __init__(self, evidence: Evidence, plan: Plan, commits: Commits) -> None:
        self._evidence, self._plan, self._commits = evidence, plan, commits
        self._journal = Journal(evidence, plan.journal)

    def of(self, key: PartitionKey, *, stale: bool) -> Loss:
        """``stale`` means that other files show that the partition may be an older copy."""
        evidence, plan = self._evidence, self._plan
        storage = plan.topics.topics.get(key[0])
        listing = (storage.partitions.get(key[1]) if storage else None) or PartitionListing()
        files = survey_partition(evidence, *key, listing, internal=False)
        definition = plan.manifest.by_name.get(key[0])
        salvage = PartitionSalvage(evidence, plan, self._journal, files, definition, trusted=True)
        loss = Loss(key)
        whole: set[bytes] = set()
        counts: Counter[str] = Counter()
        for folder, data in salvage._lines():
            line = record_lines.decode(data)
            counts[folder] += 1
            if line.offset is None:
                continue
            if folder:
                if not any(it.first <= line.offset <= it.last for it in salvage._gaps):
                    loss.undecided.append(line.offset)
                continue
            loss.saved += 1
            if line.aggregate_version and definition and definition.event_sourcing:
                name = str(line.key).encode()
                count, highest = loss.versions.get(name, (0, 0))
                if line.aggregate_version > highest:
                    loss.versions[name] = count + 1, line.aggregate_version
                if line.aggregate_version > count + 1:
                    whole.add(name)
                    loss.held_back.append(line.offset)
        loss.undecided.sort()
        found = Salvaged(*key, "", counts[""], 0, None, salvage._markers, salvage._gaps, 0)
        loss.end = salvage._end
        loss.holes = [(gap.first, gap.last + 1) for gap in found.lost]
        known = max((end for _, end in known_ends(evidence, plan, files)), default=0)
        # The offsets of a group can also be from an earlier life of the topic.
        disputed = max(0, known - loss.end) if stale else 0
        if known > loss.end and not stale:
            loss.holes.append((loss.end, known))
            loss.end = known
        if not listing.logs and listing.indexes:
            # The segments before the first index may have expired.
            first = min(listing.indexes) if self._expires(key) else 0
            loss.holes = [(max(start, first), stop) for start, stop in loss.holes if stop > first]
        loss.markers = self._markers(loss, found, listing)
        loss.beyond = self._beyond(loss, stale=stale)
        if disputed and not loss.markers:
            loss.beyond = Count(disputed, None)
        return loss

    def _expires(self, key: PartitionKey) -> bool:
        topic = self._plan.manifest.by_name.get(key[0])
        return topic is None or (
            "delete" in topic.policy.cleanup_policy and not topic.event_sourcing
        )

    def _markers(self, loss: Loss, found: Salvaged, listing: PartitionListing) -> Count:
        """How many offsets of the holes had no record before the incident?"""
        topic = self._plan.manifest.by_name.get(loss.key[0])
        checked = self._plan.partitions.get(loss.key)
        compacts = topic is None or "compact" in topic.policy.cleanup_policy or listing.markers
        headless = not (listing.logs or listing.indexes) and self._expires(loss.key)
        if compacts or headless or checked is None or self._plan.release.age != "current":
            return Count(0, None)
        committed = self._commits.records.get(loss.key, {})
        lost = len(committed) - found.markers
        size = sum(stop - first for first, stop in loss.holes)
        accounted = sum(committed.values()) + len(committed) == loss.end
        if accounted and 0 <= lost <= size and found.lost == found.gaps:
            return Count(lost, lost)  # the journal still has every transaction of this log
        if committed or found.markers or found.undecided or checked.transactions.open:
            return Count(0, None)
        # A broker remembers the producer of each marker in its checkpoint.
        state = checked.producers
        if state.checkpoint is None:
            return Count(0, None if state.present or not checked.hwm.present else 0)
        prefix = control_marker.PRODUCERS.decode()
        return Count(
            0, None if any(n.startswith(prefix) for n in state.checkpoint.producers) else 0
        )

    def _beyond(self, loss: Loss, *, stale: bool) -> Count:
        """A checkpoint follows its log with a delay, so it does not prove where a log ended."""
        checked = self._plan.partitions.get(loss.key)
        active = checked.log.active if checked else None
        if checked is None or active is None:
            return Count(0, None)
        tail = sum(stop - first for first, stop in self._tail(loss))
        ahead = any(
            it.code == "producer_checkpoint_ahead_of_log" for it in checked.producers.findings
        )
        if stale or ahead or active.end == "unreadable":
            return Count(0 if tail or loss.filled else self._unwritten(checked), None)
        if active.end != "damaged":
            return Count(0, None if tail else 0)
        # The file has kept its size, and each record needs some of its last, unreadable bytes.
        read = max([active.end_position, *(it.position + it.length for it in active.unreachable)])
        smallest = 4 + record.encoded_size(record.Record(topic=os.fsencode(loss.key[0])))
        room = (active.segment.size - read) // smallest
        return Count(0, None if tail > room + 1 else max(0, room + bool(tail) - tail))

    @staticmethod
    def _tail(loss: Loss) -> Iterator[tuple[int, int]]:
        end = loss.end
        for first, stop in reversed(loss.holes):
            if stop != end:
                return
            yield first, stop
            end = first

    def _unwritten(self, checked: Partition) -> int:
        """The records of the commits that follow the last commit of the same ID in the log."""
        if checked.log.damaged or not checked.log.is_whole:
            return 0
        last: dict[str, int] = {}
        for name, epoch in (*checked.transactions.markers, *checked.transactions.open):
            last[os.fsdecode(name)] = max(epoch, last.get(os.fsdecode(name), 0))
        commits = self._commits.records.get((checked.log.topic, checked.log.partition), {})
        return sum(
            count for (name, epoch), count in commits.items() if epoch > last.get(name, epoch)
        )


def application_keys(plan: Plan) -> list[PartitionKey]:
    """The partitions that have files or are reported as missing, without those of the broker."""
    keys = set(plan.partitions)
    for item in plan.findings:
        if item.code == "declared_topic_partition_missing":
            keys.add((item.path, int(str(item.detail["partition"]))))
        elif item.code.startswith(("declared_topic_storage_", "lifecycle_reset_pending")):
            count = min(plan.manifest.by_name[item.path].partitions, 100)
            keys.update((item.path, number) for number in range(count))
    return sorted(key for key in keys if key[0] != layout.INTERNAL_TOPIC)
