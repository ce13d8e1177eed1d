"""Summarise the commits of each group, for :mod:`inspect_db.load.tables.consumers`.

Each commit is stored as a *snapshot* of the group's offsets for one topic, with a revision number.
Registering a group begins a new epoch, and a tombstone deletes the group. A *life* consists of the
epochs through which a group has kept its offsets, because it has only grown (``group_lives``). A
*history* is all snapshots of one group, topic and epoch. For one partition, it could be::

    revision   1    2    3    4    5
    offset     10   20   30   5    15

Snapshots arrive here as *runs* of consecutive revisions in which no offset falls: 1 to 3, and 4 to
5. A run has the offsets of its ``first`` and ``last`` snapshot, and their times, ``began`` and
``ended``. So a *loss* of progress, here from 30 to 5, can occur only between two runs. A new life
is a loss too.

A revision is *disputed* if it occurs twice with different offsets. The true sequence of commits is
then unknown, so no losses are reported for that group and topic.

A summary covers every snapshot outside deleted segments, even if a broker rejects or ignores it.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from itertools import groupby
from operator import le
from typing import NamedTuple

from cursus.replay.checks.consumer_history import HistoryKey, same_offsets
from cursus.replay.checks.consumer_state import Snapshots
from cursus.replay.rows.snapshot_runs import Run


class Commit(NamedTuple):
    """A committed offset and the time of its commit. Both are ``None`` if there was no commit."""

    epoch: int
    offset: int | None
    committed_at: int | None


class Registration(NamedTuple):
    """The epoch in which a group was last registered, and whether no tombstone has ended it."""

    epoch: int
    is_live: bool


#: A partition, its old commit and its new one.
Loss = tuple[int, Commit, Commit]
#: For each group, the epochs that began with a growth, each with the first epoch of its life.
Growths = Mapping[str, Mapping[int, int]]


@dataclass(slots=True)
class Commits:
    """The number of different revisions in one history, and the time of its latest snapshot."""

    count: int = 0
    last: int | None = None
    has_conflict: bool = False


@dataclass(slots=True)
class Summaries:
    """The summaries of all histories.

    ``conflicting_snapshots`` has the segment and position of each snapshot whose revision also
    occurs with other offsets, and ``conflicting_topics`` has their groups and topics. These have no
    ``losses``.
    """

    commits: dict[HistoryKey, Commits] = field(default_factory=dict)
    conflicting_snapshots: list[tuple[int, int]] = field(default_factory=list)
    conflicting_topics: set[tuple[str, str]] = field(default_factory=set)
    losses: dict[tuple[str, str], list[Loss]] = field(default_factory=dict)


def summarise_commits(
    snapshots: Snapshots, last_registrations: dict[str, Registration], growths: Growths
) -> Summaries:
    """Count the commits, and find disputed revisions and lost offsets."""
    summaries = Summaries()
    for (group, topic), history_keys in groupby(
        sorted(snapshots.histories), key=lambda key: key[:2]
    ):
        runs = (
            run for key in history_keys for run in _iter_and_count_runs(snapshots, key, summaries)
        )
        registration = last_registrations.get(group, Registration(epoch=0, is_live=False))
        losses = list(_find_losses(runs, registration, growths.get(group, {})))
        if losses and (group, topic) not in summaries.conflicting_topics:
            summaries.losses[group, topic] = losses
    return summaries


def _iter_and_count_runs(
    snapshots: Snapshots, history_key: HistoryKey, summaries: Summaries
) -> Iterator[Run]:
    """Yield the runs of a history in revision order, and add them to ``summaries``."""
    commits = Commits()
    for duplicates in snapshots.histories[history_key].by_revision(
        lambda stored_run: stored_run.state != "deleted"
    ):
        first = duplicates[0].run
        commits.count += first.count
        if not all(same_offsets(first, stored_run.run) for stored_run in duplicates[1:]):
            commits.has_conflict = True
            summaries.conflicting_snapshots += (stored_run.order for stored_run in duplicates)
            summaries.conflicting_topics.add(history_key[:2])
        for stored_run in duplicates:
            ended = stored_run.run.ended
            commits.last = ended if commits.last is None else max(commits.last, ended)
            yield stored_run.run
    if commits.count:
        summaries.commits[history_key] = commits


def _find_losses(
    runs: Iterator[Run], registration: Registration, growths: Mapping[int, int]
) -> Iterator[Loss]:
    """Find the committed offsets that a lower commit or a new life has replaced.

    A new life begins without offsets, however high its first commit is. If the group has not
    committed an offset for the partition since ``registration``, the new offset is missing. Such a
    loss lies between the last epoch of the old life and the first epoch of the new one.
    """
    last_epochs = {first: epoch for epoch, first in sorted(growths.items())}

    def at_end_of_life(commit: Commit) -> Commit:
        first_epoch = growths.get(commit.epoch, commit.epoch)
        return commit._replace(epoch=last_epochs.get(first_epoch, commit.epoch))

    last_commits: dict[int, Commit] = {}
    previous: Run | None = None
    for run in runs:
        if previous is not None and not _continues(previous, run):
            last_commits.update(_last_commits(previous))
            life = growths.get(run.epoch, run.epoch)
            for partition, offset in zip(run.partitions, run.first, strict=True):
                old_commit = last_commits.get(partition)
                if old_commit is None or not old_commit.offset:
                    continue  # there was no progress to lose
                if life > old_commit.epoch:
                    yield partition, at_end_of_life(old_commit), Commit(life, offset, run.began)
                elif offset < old_commit.offset:
                    yield partition, old_commit, Commit(run.epoch, offset, run.began)
        previous = run
    # Also report the partitions that have no commit since the last registration.
    life = growths.get(registration.epoch, registration.epoch)
    if previous is not None and (last_commits or life > previous.epoch):
        last_commits.update(_last_commits(previous))
    for partition, old_commit in last_commits.items():
        if life > old_commit.epoch and (old_commit.offset or registration.is_live):
            yield partition, at_end_of_life(old_commit), Commit(life, None, committed_at=None)


def _continues(previous: Run, run: Run) -> bool:
    """Return whether ``run`` follows ``previous`` in the same epoch, without a lower offset."""
    same = (run.epoch, run.partitions) == (previous.epoch, previous.partitions)
    return same and all(map(le, previous.last, run.first))


def _last_commits(run: Run) -> Iterator[tuple[int, Commit]]:
    ended = run.ended
    for partition, offset in zip(run.partitions, run.last, strict=True):
        yield partition, Commit(run.epoch, offset, ended)
