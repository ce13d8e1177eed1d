"""Count the records that each committed transaction in the journal has written to each partition.

``losses`` and ``short_logs`` compare these counts with the logs. Compaction removes older frames of
the journal, so a commit that is not here may still have happened.
"""

from __future__ import annotations

from cursus.replay.changes.storage_state import PartitionKey
from inspect_db.salvage.transactions import Journal

#: For each partition, the number of records of each transactional ID and epoch.
Commits = dict[PartitionKey, dict[tuple[str, int], int]]


def count_committed_records(journal: Journal) -> Commits:
    """Count the records of the finished commits."""
    counts: Commits = {}
    for commit in journal.commits.values():
        if commit.is_finished:
            for key, records in commit.records.items():
                counts.setdefault(key, {})[commit.state.id, commit.state.epoch] = len(records)
    return counts
