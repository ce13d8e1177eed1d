"""Carry out the plan of a restore: create topics and groups, send the records, and verify them.

Each step is idempotent, so running the restore again continues an interrupted one.

A restore sends a *salvage* (records saved from damaged storage) to a new broker. The plan lists its
topics and groups, and collects notes for the operator. For each partition, ``log`` is the saved
data, and ``on_broker`` says how much of it the broker already has. An event-sourcing partition also
has *snapshots*, the saved states of its keys, which are sent after the events.

The access policy of a topic may exclude this client. ``temporary_access`` creates or alters the
topic so that it admits the client, and sets the intended policy at the end of its block.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from typing import Final

from cursus.client import BrokerFailed, Client, InvalidRequest, NotFound
from cursus.client.network.requests import LazyConnection, run_pipelined
from cursus.console.terminal import format_quantity
from cursus.formats.metadata.topic_changes import settings_of
from cursus.formats.recovery.salvage_report import SavedGroup
from cursus.formats.topic_pattern import is_pattern
from cursus.restore import records
from cursus.restore.plan import PartitionPlan, Plan, TopicPlan
from cursus.restore.source import Progress, RestoreError, no_progress
from cursus.restore.topics import temporary_access

#: The number of partitions that are restored at the same time.
_CONNECTIONS: Final = 8


async def execute(client: Client, plan: Plan, progress: Progress = no_progress) -> None:
    """Restore everything in ``plan``, and read it back. This can add notes to the plan.

    Raises :class:`RestoreError` or a ``CursusError``.
    """
    for topic in plan.topics:
        await _compare_protected_partitions(client, topic)
    async with AsyncExitStack() as stack:
        connections = [LazyConnection(client) for _ in range(_CONNECTIONS)]
        for connection in connections:
            stack.push_async_callback(connection.close)
        for topic in plan.topics:
            async with temporary_access(client, topic.definition):
                for group in [item for item in plan.groups if item.topic == topic.definition.name]:
                    await _register_group(client, plan, group)
                await _restore_topic(client, connections, plan, topic, progress)
    for group in [item for item in plan.groups if is_pattern(item.topic)]:
        await _register_group(client, plan, group)
    for topic in plan.topics:
        await _verify_topic(client, topic)


async def _compare_protected_partitions(client: Client, topic: TopicPlan) -> None:
    """Compare the logs that the planner could not read, because of the topic's access policy."""
    uncompared = [partition for partition in topic.partitions if partition.on_broker is None]
    if uncompared and topic.existing is not None:
        async with temporary_access(client, topic.existing):
            for partition in uncompared:
                partition.on_broker = await records.compare(
                    client, partition.log, topic.existing, no_progress
                )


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
        plan.is_complete = False
        # Drop the group from all three lists of committed offsets.
        plan.fallback_positions = [
            item for item in plan.fallback_positions if item.group != group.group
        ]
        plan.unproven_positions = [
            item for item in plan.unproven_positions if item.group != group.group
        ]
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
    were_empty = not any(partition.broker_end_offset for partition in topic.partitions)

    async def send_records(connection: LazyConnection, partition: PartitionPlan) -> None:
        log, on_broker = partition.log, partition.on_broker
        assert on_broker is not None
        if on_broker.end < log.end_offset:
            sent_digests = await records.send(client, connection, log, on_broker, progress)
            if await records.matches_digests(client, connection, log, sent_digests, progress):
                on_broker.verified_count = on_broker.end
            else:
                # The hashes also differ if retention or compaction has removed records. Comparing
                # record by record tolerates that, and raises an error for a real difference.
                on_broker = partition.on_broker = await records.compare(
                    client, log, topic.definition, no_progress
                )
        partition.broker_end_offset = on_broker.end

    async def send_snapshots(connection: LazyConnection, partition: PartitionPlan) -> None:
        await partition.snapshots.send(client, connection, progress, first_time=were_empty)

    await _for_each_partition(connections, send_records, topic.partitions)
    await _for_each_partition(
        connections,
        send_snapshots,
        [partition for partition in topic.partitions if partition.snapshots.count],
    )
    removed = sum(
        partition.broker_end_offset - partition.on_broker.verified_count
        for partition in topic.partitions
        if partition.on_broker
    )
    if removed:
        plan.is_complete = False
        plan.notes.append(
            f"{topic.definition.name}: retention or compaction has already removed "
            f"{format_quantity(removed, 'restored record')}"
        )


async def _for_each_partition(
    connections: Sequence[LazyConnection],
    work: Callable[[LazyConnection, PartitionPlan], Awaitable[None]],
    partitions: Sequence[PartitionPlan],
) -> None:
    """Work on one partition for each connection, so that the client and the broker rarely wait."""
    remaining = iter(partitions)

    async def process_remaining(connection: LazyConnection) -> None:
        for partition in remaining:
            await work(connection, partition)

    await run_pipelined(process_remaining, connections[: len(partitions)])


async def _verify_topic(client: Client, topic: TopicPlan) -> None:
    """Compare the settings and the counts once more, after all changes."""
    name = topic.definition.name
    description = await client.describe(name)
    if settings_of(description.definition) != settings_of(topic.definition):
        raise RestoreError(f"{name} does not have the planned settings on the broker")
    counts = {partition.log.partition: partition.log.end_offset for partition in topic.partitions}
    for partition in description.partitions:
        if partition.hwm != (count := counts.get(partition.id, 0)):
            raise RestoreError(
                f"{name} partition {partition.id} ends at offset {partition.hwm}, "
                f"but the salvage has {format_quantity(count, 'record')}"
            )
