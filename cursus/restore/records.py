"""Send the records of a partition, and compare the broker's log with the salvage.

The *salvage* is the directory of records that were saved from damaged storage, and ``log`` is one
of its partitions. :func:`compare` finds out, record by record, how much of it the broker already
has. :func:`send` publishes the rest, and hashes the saved records on the way.
:func:`matches_digests` then reads the partition back and compares only the hashes, so the files
need no further pass.

Suppose that a restore is killed while the records 100 to 199 are in flight. The next run sees the
log end 100, and sends them again, so both batches can arrive. All runs therefore use one producer
ID, and derive sequence numbers from offsets. The broker then drops the second batch as a duplicate.

A ``Row`` is a tuple of the restored fields of one record, and ``Fields`` has the same data for a
batch, as one array for each field.

Source: docs/spec/wire-v2.md, section 8.2.
"""

import asyncio
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, islice
from operator import attrgetter
from typing import Final

import numpy as np

from cursus.client import Client, Consumer, CursusError, OutcomeUnknown, Record
from cursus.client.batches import Numbering, encode_columns
from cursus.client.errors import encoding_error
from cursus.client.network import responses
from cursus.client.network.requests import LazyConnection
from cursus.console.terminal import format_quantity
from cursus.formats.metadata.manifest import TopicDefinition
from cursus.formats.recovery.event_order import MERGE_EVENTS_ADVICE
from cursus.formats.recovery.salvage_report import RESTORE_PRODUCER
from cursus.host.tasks import start_task
from cursus.restore import columns
from cursus.restore.columns import Digests, Fields
from cursus.restore.source import Block, Content, Progress, RestoreError, Row, SavedLog
from cursus.wire import reasons
from cursus.wire.batch import BatchHead, decode_head
from cursus.wire.columnar.records import read_records
from cursus.wire.errors import WireError
from cursus.wire.frame import Command

#: The fields of a consumer's record that a restore carries over.
to_row: Final = attrgetter(*Content._fields)


@dataclass
class BrokerProgress:
    """The part of a saved partition that the broker has.

    ``end`` is the end offset of the broker's log. ``verified_count`` is the number of records that
    were verified, which is lower if retention or compaction has removed some.

    ``epoch`` is the producer epoch. By convention it equals the offset of the epoch's first record,
    so the record at offset ``n`` has the sequence number ``n - epoch + 1``.
    """

    end: int = 0
    verified_count: int = 0
    epoch: int = 0


async def compare(
    client: Client, log: SavedLog, topic: TopicDefinition, progress: Progress
) -> BrokerProgress:
    """Read the broker's log. Raises :class:`RestoreError` unless it begins like the saved one."""
    offsets = (await client.offsets(log.topic))[log.partition]
    end = offsets.latest
    check_length(log, end)
    if not end:
        return BrokerProgress()
    if offsets.earliest == end:
        raise RestoreError(
            f"{log} cannot be compared with the salvage, because retention has deleted all its "
            "records; to restore them, delete the topic and rerun the restore, with higher "
            "retention limits from --expect if they must stay"
        )
    compacted = "compact" in topic.policy.cleanup_policy
    saved = chain.from_iterable(block.rows for block in log.read_sendable_blocks())
    next_offset = log.first_offset
    verified_count = 0
    last: Record | None = None
    reader = Consumer(
        client, log.topic, partitions=[log.partition], until="end", committed_only=False
    )
    async with reader:
        while page := await reader.get_many():
            # Retention removes whole segments, so it never leaves a gap inside a page.
            if not compacted and page[-1].offset - page[0].offset >= len(page):
                raise _other_records_error(log, f"offsets after {page[0].offset} have no record")
            last = page[-1]
            if (offset := _first_difference(page, saved, next_offset)) is not None:
                raise _other_records_error(
                    log, f"the record at offset {offset} is not the saved one"
                )
            next_offset = last.offset + 1
            verified_count += len(page)
            progress("comparing", len(page))
    if last is None or next_offset < end:
        raise _other_records_error(log, f"the record at offset {end - 1} cannot be compared")
    # Continue the epoch of an earlier restore if it wrote the last record. Otherwise, begin a new
    # epoch at the log end.
    written_by_restore = (
        last.producer_id == RESTORE_PRODUCER.encode() and last.epoch + last.sequence == next_offset
    )
    return BrokerProgress(
        next_offset, verified_count, last.epoch if written_by_restore else next_offset
    )


def check_length(log: SavedLog, end: int) -> None:
    """Raise :class:`RestoreError` if a log that ends at ``end`` is longer than the saved one."""
    if end > log.end_offset:
        saved = format_quantity(log.record_count, "record")
        raise _other_records_error(
            log, f"its log ends at offset {end}, but the salvage has {saved}"
        )


def _other_records_error(log: SavedLog, reason: str) -> RestoreError:
    return RestoreError(
        add_merge_advice(f"{log} holds other records: {reason}", log.is_event_sourced)
    )


def add_merge_advice(refusal: str, is_event_sourced: bool) -> str:
    """Lead from the refusal of an event topic that already has events to the runbook."""
    return f"{refusal}. {MERGE_EVENTS_ADVICE}" if is_event_sourced else refusal


def _first_difference(page: Sequence[Record], saved: Iterator[Row], next_offset: int) -> int | None:
    """Return the first offset at which a page differs. ``saved`` continues at ``next_offset``."""
    first = page[0].offset
    # Fast path: compare a page without gaps at once. The loop below locates a difference.
    if page[-1].offset - first + 1 == len(page):
        skipped = first - next_offset
        expected = list(islice(saved, skipped, skipped + len(page)))
        has_transactions = any(map(attrgetter("transactional_id"), page))
        if not has_transactions and list(map(to_row, page)) == expected:
            return None
        saved = iter(expected)
        next_offset = first
    for record in page:
        row = next(islice(saved, record.offset - next_offset, None), None)
        if record.transactional_id or to_row(record) != row:
            return record.offset
        next_offset = record.offset + 1
    return None


async def send(
    client: Client,
    connection: LazyConnection,
    log: SavedLog,
    on_broker: BrokerProgress,
    progress: Progress,
) -> Digests:
    """Send the records that the broker is missing, and advance ``on_broker``.

    Returns the digests of the whole saved log.
    """
    digests = Digests()
    batches = _batches_after(log.read_sendable_blocks(), on_broker.end - log.first_offset, digests)
    batch = next(batches, None)
    while batch is not None:
        store_task = start_task(_store_batch(client, connection, log, on_broker, batch))
        try:
            progress("sending", len(batch["payload"]))
            await asyncio.sleep(0)  # the broker stores this batch while the next one is read
            batch = next(batches, None)
            await store_task
        finally:
            store_task.cancel()
            await asyncio.gather(store_task, return_exceptions=True)
    return digests


def _batches_after(blocks: Iterator[Block], skipped: int, digests: Digests) -> Iterator[Fields]:
    """Yield the batches after the first ``skipped`` records, and add all records to ``digests``."""
    for block in blocks:
        if block.lines:
            digests.add(fields := columns.fields_from_block(block))
            if len(block.lines) > skipped:
                yield (
                    columns.fields_from_block(block.with_lines(block.lines[skipped:]))
                    if skipped
                    else fields
                )
        skipped = max(skipped - len(block.lines), 0)


async def matches_digests(
    client: Client, connection: LazyConnection, log: SavedLog, expected: Digests, progress: Progress
) -> bool:
    """Does the broker serve exactly these records? If not, :func:`compare` finds the reason."""
    name = f"reader-{client.unique_name()}"
    fetched_digests = Digests()
    next_offset = log.first_offset
    request = {"topic": log.topic, "partition": log.partition, "group": name, "member": name}
    request["isolation"] = "read_uncommitted"
    while next_offset < log.end_offset:
        try:
            data = await client.ask(
                Command.CONSUME, request | {"offset": next_offset}, shared=connection
            )
            head, count, position = decode_head(data)
        except CursusError, WireError:
            return False
        if (decoded := read_records(data, position, count, head)) is None:
            return False
        page, _presence_bits = decoded
        has_expected_offsets = np.array_equal(
            page.offset, np.arange(next_offset, next_offset + count, dtype=np.uint64)
        )
        if not (
            has_expected_offsets and page.transactional_id.all_empty and page.control_type.all_empty
        ):
            return False
        fetched_digests.add(columns.fields_from_page(page))
        next_offset += count
        progress("comparing", count)
    return next_offset == log.end_offset and fetched_digests.result() == expected.result()


async def _store_batch(
    client: Client,
    connection: LazyConnection,
    log: SavedLog,
    on_broker: BrokerProgress,
    batch: Fields,
) -> None:
    """Publish a batch, and check that it landed at the expected offset.

    If the broker has forgotten the producer, the sequence numbers start again in a new epoch.
    """
    try:
        last_offset = await _publish(client, connection, log, on_broker, batch)
    except CursusError as error:
        if reasons.FIRST_SEQUENCE not in error.message or isinstance(error, OutcomeUnknown):
            raise
        on_broker.epoch = on_broker.end
        last_offset = await _publish(client, connection, log, on_broker, batch)
    on_broker.end += len(batch["payload"])
    if last_offset != on_broker.end - 1:
        raise _other_records_error(log, "another client is writing to it")


async def _publish(
    client: Client,
    connection: LazyConnection,
    log: SavedLog,
    on_broker: BrokerProgress,
    batch: Fields,
) -> int:
    """Publish a batch, with retries, and return the offset of its last record.

    The sequence numbers make every retry safe.
    """
    head = BatchHead(log.topic.encode(), log.partition, acks="all", idempotent=True)
    numbering = Numbering(RESTORE_PRODUCER, on_broker.epoch, on_broker.end - on_broker.epoch + 1)
    loop = asyncio.get_running_loop()
    deadline = loop.time() + client.timeout
    unknown_outcome = None
    while True:
        try:
            broker_connection = await connection.get_connection(deadline)
            response = await broker_connection.ask(
                Command.PUBLISH, encode_columns(batch, head, numbering), deadline
            )
            client.backoff.record_success()
            return responses.parse_last_offset(response)
        except WireError as error:
            raise encoding_error(error) from error
        except CursusError as error:
            is_unknown = isinstance(error, OutcomeUnknown)
            unknown_outcome = error if is_unknown else unknown_outcome
            pause = client.backoff.next_delay_after(error)
            is_transient = is_unknown or error.passing
            if not is_transient or loop.time() + pause >= deadline:
                # If any attempt may have been stored, report that instead of a later refusal.
                raise (unknown_outcome or error) from None
        await asyncio.sleep(pause)
