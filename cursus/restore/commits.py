"""Commit consumer offsets, for ``cursus restore``, ``cursus offset reset`` and a recovery.

The protocol accepts a commit only from a member of the group, so these functions join it.
"""

import asyncio
from collections import defaultdict
from collections.abc import Mapping
from typing import Final

from msgspec import structs

from cursus.client import Client, PermissionDenied
from cursus.client.consumer.commits import Committer
from cursus.client.consumer.membership import Membership
from cursus.client.consumer.subscription import Subscription
from cursus.client.loop_affinity import cancel_and_wait
from cursus.restore.plan import Plan
from cursus.restore.topics import temporary_access
from cursus.wire.arguments import RESET_FIELD

_HEARTBEAT_SECONDS: Final = 3.0
_LEAVE_SECONDS: Final = 5.0


async def commit_offsets(
    client: Client, group: str, topic: str, offsets: Mapping[int, int], *, is_restored: bool = False
) -> None:
    """Join a group that has no members, commit ``offsets`` by partition, and leave.

    Unlike a consumer, this accepts a group on a pattern, and an offset beyond the end of the log.
    The broker records the commit as a reset, and whether it ``is_restored`` from saved offsets.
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
    membership.commit_fields = {RESET_FIELD: "restore" if is_restored else "true"}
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
    batches: dict[str, dict[str, dict[int, int]]] = defaultdict(lambda: defaultdict(dict))
    for item in plan.positions or ():
        if item.topic not in plan.topics_committed_past_end:
            batches[item.topic][item.group][item.partition] = item.offset
    done = set()
    for topic in (it.definition for it in plan.topics if it.definition.name in batches):
        async with temporary_access(client, topic):
            for group, offsets in batches[topic.name].items():
                if obstacle := await _advance_group(client, group, topic.name, offsets):
                    plan.left_out.append(f"the offsets of group {group}, because {obstacle}")
                else:
                    done.add((group, topic.name))
    plan.positions = plan.positions and [
        structs.replace(it, committed=it.offset) if (it.group, it.topic) in done else it
        for it in plan.positions
    ]


async def _advance_group(
    client: Client, group: str, topic: str, offsets: Mapping[int, int]
) -> str | None:
    """Bring a group to at least these offsets, or return why that is impossible.

    The group can be further on if an earlier run has committed them.
    """
    try:
        status = await client.group(group)
        if max(offsets) >= status.partition_count:
            return f"it does not read all partitions of {topic}"
        current = {it: await client.committed(group, topic, it) for it in offsets}
        if status.members:
            return "it has members" if any(current[it] < offsets[it] for it in offsets) else None
        if pending := {it: offset for it, offset in offsets.items() if current[it] <= offset}:
            await commit_offsets(client, group, topic, pending, is_restored=True)
    except PermissionDenied as error:
        return f"this client may not commit them: {error.message}"
    return None
