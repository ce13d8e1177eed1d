"""``cursus perf``: measure how fast a broker accepts records, sends records and commits offsets."""

import time

import click

from cursus.cli import option_types
from cursus.cli.help_layout import Group
from cursus.cli.output import json_option, print_result
from cursus.cli.target import Target, acks_option, run_with_client, target_options
from cursus.cli.typos import open_consumer
lazy from cursus.client import Client, Consumer, NotFound, Producer
lazy from cursus.formats.record import MAX_RECORD_BYTES


@click.group(cls=Group)
def perf() -> None:
    """Measure how fast a broker accepts records, sends records and commits offsets."""


def _compute_rates(operation: str, count: int, size: int, started: float) -> dict[str, object]:
    seconds = time.perf_counter() - started
    return {
        "what": operation,
        "count": count,
        "seconds": round(seconds, 3),
        "per_second": round(count / seconds),
        "mebibytes_per_second": round(count * size / seconds / (1 << 20), 1),
    }


@perf.command("produce")
@click.argument("topic")
@click.option(
    "--count",
    type=click.IntRange(0),
    metavar="N",
    default=100_000,
    show_default=True,
    help="Number of records.",
)
@click.option(
    "--size",
    type=option_types.BYTES,
    default=100,
    show_default=True,
    help="Size of each record, such as 100 (bytes) or 1KiB.",
)
@acks_option
@target_options
@json_option
def perf_produce(
    topic: str, count: int, size: int, acks: str, target: Target, as_json: bool
) -> None:
    """Measure how fast the broker accepts records.

    The records stay in the topic, so use a topic that you can delete afterwards.

    \b
    Example:
      cursus perf produce scratch --count 10000 --size 1KiB
    """
    if not 0 <= size <= MAX_RECORD_BYTES:
        raise click.UsageError(f"--size must be between 0 and {MAX_RECORD_BYTES:,} bytes")

    async def work(client: Client) -> None:
        value = b"x" * size
        started = time.perf_counter()
        async with Producer(client, acks=acks) as producer:  # type: ignore[arg-type]
            for _ in range(count):
                await producer.put(topic, value)
        print_result(_compute_rates("produce", count, size, started), as_json)

    run_with_client(target, work)


@perf.command("consume")
@click.argument("topic")
@target_options
@json_option
def perf_consume(topic: str, target: Target, as_json: bool) -> None:
    """Measure how fast the broker returns all records of a topic.

    \b
    Example:
      cursus perf consume scratch
    """

    async def work(client: Client) -> None:
        count = size = 0
        started = time.perf_counter()
        async with Consumer(client, topic, until="end") as consumer:
            while records := await consumer.get_many():
                count += len(records)
                size += sum(len(record.value) for record in records)
        print_result(_compute_rates("consume", count, size // max(count, 1), started), as_json)

    run_with_client(target, work)


@perf.command("commit")
@click.argument("topic")
@click.option(
    "--group",
    required=True,
    help="Group to commit offsets for. The command increases the group's offset in partition 0 by "
    "--count, so that partition needs as many unread records.",
)
@click.option(
    "--count",
    type=click.IntRange(0),
    metavar="N",
    default=1000,
    show_default=True,
    help="Number of commits.",
)
@target_options
@json_option
def perf_commit(topic: str, group: str, count: int, target: Target, as_json: bool) -> None:
    """Measure how fast the broker commits offsets, one after another.

    Offsets cannot be moved back, so use a group that no application needs.

    \b
    Example:
      cursus perf commit scratch --group scratch-reader --count 500
    """

    async def work(client: Client) -> None:
        # Check before joining, which would create the group.
        log_offsets = (await client.offsets(topic))[0]
        try:
            first = await client.committed(group, topic, 0)
        except NotFound:
            first = 0
        first = max(first, log_offsets.earliest)
        if count > (available := log_offsets.latest - first):
            raise click.ClickException(
                f"--count {count} would move group {group} beyond the end of {topic} "
                f"partition 0. Pass at most {available}, or first run `cursus perf produce`"
            )
        consumer = Consumer(client, topic, group=group, commit=None)
        async with open_consumer(consumer):
            started = time.perf_counter()
            for n in range(count):
                await consumer.commit({0: first + n + 1})
        print_result(_compute_rates("commit", count, 0, started), as_json)

    run_with_client(target, work)
