"""Commit consumer offsets, for ``cursus offset reset`` and ``inspect-db recover``.

The protocol accepts a commit only from a member of the group, so these functions join it.
"""

import asyncio
from collections import defaultdict
from collections.abc import Mapping
from typing import Final

from msgspec import structs

from cursus.client import Client
from cursus.client.consumer.commits import Committer
from cursus.client.consumer.membership import Membership
from cursus.client.consumer.subscription import Subscription
from cursus.client.loop_affinity import cancel_and_wait
from cursus.restore.plan import Plan

_HEARTBEAT_SECONDS: Final = 3.0
_LEAVE_SECONDS: Final = 5.0


async def commit_offsets(
    client: Client, group: str, topic: str, offsets: Mapping[int, int]
) -> None:
    """Join a group that has no members, commit ``offsets`` by partition, and leave.

    Unlike a consumer, this accepts a group on a pattern, and an offset beyond the end of the log.
    """
    membership = Membership(
        client,
        topic,
        group,
        _HEARTBEAT_SECONDS,
        before_join=_do_nothing,
        on_assignment=_do_nothing,
        on_failure=lambda _error: None,  # the commit fails too
        in_use=(),
    )
    subscription = Subscription(client, topic, group, until_end=False)
    committer = Committer(subscription, membership, states={}, interval=None)
    try:
        await membership.start()
        await committer.commit_owned(offsets, client.timeout)
    finally:
        await cancel_and_wait(membership.stop())
        await membership.leave(asyncio.get_running_loop().time() + _LEAVE_SECONDS)


async def _do_nothing(*_arguments: object) -> None:
    """Serve the callbacks of a member that reads no partition."""


async def commit_exact_positions(client: Client, plan: Plan) -> None:
    """Commit the positions of an executed ``plan`` that need no decision, and mark them in it.

    Where a group had read beyond the end of a log, even an exact offset may skip new records.
    """
    batches: dict[tuple[str, str], dict[int, int]] = defaultdict(dict)
    for item in plan.positions or ():
        if item.topic not in plan.topics_committed_past_end:
            batches[item.group, item.topic][item.partition] = item.offset
    for (group, topic), offsets in batches.items():
        await commit_offsets(client, group, topic, offsets)
    plan.positions = plan.positions and [
        structs.replace(it, committed=it.offset) if (it.group, it.topic) in batches else it
        for it in plan.positions
    ]
