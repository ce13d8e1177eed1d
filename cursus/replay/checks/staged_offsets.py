"""Add the offsets that transactions hold in the transaction journal to the consumer groups.

A transaction *stages* the offsets that it will commit for a group. The replay of
``__consumer_offsets`` does not see them while they are only in the journal. A later upstream
release can have even those of a finished commit only there.

Source: docs/spec/later-generations.md, section 3.
"""

from collections.abc import Collection
from dataclasses import replace

from cursus.replay.checks.consumer_state import ConsumerResult
from cursus.replay.checks.transactions import JournalReplay


def with_staged_offsets(
    result: ConsumerResult, journal: JournalReplay, states: Collection[str]
) -> ConsumerResult:
    """Return a copy, with each offset raised to what the transactions in these states hold."""
    groups = {
        name: replace(
            group,
            offsets={topic: dict(offsets) for topic, offsets in group.offsets.items()},
            revisions=dict(group.revisions),
        )
        for name, group in result.groups.items()
    }
    for transaction in journal.transactions.values():
        if transaction.expired or transaction.state not in states:
            continue
        for item in transaction.offsets:
            group = groups.get(item.group)
            if group is not None and group.epoch == item.registration_epoch:
                group.revisions.setdefault(item.topic, 0)
                offsets = group.offsets.setdefault(item.topic, {})
                offsets[item.partition] = max(item.offset, offsets.get(item.partition, 0))
    return replace(result, groups=groups)
