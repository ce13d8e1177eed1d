"""Collect the highest offset that each group has committed in transactions.

A transaction can commit consumer offsets. They are then stored twice: in ``__consumer_offsets``,
and in a *frame* (one entry) of the transaction journal. If the journal shows that a group committed
offset 90, but ``__consumer_offsets`` has only 70, that topic has lost a commit. For this
comparison, ``journal_scan`` passes every frame to :func:`add_commit`, including the frames that
later ones have replaced.

The difference is harmless if the group was deleted and registered again in between. Each
registration has a higher *epoch*, and the journal records the epoch for which a commit was made.
The other functions use it to decide whether a commit still applies. A growth also raises the epoch,
but the group keeps its offsets, so earlier commits of the same life apply (``group_lives``).

Source: docs/spec/README.md, decision 65; docs/spec/consumer-metadata.md, section 7.7.
"""

from dataclasses import dataclass, field

from cursus.formats.metadata.journal import Transaction
from cursus.replay.checks.consumer_state import ConsumerResult


def epoch_of_commit(captured_epoch: int) -> int:
    """Return the group epoch that a commit in the journal counts for.

    ``captured_epoch`` is the epoch in the journal, or 0 if the broker recorded none. Such a commit
    can be attributed only if the group has been registered just once, so it counts for epoch 1.
    Applied to a later registration, it could make the group skip records.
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
            return commit_applies(self.epoch, consumers.lives.find_first_epoch(name, group.epoch))
        # The group does not exist. Unless it was deleted after the commits, it has been lost.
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
