"""The highest offsets that the finished commits in the journal have given each group.

A broker needs only the last frame of each transactional ID. But the earlier frames still prove
their commits, until a compaction of the journal removes them.

Source: docs/spec/README.md, decision 65.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from cursus.formats.metadata.journal import Transaction


@dataclass(slots=True)
class GroupCommits:
    """The commits for the latest registration of a group, by topic and partition.

    ``epoch`` is 0 if the journal does not say which registration that is. ``position`` is that of
    the last frame with such a commit.
    """

    epoch: int
    position: int = 0
    offsets: dict[tuple[str, int], int] = field(default_factory=dict)


def add_commit(groups: dict[str, GroupCommits], state: Transaction, position: int) -> None:
    """Add the offsets of the frame at ``position``, if it is a finished commit."""
    for item in state.offsets if state.state == "committed" else ():
        group = groups.get(item.group)
        if group is None or group.epoch < item.registration_epoch:
            group = groups[item.group] = GroupCommits(item.registration_epoch)
        if group.epoch == item.registration_epoch:
            key, group.position = (item.topic, item.partition), position
            if item.offset > group.offsets.get(key, -1):
                group.offsets[key] = item.offset
