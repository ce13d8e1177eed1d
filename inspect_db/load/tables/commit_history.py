"""Summarise the commits of each group, for :mod:`inspect_db.load.tables.consumers`.

Each commit is stored as a *snapshot* of the group's offsets for one topic, with a revision number.
A *history* is all snapshots of one group, topic and epoch, and a *run* is a sequence of its
consecutive revisions in which no offset falls. A revision is *disputed* if it occurs twice with
different offsets.

Unlike the startup check, a summary covers every snapshot outside deleted segments, even if a broker
rejects or ignores it.

A *loss* is a committed offset that a lower commit or a new epoch has replaced. A *tombstone* is the
record that deletes a group. ``located`` is a run together with its position in the log, and a run
has the offsets of its ``first`` and ``last`` snapshot and their times, ``began`` and ``ended``.
"""

from __future__ import annotations

from collections.abc import Iterator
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
    current: bool


#: A partition, its old commit and its new one.
Loss = tuple[int, Commit, Commit]


@dataclass(slots=True)
class Commits:
    """The number of different revisions in one history, and the time of its latest snapshot."""

    count: int = 0
    last: int | None = None
    disputed: bool = False


@dataclass(slots=True)
class Summaries:
    """The summaries of all histories.

    ``disputed`` has the segment and position of each snapshot whose revision also occurs with other
    offsets, and ``disputed_topics`` has their groups and topics. These have no ``losses``.
    """

    commits: dict[HistoryKey, Commits] = field(default_factory=dict)
    disputed: list[tuple[int, int]] = field(default_factory=list)
    disputed_topics: set[tuple[str, str]] = field(default_factory=set)
    losses: dict[tuple[str, str], list[Loss]] = field(default_factory=dict)


def summarise_commits(snapshots: Snapshots, registered: dict[str, Registration]) -> Summaries:
    """Count the commits, and find disputed revisions and lost offsets.

    ``registered`` has the last registration of each group.
    """
    summaries = Summaries()
    for group_and_topic, history_keys in groupby(
        sorted(snapshots.histories), key=lambda name: name[:2]
    ):
        runs = (run for name in history_keys for run in _count_runs(snapshots, name, summaries))
        losses = list(
            _find_losses(runs, registered.get(group_and_topic[0], Registration(0, False)))
        )
        if losses and group_and_topic not in summaries.disputed_topics:
            summaries.losses[group_and_topic] = losses
    return summaries


def _count_runs(snapshots: Snapshots, name: HistoryKey, summaries: Summaries) -> Iterator[Run]:
    """Yield the runs of a history in revision order, and add them to ``summaries``."""
    commits = Commits()
    for duplicates in snapshots.histories[name].by_revision(
        lambda located: located.state != "deleted"
    ):
        first = duplicates[0].run
        commits.count += first.count
        if not all(same_offsets(first, located.run) for located in duplicates[1:]):
            commits.disputed = True
            summaries.disputed += (located.order for located in duplicates)
            summaries.disputed_topics.add(name[:2])
        for located in duplicates:
            ended = located.run.ended
            commits.last = ended if commits.last is None else max(commits.last, ended)
            yield located.run
    if commits.count:
        summaries.commits[name] = commits


def _find_losses(runs: Iterator[Run], registered: Registration) -> Iterator[Loss]:
    """Find the committed offsets that a lower commit or a new epoch has replaced.

    A new epoch begins without offsets, however high its first commit is. If the group has not
    committed an offset for the partition since ``registered``, the new offset is missing.
    """
    last: dict[int, Commit] = {}
    previous: Run | None = None
    for run in runs:
        if previous is not None and not _continues(previous, run):
            last.update(_last_commits(previous))
            for partition, offset in zip(run.partitions, run.first, strict=True):
                before = last.get(partition)
                if (
                    before
                    and before.offset
                    and (offset < before.offset or run.epoch > before.epoch)
                ):
                    yield partition, before, Commit(run.epoch, offset, run.began)
        previous = run
    if previous is not None and (last or registered.epoch > previous.epoch):
        last.update(_last_commits(previous))
    for partition, before in last.items():
        if registered.epoch > before.epoch and (before.offset or registered.current):
            yield partition, before, Commit(registered.epoch, None, None)


def _continues(previous: Run, run: Run) -> bool:
    """Return whether ``run`` follows ``previous`` in the same epoch, without a lower offset."""
    same = (run.epoch, run.partitions) == (previous.epoch, previous.partitions)
    return same and all(map(le, previous.last, run.first))


def _last_commits(run: Run) -> Iterator[tuple[int, Commit]]:
    ended = run.ended
    for partition, offset in zip(run.partitions, run.last, strict=True):
        yield partition, Commit(run.epoch, offset, ended)
