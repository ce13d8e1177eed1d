"""The commits in all frames of the journal. A broker needs only the last one of each ID.

Compaction removes older frames, so a commit that is not here may still have happened.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from contextlib import suppress
from dataclasses import dataclass, field

from cursus import layout
from cursus.findings import FormatError
from cursus.formats import transaction_journal
from cursus.formats.transaction_journal import Transaction
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.interfaces import Evidence
from cursus.replay.plan import Plan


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
    if frames and not journal.later_versions:
        with suppress(OSError), evidence.open(layout.JOURNAL) as source:
            for frame in frames:
                data = source.pread(frame.length - transaction_journal.OVERHEAD, frame.position + 4)
                with suppress(FormatError):
                    if state := transaction_journal.decode(data).transaction:
                        found.add(state)
    return found
