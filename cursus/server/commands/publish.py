"""PUBLISH: add one record or a batch of records.

The broker checks the records and adds them to the log in one callback of the event loop. It sends
the answer when the records are on disk.

Source: docs/spec/wire-v2.md, section 8.2; docs/spec/broker.md, sections 7.5 and 8.2;
docs/spec/README.md, decisions 54, 55, 60, 78 and 86.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterable, Sequence
from functools import partial
from typing import Any, Final

from cursus import layout
from cursus.broker.coordinator.transaction_coordinator import PRODUCER_PREFIX
from cursus.broker.partition.aggregates import Fetched, NotReadyError
from cursus.broker.partition.partition import Accepted
from cursus.findings import FormatError
from cursus.formats.fnv1a import fnv1a64
from cursus.formats.json.canonical import quote
from cursus.formats.metadata.manifest import TopicDefinition
from cursus.formats.record import Record
from cursus.server.context.request import Call
from cursus.server.context.responses import (
    NO_ANSWER,
    AfterDisk,
    Answer,
    Outcome,
    RefusalError,
    TwoFrames,
    refuse,
)
from cursus.server.context.services import Services, require_access
from cursus.server.context.session import Session
from cursus.storage.errors import StoreError, UnwritableError, WriteFailedError
from cursus.wire.arguments import sent_acks, signed, unsigned
from cursus.wire.batch import BatchHead, decode_head
from cursus.wire.columnar.stored_frames import (
    FEW_RECORDS,
    PublishedBatch,
    few_records,
    frames_of_batch,
)
from cursus.wire.error_codes import ErrorClass
from cursus.wire.error_reply import ErrorReply
from cursus.wire.errors import WireError

#: Batches of this size in bytes or more may take too long to decode on the event loop.
_LARGE: Final = 1 << 16
#: Maximum number of records in a partition that are waiting to be written to disk. Above this
#: number, even a client with acks 0 has to wait.
_UNWATCHED: Final = 10_000
#: Number of checks for a missing topic, and the time in seconds before each check. Another client
#: may be creating the topic.
_LOOKS: Final = 5
_BETWEEN_LOOKS: Final = 0.1
#: Prefix of the producer IDs that the broker uses for transaction markers.
_RESERVED: Final = "txn-marker:"
_OF_TRANSACTIONS: Final = PRODUCER_PREFIX.encode()
_FLAGS: Final = {"": False, "false": False, "true": True}
_ACKS: Final = {"": "1", "0": "0", "1": "1", "all": "all", "-1": "all"}
_TRANSACTION_FIELDS: Final = ("transactional_id", "transaction_state", "transaction_marker")
#: Error codes of temporary storage problems. The same request may succeed later
#: (docs/spec/README.md, decision 86).
_PASSING: Final = frozenset({"insufficient_disk_space", "partition_open_failed", "storage_closed"})
_NOTHING_FETCHED: Final = Fetched()


# -- one record ----------------------------------------------------------------------------


def publish(call: Call) -> Outcome:
    """Add one record to a topic."""
    given = call.arguments.get
    topic = given("topic") or call.need("topic")
    message = given("message") or call.need("message")
    producer = given("producerId") or call.need("producerId", "missing_producer_id")
    _check_target(topic, producer)
    idempotent = _flag(text) if (text := given("isIdempotent")) else False
    acks = _acks(text) if (text := sent_acks(call.payload)) else "1"
    sequence = _sequence(text) if (text := given("seqNum")) else 0
    epoch = _epoch(text) if (text := given("epoch")) else 0
    partition = partition_number(text) if (text := given("partition")) else -1
    key = _bytes(given("key", ""))
    record = Record(b"", 0, 0, _bytes(producer), sequence, epoch, _bytes(message), key=key)
    transactional = any(map(given, _TRANSACTION_FIELDS))

    def add(definition: TopicDefinition) -> Outcome:
        _check_acks(call.services, definition, acks, idempotent)
        where = choose_partition(call.services, definition, partition, key)
        if transactional:
            raise refuse("transaction_metadata_forbidden", command="PUBLISH")
        _check_replicas(call.services, definition, acks)
        return _added(call.services, definition, where, [record], acks, idempotent)

    return _with_topic(call.services, call.session, topic, add)


def _flag(text: str) -> bool:
    found = _FLAGS.get(text.strip().lower())
    if found is None:
        raise refuse("invalid_is_idempotent", value=text)
    return found


def _acks(text: str) -> str:
    found = _ACKS.get(text.strip().lower())
    if found is None:
        raise refuse("invalid_acks", value=text)
    return found


def _sequence(text: str) -> int:
    found = unsigned(text)
    if found is None:
        raise refuse("invalid_seq_num", reason=f"{text} is not an unsigned number")
    return found


def _epoch(text: str) -> int:
    found = signed(text)
    if found is None or found < 0:
        raise refuse("invalid_epoch", reason=f"{text} is not a number from 0 upwards")
    return found


def partition_number(text: str) -> int:
    """Parse the field ``partition``."""
    found = signed(text, 32)
    if found is None:
        raise refuse("invalid_partition", reason=f"{text} is not a number")
    return found


# -- a batch -------------------------------------------------------------------------------


def publish_batch(services: Services, session: Session, data: bytes) -> Outcome:
    """Add the records of a batch, all or none.

    A large batch with records of different sizes takes a long time to decode, so a thread decodes
    it.
    """
    try:
        start = head, count, position = decode_head(data)
    except WireError as error:
        raise refuse("batch_decode_failed", reason=error.message) from error
    if len(data) < _LARGE or _is_even(data, count, position):
        return add_batch(services, session, head, _read(data, start))
    return _publish_large(services, session, data, start)


async def _publish_large(
    services: Services, session: Session, data: bytes, start: tuple[BatchHead, int, int]
) -> Answer | TwoFrames | AfterDisk:
    batch = await services.beside(partial(_read, data, start))
    outcome = add_batch(services, session, start[0], batch)
    return await outcome if isinstance(outcome, Coroutine) else outcome


def _is_even(data: bytes, count: int, position: int) -> bool:
    """Do all records have the same length as the first one?"""
    size = int.from_bytes(data[position : position + 4], "big")
    return count * (4 + size) == len(data) - position


def _read(data: bytes, start: tuple[BatchHead, int, int]) -> PublishedBatch | Sequence[Record]:
    try:
        if start[1] < FEW_RECORDS:
            return few_records(data, start)
        return frames_of_batch(data, start)
    except WireError as error:
        raise refuse("batch_decode_failed", reason=error.message) from error
    except FormatError as error:
        raise refuse("broker_error", reason=error.message) from error


def add_batch(
    services: Services,
    session: Session,
    head: BatchHead,
    batch: PublishedBatch | Sequence[Record],
    fetched: Fetched = _NOTHING_FETCHED,
) -> Outcome:
    """Add the records of a decoded batch; see :func:`publish_batch`."""
    topic = head.topic.decode("utf-8", "surrogateescape")
    _check_target(topic, "")
    services.refuse_if_ending(topic)
    if head.acks == "none":
        raise refuse("invalid_acks", value="none")
    acks = _ACKS[head.acks]

    def add(definition: TopicDefinition) -> Outcome:
        if not 0 <= head.partition < definition.partitions:
            raise refuse("partition_not_found", partition=head.partition)
        _check_acks(services, definition, acks, head.idempotent)
        _check_replicas(services, definition, acks)
        _check_records(batch)
        try:
            return _added(
                services, definition, head.partition, batch, acks, head.idempotent, fetched
            )
        except NotReadyError as unready:
            return _when_ready(unready, acks, partial(add_batch, services, session, head, batch))

    return _with_topic(services, session, topic, add)


async def _when_ready(
    unready: NotReadyError, acks: str, again: Callable[[Fetched], Outcome]
) -> Answer | TwoFrames | AfterDisk:
    """Read what the check of the events needs, and then check the batch again."""
    try:
        fetched = await unready.prepare()
    except (StoreError, OSError) as error:
        return _failure(acks, error)
    outcome = again(fetched)
    return await outcome if isinstance(outcome, Coroutine) else outcome


def _check_records(batch: PublishedBatch | Sequence[Record]) -> None:
    """Refuse a batch that is empty, has transaction fields, or uses a reserved producer ID."""
    producers: Iterable[bytes]
    if isinstance(batch, PublishedBatch):
        transactional, producers = batch.sent.transactional, batch.sent.producers
    else:
        transactional = any(
            r.transactional_id or r.transaction_state or r.is_control for r in batch
        )
        producers = [record.producer_id for record in batch]
    if not producers:
        raise refuse("broker_error", reason="empty batch messages")
    if transactional:
        raise refuse("transaction_metadata_forbidden", command="PUBLISH")
    if any(name.startswith(_bytes(_RESERVED)) for name in producers):
        raise refuse("invalid_producer_id", reason="reserved")


# -- both ----------------------------------------------------------------------------------


def _check_target(topic: str, producer: str) -> None:
    if topic == layout.INTERNAL_TOPIC:
        raise refuse("internal_topic_write_forbidden", topic=topic)
    if producer.startswith(_RESERVED):
        raise refuse("invalid_producer_id", reason="reserved")


def _with_topic(services: Services, session: Session, topic: str, add: Any) -> Outcome:
    """Call ``add`` with the definition of the topic.

    If the topic does not exist, wait a short time for its creation.
    """
    definition = services.storage.topics.definitions.get(topic)
    if definition is None:
        return _with_late_topic(services, session, topic, add)
    require_access(definition, session, "write")
    outcome: Outcome = add(definition)
    return outcome


async def _with_late_topic(
    services: Services, session: Session, topic: str, add: Any
) -> Answer | TwoFrames | AfterDisk:
    for _ in range(_LOOKS):
        await asyncio.sleep(_BETWEEN_LOOKS)
        definition = services.storage.topics.definitions.get(topic)
        if definition is not None:
            services.refuse_if_ending(topic)
            require_access(definition, session, "write")
            outcome: Outcome = add(definition)
            return await outcome if isinstance(outcome, Coroutine) else outcome
    raise refuse("topic_not_found", topic=topic)


def _check_acks(
    services: Services, definition: TopicDefinition, acks: str, idempotent: bool
) -> None:
    forced = idempotent or definition.idempotent or services.config.enable_idempotence
    if forced and acks != "all":
        raise refuse("invalid_acks", reason="idempotent publish requires acks=all or acks=-1")


def _check_replicas(services: Services, definition: TopicDefinition, acks: str) -> None:
    minimum = definition.policy.min_in_sync_replicas or services.config.min_insync_replicas
    if acks == "all" and minimum > 1:
        raise refuse("insufficient_in_sync_replicas", current=1)


def choose_partition(
    services: Services, definition: TopicDefinition, wanted: int, key: bytes
) -> int:
    """Return the requested partition, the partition for the key, or the next partition in turn."""
    count = definition.partitions
    if wanted >= count:
        raise refuse("partition_not_found", partition=wanted)
    if wanted >= 0:
        return wanted
    if key and definition.policy.partitioner == "hash_key":
        return fnv1a64(key) % count
    turn = services.turns[definition.name]
    services.turns[definition.name] += 1
    return turn % count


def _check_producers(services: Services, batch: PublishedBatch | Sequence[Record]) -> None:
    """Refuse the producer ID of an unfinished transaction, whose commit needs its sequences."""
    names: Iterable[bytes] = (
        batch.sent.producers
        if isinstance(batch, PublishedBatch)
        else {r.producer_id for r in batch}
    )
    for name in names:
        if name.startswith(_OF_TRANSACTIONS):
            producer = name.decode("utf-8", "surrogateescape")
            if services.storage.transactions.journal.is_producer_under_way(producer):
                raise refuse("invalid_producer_id", reason="an unfinished transaction uses it")


def _added(
    services: Services,
    definition: TopicDefinition,
    partition: int,
    batch: PublishedBatch | Sequence[Record],
    acks: str,
    idempotent: bool,
    fetched: Fetched = _NOTHING_FETCHED,
) -> Outcome:
    _check_producers(services, batch)
    forced = idempotent or services.config.enable_idempotence
    try:
        accepted = services.storage.publish(
            definition.name, partition, batch, idempotent=forced, fetched=fetched
        )
    except (StoreError, FormatError) as error:
        if isinstance(error, StoreError) and error.code == "version_conflict":
            raise refuse(error.code, **error.detail) from error
        services.tally.acknowledged[acks, "failure"] += 1
        if isinstance(error, StoreError) and error.code == "sequence_gap":
            services.tally.gap(definition.name, partition, str(error.detail["producer"]))
        return _failure(acks, error)
    services.tally.records += len(batch)
    if repeated := len(batch) - len(accepted.offsets):
        services.tally.duplicates[definition.name, partition] += repeated
    # If too many records are waiting for the disk, even a client with acks 0 has to wait.
    if acks == "0" and accepted.log.next - accepted.log.hwm <= _UNWATCHED:
        services.tally.acknowledged[acks, "success"] += 1
        return NO_ANSWER
    try:
        answer: Answer = NO_ANSWER if acks == "0" else _answer(batch, accepted)
    except RefusalError:
        services.tally.acknowledged[acks, "failure"] += 1
        raise
    return AfterDisk(accepted, answer, lambda error: _failure(acks, error), acks)


def _answer(batch: PublishedBatch | Sequence[Record], accepted: Accepted) -> bytes:
    if isinstance(batch, PublishedBatch):
        sent = batch.sent
        first, last, producer, epoch = sent.first, sent.last, sent.producer, sent.epoch
    else:
        first, last = batch[0].sequence, batch[-1].sequence
        producer, epoch = batch[-1].producer_id, batch[-1].epoch
    name = producer.decode("utf-8", "replace")
    if accepted.last is None:
        reason = (
            "duplicate producer sequence offset is unavailable: "
            f"producer={name} epoch={epoch} seq={last}"
        )
        raise refuse("broker_error", reason=reason)
    return (
        f'{{"status":"OK","last_offset":{accepted.last},"producer_epoch":{epoch},'
        f'"producer_id":{quote(name)},"seq_start":{first},"seq_end":{last}}}'
    ).encode()


def _failure(acks: str, error: BaseException) -> ErrorReply:
    """Create the error reply for records that could not be written.

    The client may retry if the storage caused the failure. ``outcome`` is ``unknown`` if the
    records may still be in the log after a restart.
    """
    message = getattr(error, "message", "") or str(error)
    reason = f"acks={acks} publish failed: {message}"
    certain = getattr(error, "code", "") in _PASSING or isinstance(error, UnwritableError)
    if not certain and not isinstance(error, WriteFailedError | OSError):
        return refuse("broker_error", reason=reason).reply
    outcome = "not_accepted" if certain else "unknown"
    reply = refuse("broker_error", reason=reason, outcome=outcome).reply
    return ErrorReply(reply.code, ErrorClass.AVAILABILITY, True, reply.message, reply.fields)


def _bytes(text: str) -> bytes:
    return text.encode("utf-8", "surrogateescape")
