"""Send the records of a partition, and compare the broker's log with the salvage.

A batch of a killed restore can reach the broker after the next restore has read the end of the log.
So all restores use one producer ID, and each continues the numbering of the last record in the log.
Both then give a record the same sequence number, and the broker stores it once.

Source: docs/spec/wire-v2.md, section 8.2.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, islice, starmap
from operator import attrgetter, itemgetter
from typing import Final

from cursus.client import Client, Consumer, CursusError, OutcomeUnknown, Record, answers
from cursus.client.batches import Extras, Numbering, Outgoing, encode
from cursus.client.client import Shared
from cursus.client.errors import unsendable
from cursus.formats.terminal import counted
from cursus.formats.topic_manifest import TopicDefinition
from cursus.restore.source import Content, Progress, RestoreError, Row, SavedLog
from cursus.wire import reasons
from cursus.wire.batch import BatchHead
from cursus.wire.errors import WireError
from cursus.wire.frame import Command

_PRODUCER: Final = "restore"
#: The fields of a consumer's record that a restore carries over.
row_of: Final = attrgetter(*Content._fields)
_RARE: Final = itemgetter(2, 3, 4, 5)
_NOTHING_RARE: Final = ("", 0, 0, b"")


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
    saved, at, compared = chain.from_iterable(log.contents()), 0, 0
    last: Record | None = None
    reader = Consumer(
        client, log.topic, partitions=[log.partition], until="end", committed_only=False
    )
    async with reader:
        while page := await reader.get_many():
            # Retention removes whole segments, so it never leaves a gap inside a page.
            if not compacted and page[-1].offset - page[0].offset >= len(page):
                raise _other(log, f"offsets after {page[0].offset} have no record")
            last = page[-1]
            if (offset := _first_difference(page, saved, at)) is not None:
                raise _other(log, f"the record at offset {offset} is not the saved one")
            at = last.offset + 1
            compared += len(page)
            progress("comparing", len(page))
    if last is None or at < end:
        raise _other(log, f"the record at offset {end - 1} cannot be compared")
    ours = last.producer_id == _PRODUCER.encode() and last.epoch + last.sequence == at
    return Held(at, compared, last.epoch if ours else at)


def check_length(log: SavedLog, end: int) -> None:
    """Raise :class:`RestoreError` if a log that ends at ``end`` is longer than the saved one."""
    if end > log.records:
        saved = counted(log.records, "record")
        raise _other(log, f"its log ends at offset {end}, but the salvage has {saved}")


def _other(log: SavedLog, sign: str) -> RestoreError:
    return RestoreError(f"{log} holds other records: {sign}")


def _first_difference(page: Sequence[Record], saved: Iterator[Row], at: int) -> int | None:
    """Compare a page with the saved records, of which the next one has the offset ``at``."""
    first = page[0].offset
    if page[-1].offset - first + 1 == len(page):
        wanted = list(islice(saved, first - at, first - at + len(page)))
        if list(map(row_of, page)) == wanted and not any(map(attrgetter("transactional_id"), page)):
            return None
        saved, at = iter(wanted), first
    for record in page:
        row = next(islice(saved, record.offset - at, None), None)
        if record.transactional_id or row_of(record) != row:
            return record.offset
        at = record.offset + 1
    return None


async def send(client: Client, log: SavedLog, held: Held, progress: Progress) -> None:
    """Send the records that the broker lacks, and advance ``held``."""
    shared = Shared(client)
    try:
        for batch in _after(log.contents(), held.end):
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


def _after(contents: Iterator[list[Row]], skipped: int) -> Iterator[list[Row]]:
    for batch in contents:
        if len(batch) > skipped:
            yield batch[skipped:]
        skipped = max(skipped - len(batch), 0)


async def _publish(
    client: Client, shared: Shared, log: SavedLog, held: Held, batch: list[Row]
) -> int:
    """Return the offset of the last record. The sequence numbers make every repetition safe."""
    head = BatchHead(log.topic.encode(), log.partition, "all", True, 0, 0)
    numbering = Numbering(_PRODUCER, held.epoch, held.end - held.epoch + 1)
    records = Outgoing()
    records.values, records.keys = list(map(itemgetter(0), batch)), list(map(itemgetter(1), batch))
    rare = list(map(_RARE, batch))
    if rare.count(_NOTHING_RARE) < len(rare):
        records.extras = dict(enumerate(starmap(Extras, rare)))
    loop = asyncio.get_running_loop()
    deadline, doubt = loop.time() + client.timeout, None
    while True:
        try:
            link = await shared.link(deadline)
            answer = await link.ask(Command.PUBLISH, encode(records, head, numbering), deadline)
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
