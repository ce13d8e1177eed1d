"""Count the records that each committed transaction in the journal has written to each partition.

The verdict and ``short_logs`` compare these counts with the logs. Compaction removes older frames
of the journal, so a commit that is not here may still have happened.
"""

import os

from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.plan import Partition
from inspect_db.salvage.metadata.transactions import Journal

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


def count_unwritten(partition: Partition, commits: Commits) -> int:
    """Count the records of commits that the journal has, but that are too new for this log.

    These are the commits that follow the log's last commit of the same transactional ID.
    """
    if partition.log.damaged or not partition.log.has_full_history:
        return 0
    last_epochs = {
        os.fsdecode(name): it for name, it in partition.transactions.highest_epochs().items()
    }
    partition_commits = commits.get((partition.log.topic, partition.log.partition), {})
    return sum(
        count
        for (name, epoch), count in partition_commits.items()
        if epoch > last_epochs.get(name, epoch)
    )
