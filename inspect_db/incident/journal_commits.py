"""The records that the finished commits in all frames of the journal have written.

Compaction removes older frames, so a commit that is not here may still have happened.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from contextlib import suppress

from cursus import layout
from cursus.findings import FormatError
from cursus.formats.metadata import journal as transaction_journal
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.interfaces import Evidence
from cursus.replay.plan import Plan

#: For each partition, the number of records of each transactional ID and epoch.
Commits = dict[PartitionKey, dict[tuple[str, int], int]]


def commits(evidence: Evidence, plan: Plan) -> Commits:
    """Read the frames that have a right checksum."""
    found: Commits = defaultdict(dict)
    journal = plan.journal
    frames = [item for item in (*journal.frames, *journal.salvage) if item.state == "committed"]
    if journal.later_versions or not frames:
        return found
    with suppress(OSError), evidence.open(layout.JOURNAL) as source:
        for frame in frames:
            data = source.pread(frame.length - transaction_journal.OVERHEAD, frame.position + 4)
            with suppress(FormatError):
                if state := transaction_journal.decode(data).transaction:
                    places = Counter((it.topic, it.partition) for it in state.messages)
                    for key, count in places.items():
                        found[key][state.id, state.epoch] = count
    return found
