"""Commit consumer offsets, for ``cursus offset reset`` and ``inspect-db recover``.

The protocol accepts a commit only from a member of the group, so these functions join it.
"""

from collections import defaultdict
from collections.abc import Mapping

from cursus.client import Client, Consumer
from cursus.formats.recovery.positions import Position
from cursus.restore.plan import Plan


async def commit_offsets(
    client: Client, group: str, topic: str, offsets: Mapping[int, int]
) -> None:
    """Join a group that has no members, commit ``offsets`` by partition, and leave."""
    # This consumer only commits. With another ``reset``, it would warn about skipping records if
    # the old offset is no longer in the log.
    consumer = Consumer(client, topic, group=group, commit=None, reset="error")
    consumer._only_commits = True
    async with consumer:
        await consumer.commit(offsets)


async def commit_exact_positions(client: Client, plan: Plan) -> list[Position]:
    """Commit and return the positions of an executed ``plan`` that need no decision.

    Where a group had read beyond the end of a log, even an exact offset may skip new records.
    """
    positions = [
        item for item in plan.positions or () if item.topic not in plan.topics_committed_past_end
    ]
    batches: dict[tuple[str, str], dict[int, int]] = defaultdict(dict)
    for item in positions:
        batches[item.group, item.topic][item.partition] = item.offset
    for (group, topic), offsets in batches.items():
        await commit_offsets(client, group, topic, offsets)
    return positions
