"""Carry out the plan of a restore: create topics and groups, send the records, and verify them.

Each step is idempotent, so running the restore again continues an interrupted one.

A restore sends a *salvage* (records saved from damaged storage) to a new broker. For each
partition, ``log`` is the saved data, and ``held`` says how much of it the broker has: up to
``held.end``, of which ``held.compared`` records were verified. ``held`` is ``None`` if the topic's
access policy has prevented that comparison. A topic's ``wanted`` definition is the planned one.
``plan.whole`` says that nothing is missing from the restore.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from typing import Final

from cursus.client import BrokerFailed, Client, InvalidRequest, NotFound
from cursus.client.network.requests import LazyConnection, run_pipelined
from cursus.console.terminal import counted
from cursus.formats.recovery.salvage_report import SavedGroup
from cursus.formats.topic_pattern import is_pattern
from cursus.restore import records
from cursus.restore.plan import PartitionPlan, Plan, TopicPlan
from cursus.restore.source import Progress, RestoreError, no_progress
from cursus.restore.topics import settings_of, temporary_access

#: The number of partitions that are restored at the same time.
_CONNECTIONS: Final = 8


async def execute(client: Client, plan: Plan, progress: Progress = no_progress) -> None:
    """Restore everything in ``plan``, and read it back. This can add notes to the plan.

    Raises :class:`RestoreError` or a ``CursusError``.
    """
    for topic in plan.topics:
        uncompared = [item for item in topic.partitions if item.held is None]
        if uncompared and topic.existing is not None:
            async with temporary_access(client, topic.existing):
                for item in uncompared:
                    item.held = await records.compare(client, item.log, topic.existing, no_progress)
    async with AsyncExitStack() as stack:
        connections = [LazyConnection(client) for _ in range(_CONNECTIONS)]
        for connection in connections:
            stack.push_async_callback(connection.close)
        for topic in plan.topics:
            async with temporary_access(client, topic.wanted):
                for group in [item for item in plan.groups if item.topic == topic.wanted.name]:
                    await _register_group(client, plan, group)
                await _restore_topic(client, connections, plan, topic, progress)
    for group in [item for item in plan.groups if is_pattern(item.topic)]:
        await _register_group(client, plan, group)
    for topic in plan.topics:
        await _verify_topic(client, topic)


async def _register_group(client: Client, plan: Plan, group: SavedGroup) -> None:
    """Register a group. If the broker rejects it, record it in the plan as left out."""
    count = group.partitions if is_pattern(group.topic) else None
    try:
        await client.register_group(group.group, group.topic, partition_count=count)
    except (BrokerFailed, InvalidRequest, NotFound) as error:
        exists = group.group in await client.groups()
        if exists and (await client.group(group.group)).topic_name == group.topic:
            return  # it has fewer partitions, which the plan has reported
        plan.left_out.append(f"group {group.group} on {group.topic}: {error.message}")
        plan.groups.remove(group)
        plan.whole = False
        # Drop the group from the plan's three lists of offsets: from a backup (``dated``), last
        # readable (``unproven``) and exact (``positions``).
        plan.dated = [item for item in plan.dated if item.group != group.group]
        plan.unproven = [item for item in plan.unproven if item.group != group.group]
        if plan.positions is not None:
            plan.positions = [item for item in plan.positions if item.group != group.group]


async def _restore_topic(
    client: Client,
    connections: Sequence[LazyConnection],
    plan: Plan,
    topic: TopicPlan,
    progress: Progress,
) -> None:
    """Send and verify the records and snapshots of one topic."""
    were_empty = not any(item.end for item in topic.partitions)

    async def send_records(connection: LazyConnection, item: PartitionPlan) -> None:
        log, held = item.log, item.held
        assert held is not None
        if held.end < log.records:
            sent = await records.send(client, connection, log, held, progress)
            if await records.reads_back(client, connection, log, sent, progress):
                held.compared = held.end
            else:
                held = item.held = await records.compare(client, log, topic.wanted, no_progress)
        item.end = held.end

    async def send_snapshots(connection: LazyConnection, item: PartitionPlan) -> None:
        await item.snapshots.send(client, connection, progress, first_time=were_empty)

    await _for_each_partition(connections, send_records, topic.partitions)
    await _for_each_partition(
        connections,
        send_snapshots,
        [partition for partition in topic.partitions if partition.snapshots.count],
    )
    removed = sum(item.end - item.held.compared for item in topic.partitions if item.held)
    if removed:
        plan.whole = False
        plan.notes.append(
            f"{topic.wanted.name}: retention or compaction has already removed "
            f"{counted(removed, 'restored record')}"
        )


async def _for_each_partition(
    connections: Sequence[LazyConnection],
    work: Callable[[LazyConnection, PartitionPlan], Awaitable[None]],
    partitions: Sequence[PartitionPlan],
) -> None:
    """Work on one partition for each connection, so that the client and the broker rarely wait."""
    remaining = iter(partitions)

    async def process_remaining(connection: LazyConnection) -> None:
        for item in remaining:
            await work(connection, item)

    await run_pipelined(process_remaining, connections[: len(partitions)])


async def _verify_topic(client: Client, topic: TopicPlan) -> None:
    """Compare the settings and the counts once more, after all changes."""
    name = topic.wanted.name
    description = await client.describe(name)
    if settings_of(description.definition) != settings_of(topic.wanted):
        raise RestoreError(f"{name} does not have the planned settings on the broker")
    counts = {item.log.partition: item.log.records for item in topic.partitions}
    for item in description.partitions:
        if item.hwm != (count := counts.get(item.id, 0)):
            raise RestoreError(
                f"{name} partition {item.id} ends at offset {item.hwm}, but the salvage has "
                f"{counted(count, 'record')}"
            )
