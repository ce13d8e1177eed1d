"""Send the records of a partition, and compare the broker's log with the salvage.

A batch of a killed restore can reach the broker after the next restore has read the end of the log.
So all restores use one producer ID, and each continues the numbering of the last record in the log.
Both then give a record the same sequence number, and the broker stores it once.

Source: docs/spec/wire-v2.md, section 8.2.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice
from typing import Final

from cursus.client import Client, Consumer, CursusError, OutcomeUnknown, Record, answers
from cursus.client.client import Shared
from cursus.client.errors import unsendable
from cursus.formats.terminal import counted
from cursus.formats.topic_manifest import TopicDefinition
from cursus.restore.source import Content, Progress, RestoreError, SavedLog
from cursus.wire import reasons
from cursus.wire.batch import Batch, BatchHead, encode_batch
from cursus.wire.errors import WireError
from cursus.wire.frame import Command
from cursus.wire.record import WireRecord

_PRODUCER: Final = b"restore"
_BATCH_BYTES: Final = 1 << 20
#: Approximate size of a record without its texts.
_OTHER_FIELDS: Final = 100


@dataclass
class Held:
    """The part of a saved partition that the broker has.

    ``end`` is the end of its log. ``compared`` is lower if retention or compaction has removed
    records. The sequence number 1 belongs to the offset ``epoch``, which is also the producer's
    epoch.
    """

    end: int = 0
    compared: int = 0
    epoch: int = 0


async def compare(
    client: Client, log: SavedLog, topic: TopicDefinition, progress: Progress
) -> Held:
    """Read the broker's log. Raises :class:`RestoreError` unless it begins like the saved one."""
    end = (await client.offsets(log.topic))[log.partition].latest
    check_length(log, end)
    if not end:
        return Held()
    compacted = "compact" in topic.policy.cleanup_policy
    saved, at, compared = log.contents(), 0, 0
    last: Record | None = None
    reader = Consumer(
        client, log.topic, partitions=[log.partition], until="end", committed_only=False
    )
    async with reader:
        while page := await reader.get_many():
            # Retention removes whole segments, so it never leaves a gap inside a page.
            if not compacted and page[-1].offset - page[0].offset >= len(page):
                raise _other(log, f"offsets after {page[0].offset} have no record")
            for last in page:
                wanted = next(islice(saved, last.offset - at, None), None)
                if last.transactional_id or _content(last) != wanted:
                    raise _other(log, f"the record at offset {last.offset} is not the saved one")
                at = last.offset + 1
            compared += len(page)
            progress("comparing", len(page))
    if last is None or at < end:
        raise _other(log, f"the record at offset {end - 1} cannot be compared")
    ours = last.producer_id == _PRODUCER and last.epoch + last.sequence == at
    return Held(at, compared, last.epoch if ours else at)


def check_length(log: SavedLog, end: int) -> None:
    """Raise :class:`RestoreError` if a log that ends at ``end`` is longer than the saved one."""
    if end > log.records:
        saved = counted(log.records, "record")
        raise _other(log, f"its log ends at offset {end}, but the salvage has {saved}")


def _other(log: SavedLog, sign: str) -> RestoreError:
    return RestoreError(f"{log} holds other records: {sign}")


def _content(record: Record) -> Content:
    return Content(
        record.value,
        record.key,
        record.event_type.encode("utf-8", "surrogateescape"),
        record.schema_version,
        record.aggregate_version,
        record.metadata,
    )


async def send(client: Client, log: SavedLog, held: Held, progress: Progress) -> None:
    """Send the records that the broker lacks, and advance ``held``."""
    shared = Shared(client)
    try:
        for batch in _batches(islice(log.contents(), held.end, None)):
            try:
                last = await _publish(client, shared, log, held, batch)
            except CursusError as error:
                if reasons.FIRST_SEQUENCE not in error.message or isinstance(error, OutcomeUnknown):
                    raise
                held.epoch = held.end
                last = await _publish(client, shared, log, held, batch)
            held.end += len(batch)
            if last != held.end - 1:
                raise _other(log, "another client is writing to it")
            progress("sending", len(batch))
    finally:
        await shared.close()


def _batches(contents: Iterator[Content]) -> Iterator[list[Content]]:
    batch: list[Content] = []
    total = 0
    for item in contents:
        size = len(item.value) + len(item.key) + len(item.event_type) + len(item.metadata)
        if batch and total + size > _BATCH_BYTES:
            yield batch
            batch, total = [], 0
        batch.append(item)
        total += size + _OTHER_FIELDS
    if batch:
        yield batch


async def _publish(
    client: Client, shared: Shared, log: SavedLog, held: Held, batch: list[Content]
) -> int:
    """Return the offset of the last record. The sequence numbers make every repetition safe."""
    first = held.end - held.epoch + 1
    head = BatchHead(log.topic.encode(), log.partition, "all", True, first, first + len(batch) - 1)
    records = [
        WireRecord(
            payload=item.value,
            producer_id=_PRODUCER,
            sequence=sequence,
            epoch=held.epoch,
            key=item.key,
            event_type=item.event_type,
            schema_version=item.schema_version,
            aggregate_version=item.aggregate_version,
            metadata=item.metadata,
        )
        for sequence, item in enumerate(batch, first)
    ]
    loop = asyncio.get_running_loop()
    deadline, doubt = loop.time() + client.timeout, None
    while True:
        try:
            link = await shared.link(deadline)
            answer = await link.ask(Command.PUBLISH, encode_batch(Batch(head, records)), deadline)
            client.backoff.served()
            return answers.last_offset(answer)
        except WireError as error:
            raise unsendable(error) from error
        except CursusError as error:
            lost = isinstance(error, OutcomeUnknown)
            doubt = error if lost else doubt
            pause = client.backoff.wait(error)
            if not (lost or error.passing) or loop.time() + pause >= deadline:
                raise (doubt or error) from None
        await asyncio.sleep(pause)
