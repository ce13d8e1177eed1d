"""The commits in all frames of the journal. A broker needs only the last one of each ID.

Compaction removes older frames, so a commit that is not here may still have happened.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import chain
from typing import Final

from cursus import layout
from cursus.findings import FormatError, finding
from cursus.formats import transaction_journal
from cursus.formats.transaction_journal import Transaction
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.checks.journal_scan import JournalFrame
from cursus.replay.interfaces import Evidence
from cursus.replay.limited import listed
from cursus.replay.plan import Plan

_BEHIND: Final = "committed_offset_behind_journal"
#: Every verdict looks for lost commits, so it reads only among this many last frames.
_RECENT: Final = 256


@dataclass(slots=True)
class Commits:
    """``records`` counts the records of each transactional ID and epoch in a partition.

    ``offsets`` has the highest offsets of each group, in its registration with the ``epochs``.
    """

    records: dict[PartitionKey, dict[tuple[str, int], int]] = field(
        default_factory=lambda: defaultdict(dict)
    )
    offsets: dict[str, dict[PartitionKey, int]] = field(default_factory=dict)
    epochs: dict[str, int] = field(default_factory=dict)

    def add(self, state: Transaction) -> None:
        """Add a committed transaction."""
        for key, count in Counter((it.topic, it.partition) for it in state.messages).items():
            self.records[key][state.id, state.epoch] = count
        for item in state.offsets:
            if item.registration_epoch > self.epochs.get(item.group, 0):
                self.epochs[item.group], self.offsets[item.group] = item.registration_epoch, {}
            if item.registration_epoch == self.epochs.get(item.group):
                known, key = self.offsets[item.group], (item.topic, item.partition)
                known[key] = max(item.offset, known.get(key, 0))


def commits(evidence: Evidence, plan: Plan) -> Commits:
    """Read the frames that have a right checksum."""
    found, journal = Commits(), plan.journal
    frames = [item for item in (*journal.frames, *journal.salvage) if item.state == "committed"]
    for state in _states(evidence, [] if journal.later_versions else frames):
        found.add(state)
    return found


def with_lost_commits(evidence: Evidence, plan: Plan) -> Plan:
    """Add a finding if the consumer metadata lacks a commit that the startup check overlooks.

    The check does not compare groups that are absent, or IDs that have begun another transaction.
    """
    journal, groups = plan.journal, plan.consumers.groups
    if plan.in_use or plan.release.age != "current":
        return plan
    states = [item for item in journal.transactions.values() if item.state == "committed"]
    done = set() if journal.salvage else {item.id for item in states}
    frames = (*journal.frames[-_RECENT:], *journal.salvage[-_RECENT:])
    recent = (item for item in frames if item.state == "committed")
    earlier = {it.transactional_id: it for it in recent if it.transactional_id not in done}
    epochs = plan.consumers.highest_epochs
    for state in chain(states, _states(evidence, list(earlier.values()))):
        for item in state.offsets:
            group = groups.get(item.group)
            stored = group.offsets.get(item.topic, {}).get(item.partition, 0) if group else 0
            same = group is not None and group.epoch == item.registration_epoch
            if item.registration_epoch > epochs.get(item.group, 0) or (
                same and stored < item.offset
            ):
                text = (
                    f"group {listed([item.group])} has committed offset {item.offset} for "
                    f"{item.topic}/{item.partition}, but {layout.INTERNAL_TOPIC} lacks this commit"
                )
                lost = finding(_BEHIND, layout.JOURNAL, message=text)
                known = any(it.code == _BEHIND for it in plan.findings)
                return plan if known else replace(plan, findings=(*plan.findings, lost))
    return plan


def _states(evidence: Evidence, frames: Sequence[JournalFrame]) -> Iterator[Transaction]:
    if frames:
        with suppress(OSError), evidence.open(layout.JOURNAL) as source:
            for frame in frames:
                data = source.pread(frame.length - transaction_journal.OVERHEAD, frame.position + 4)
                with suppress(FormatError):
                    if state := transaction_journal.decode(data).transaction:
                        yield state
