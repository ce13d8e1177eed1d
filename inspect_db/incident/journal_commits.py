"""Count the records that each committed transaction in the journal has written to each partition.

``losses`` and ``short_logs`` compare these counts with the logs. Compaction removes older frames of
the journal, so a commit that is not here may still have happened.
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


def read_commits(evidence: Evidence, plan: Plan) -> Commits:
    """Read the commits from all frames that have a valid checksum."""
    counts: Commits = defaultdict(dict)
    journal = plan.journal
    frames = [
        item
        for item in (*journal.frames, *journal.frames_after_damage)
        if item.state == "committed"
    ]
    if journal.later_versions or not frames:
        return counts
    with suppress(OSError), evidence.open(layout.JOURNAL) as source:
        for frame in frames:
            # Read the payload, which follows the 4-byte length field.
            data = source.pread(frame.length - transaction_journal.OVERHEAD, frame.position + 4)
            with suppress(FormatError):
                if state := transaction_journal.decode(data).transaction:
                    records_by_partition = Counter(
                        (message.topic, message.partition) for message in state.messages
                    )
                    for key, count in records_by_partition.items():
                        counts[key][state.id, state.epoch] = count
    return counts
