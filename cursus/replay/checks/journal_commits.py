"""Collect the highest offset that each group has committed in transactions.

``journal_scan`` passes every frame of the transaction journal to :func:`add_commit`. The result
shows commits that ``__consumer_offsets`` has lost. A group gets a new *epoch* each time it is
registered.

A broker needs only the last frame of each transactional ID. But the earlier frames still prove
their commits, until a compaction of the journal removes them.

This module also decides whether such a commit still applies to its group, or belongs to a
registration that has been deleted since.

Source: docs/spec/README.md, decision 65; docs/spec/consumer-metadata.md, section 7.7.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from cursus.formats.metadata.journal import Transaction
from cursus.replay.checks.consumer_state import ConsumerResult


def epoch_of_commit(captured_epoch: int) -> int:
    """Return the group epoch that a commit in the journal counts for.

    Epoch 0 means that the broker did not capture the epoch, and committed for whichever
    registration was live. That is certain only if the group has had just one. So such a commit
    counts for epoch 1. Applied to a later registration, it could make the group skip records.
    """
    return captured_epoch or 1


def commit_applies(captured_epoch: int, group_epoch: int) -> bool:
    """Is a commit for the registration ``group_epoch``, or for a later one that has been lost?"""
    return epoch_of_commit(captured_epoch) >= group_epoch


@dataclass(slots=True)
class GroupCommits:
    """The commits for the latest registration of a group, by topic and partition.

    ``epoch`` is 0 if the journal does not say which registration that is. ``position`` is that of
    the last frame with such a commit.
    """

    epoch: int
    position: int = 0
    offsets: dict[tuple[str, int], int] = field(default_factory=dict)

    def are_valid_for(self, name: str, consumers: ConsumerResult) -> bool:
        """Do these commits apply to the group ``name``, as ``__consumer_offsets`` shows it?"""
        if group := consumers.groups.get(name):
            return commit_applies(self.epoch, group.epoch)
        return epoch_of_commit(self.epoch) > consumers.deleted.get(name, 0)


def add_commit(groups: dict[str, GroupCommits], transaction: Transaction, position: int) -> None:
    """Add the offsets of the frame at ``position``, if it is a finished commit."""
    if transaction.state != "committed":
        return
    # Only the commits for the highest epoch of each group are kept.
    for item in transaction.offsets:
        group = groups.get(item.group)
        if group is None or group.epoch < item.registration_epoch:
            group = groups[item.group] = GroupCommits(item.registration_epoch)
        if group.epoch == item.registration_epoch:
            group.position = position
            key = (item.topic, item.partition)
            if item.offset > group.offsets.get(key, -1):
                group.offsets[key] = item.offset
