"""Prove the commit of records whose marker a log has lost.

A broker writes records only after it has decided the commit, and then a marker into each partition.
So any one marker proves the commit, and so does a frame of the journal. It does not matter whether
the log still shows the loss, or a broker has given the marker's offset to a new record.
"""

from collections.abc import Collection

from cursus.replay.changes.storage_state import PartitionKey
from inspect_db.salvage.commits.runs import ABORT, COMMIT, NO_MARKER
from inspect_db.salvage.commits.survey import Survey
from inspect_db.salvage.metadata.transactions import COMMIT_STATES, Journal


def prove_commits(
    survey: Survey, key: PartitionKey, journal: Journal, known_commits: Collection[int]
) -> set[int]:
    """Return the transactions without a marker in this log whose commit other files show."""
    runs = survey.runs[key]
    unmarked = set(runs["transaction"][runs["marker"] == NO_MARKER].tolist())
    proven = unmarked.intersection(known_commits)
    contradicted = {
        transaction
        for transaction in unmarked
        if journal.states.get(survey.numbers.decode(transaction)) not in {None, *COMMIT_STATES}
    }
    for partition, run in survey.find_runs(list(unmarked)):
        # After a marker in the same log, the epoch was used again, for another transaction.
        if run.marker == ABORT or (run.marker == COMMIT and partition == key):
            contradicted.add(run.transaction)
        elif run.marker == COMMIT:
            proven.add(run.transaction)
    return proven - contradicted
