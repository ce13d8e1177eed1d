"""PUBLISH: add one record or a batch of records.

The broker checks the records and adds them to the log in one callback of the event loop. It sends
the response when the records are on disk.

:func:`publish` handles a command with one record in its fields, and :func:`publish_batch` handles a
binary batch. A small batch is decoded to a list of :class:`Record`, and a larger one to a
:class:`PublishedBatch`, which has the records in their stored form. Both handlers end in
``_append_records``, which returns :class:`AfterDisk`: a response that waits for the fsync.

A handler returns a coroutine only if it has to wait before the append: for a topic that is being
created, for a thread that decodes a large batch, or for stored events (see :func:`add_batch`).

Source: docs/spec/wire-v2.md, section 8.2; docs/spec/broker.md, sections 7.5 and 8.2;
docs/spec/README.md, decisions 54, 55, 60, 78 and 86.
"""

import asyncio
from collections.abc import Callable, Coroutine, Iterable, Sequence
from functools import partial
from typing import Final

from cursus import layout
from cursus.broker.partition.aggregates import NotReadyError, PrefetchedDigests
from cursus.broker.partition.partition import Accepted
from cursus.catalogue.findings import FormatError
from cursus.formats.fnv1a import fnv1a64
from cursus.formats.json.canonical import quote
from cursus.formats.metadata.journal import PRODUCER_PREFIX
from cursus.formats.metadata.manifest import TopicDefinition
from cursus.formats.record import Record
from cursus.server.context.request import Call
from cursus.server.context.responses import (
    NO_RESPONSE,
    AfterDisk,
    Outcome,
    RefusalError,
    Response,
    TwoFrames,
    refuse,
)
from cursus.server.context.services import Services, require_access
from cursus.server.context.session import Session
from cursus.storage.errors import StoreError, UnwritableError, WriteFailedError
from cursus.wire.arguments import parse_signed, parse_unsigned, requested_acks
from cursus.wire.batch import BatchHead, decode_head
from cursus.wire.columnar.stored_frames import (
    MIN_COLUMNAR_RECORDS,
    PublishedBatch,
    convert_batch_to_frames,
    decode_small_batch,
)
from cursus.wire.error_codes import ErrorClass
from cursus.wire.error_reply import ErrorReply, refusal
from cursus.wire.errors import WireError

#: Batches of this size in bytes or more may take too long to decode on the event loop.
_LARGE_BATCH_BYTES: Final = 1 << 16
#: Maximum number of records in a partition that are waiting to be written to disk. Above this
#: number, even a client with acks 0 has to wait.
_MAX_UNSYNCED_RECORDS: Final = 10_000
#: Number of checks for a missing topic, and the time in seconds before each check. Another client
#: may be creating the topic.
_TOPIC_POLLS: Final = 5
_TOPIC_POLL_SECONDS: Final = 0.1
#: Prefix of the producer IDs that the broker uses for transaction markers.
_MARKER_PRODUCER_PREFIX: Final = "txn-marker:"
_TRANSACTION_PRODUCER_PREFIX: Final = PRODUCER_PREFIX.encode()
_BOOLEANS: Final = {"": False, "false": False, "true": True}
_ACKS: Final = {"": "1", "0": "0", "1": "1", "all": "all", "-1": "all"}
_TRANSACTION_FIELDS: Final = ("transactional_id", "transaction_state", "transaction_marker")
#: Error codes of temporary storage problems. The same request may succeed later
#: (docs/spec/README.md, decision 86).
_TRANSIENT_CODES: Final = frozenset(
    {"insufficient_disk_space", "partition_open_failed", "storage_closed"}
)
_NO_DIGESTS: Final = PrefetchedDigests()
#: A request with a negative partition lets the broker choose.
ANY_PARTITION: Final = -1

_AppendToTopic = Callable[[TopicDefinition], Outcome]
#: The head of a batch, its number of records, and the position of its first record.
_DecodedHead = tuple[BatchHead, int, int]


# -- one record ----------------------------------------------------------------------------


def publish(call: Call) -> Outcome:
    """Add one record to a topic."""
    get_argument = call.arguments.get
    topic = get_argument("topic") or call.require("topic")
    message = get_argument("message") or call.require("message")
    producer = get_argument("producerId") or call.require("producerId", "missing_producer_id")
    _refuse_reserved_names(topic, producer)
    idempotent = _parse_idempotent(text) if (text := get_argument("isIdempotent")) else False
    acks = _parse_acks(text) if (text := requested_acks(call.payload)) else "1"
    sequence = _parse_sequence(text) if (text := get_argument("seqNum")) else 0
    epoch = _parse_epoch(text) if (text := get_argument("epoch")) else 0
    requested_partition = (
        parse_partition(text) if (text := get_argument("partition")) else ANY_PARTITION
    )
    key = _encode_text(get_argument("key", ""))
    # The topic, partition and offset are set when the record is appended.
    record = Record(
        producer_id=_encode_text(producer),
        sequence=sequence,
        epoch=epoch,
        payload=_encode_text(message),
        key=key,
    )
    transactional = any(map(get_argument, _TRANSACTION_FIELDS))

    def append_to_topic(definition: TopicDefinition) -> Outcome:
        _check_acks(call.services, definition, acks, idempotent)
        partition = choose_partition(call.services, definition, requested_partition, key)
        if transactional:
            raise refuse("transaction_metadata_forbidden", command="PUBLISH")
        _check_replicas(call.services, definition, acks)
        return _append_records(call.services, definition, partition, [record], acks, idempotent)

    return _authorize_and_append(call.services, call.session, topic, append_to_topic)


def _parse_idempotent(text: str) -> bool:
    value = _BOOLEANS.get(text.strip().lower())
    if value is None:
        raise refuse("invalid_is_idempotent", value=text)
    return value


def _parse_acks(text: str) -> str:
    value = _ACKS.get(text.strip().lower())
    if value is None:
        raise refuse("invalid_acks", value=text)
    return value


def _parse_sequence(text: str) -> int:
    value = parse_unsigned(text)
    if value is None:
        raise refuse("invalid_seq_num", reason=f"{text} is not an unsigned number")
    return value


def _parse_epoch(text: str) -> int:
    value = parse_signed(text)
    if value is None or value < 0:
        raise refuse("invalid_epoch", reason=f"{text} is not a number from 0 upwards")
    return value


def parse_partition(text: str) -> int:
    """Parse the field ``partition``."""
    value = parse_signed(text, bits=32)
    if value is None:
        raise refuse("invalid_partition", reason=f"{text} is not a number")
    return value


# -- a batch -------------------------------------------------------------------------------


def publish_batch(services: Services, session: Session, data: bytes) -> Outcome:
    """Add the records of a batch, all or none.

    A large batch with records of different sizes takes a long time to decode, so a thread decodes
    it.
    """
    try:
        decoded_head = decode_head(data)
    except WireError as error:
        raise refuse("batch_decode_failed", reason=error.message) from error
    head, count, position = decoded_head
    if len(data) < _LARGE_BATCH_BYTES or _is_uniform(data, count, position):
        return add_batch(services, session, head, _decode_records(data, decoded_head))
    return _publish_large(services, session, data, decoded_head)


async def _publish_large(
    services: Services, session: Session, data: bytes, decoded_head: _DecodedHead
) -> Response | TwoFrames | AfterDisk:
    batch = await services.run_in_thread(partial(_decode_records, data, decoded_head))
    head, _, _ = decoded_head
    outcome = add_batch(services, session, head, batch)
    return await outcome if isinstance(outcome, Coroutine) else outcome


def _is_uniform(data: bytes, count: int, position: int) -> bool:
    """Do all records have the same length as the first one?"""
    size = int.from_bytes(data[position : position + 4], "big")
    return count * (4 + size) == len(data) - position


def _decode_records(data: bytes, decoded_head: _DecodedHead) -> PublishedBatch | Sequence[Record]:
    """Decode a few records one by one, and many records at once into their stored form."""
    _, count, _ = decoded_head
    try:
        if count < MIN_COLUMNAR_RECORDS:
            return decode_small_batch(data, decoded_head)
        return convert_batch_to_frames(data, decoded_head)
    except WireError as error:
        raise refuse("batch_decode_failed", reason=error.message) from error
    except FormatError as error:
        raise refuse("broker_error", reason=error.message) from error


def add_batch(
    services: Services,
    session: Session,
    head: BatchHead,
    batch: PublishedBatch | Sequence[Record],
    stored_digests: PrefetchedDigests = _NO_DIGESTS,
) -> Outcome:
    """Add the records of a decoded batch; see :func:`publish_batch`.

    In an event-sourcing topic, the storage checks the batch against the stored events with the same
    keys. If that needs a disk read, it adds nothing and raises :class:`NotReadyError`. This
    function is then called again after the read, with the hashes of those events in
    ``stored_digests``.
    """
    topic = head.topic.decode("utf-8", "surrogateescape")
    _refuse_reserved_names(topic, producer="")
    services.refuse_if_unavailable(topic)
    if head.acks == "none":
        raise refuse("invalid_acks", value="none")
    acks = _ACKS[head.acks]

    def append_to_topic(definition: TopicDefinition) -> Outcome:
        if not 0 <= head.partition < definition.partitions:
            raise refuse("partition_not_found", partition=head.partition)
        _check_acks(services, definition, acks, head.idempotent)
        _check_replicas(services, definition, acks)
        _check_records(batch)
        try:
            return _append_records(
                services, definition, head.partition, batch, acks, head.idempotent, stored_digests
            )
        except NotReadyError as not_ready:
            return _prepare_and_retry(
                not_ready, acks, partial(add_batch, services, session, head, batch)
            )

    return _authorize_and_append(services, session, topic, append_to_topic)


async def _prepare_and_retry(
    not_ready: NotReadyError, acks: str, retry: Callable[[PrefetchedDigests], Outcome]
) -> Response | TwoFrames | AfterDisk:
    """Read the stored events that are needed to check a batch, then retry the batch."""
    try:
        stored_digests = await not_ready.prepare()
    except (StoreError, OSError) as error:
        return _publish_error(acks, error)
    outcome = retry(stored_digests)
    return await outcome if isinstance(outcome, Coroutine) else outcome


def _check_records(batch: PublishedBatch | Sequence[Record]) -> None:
    """Refuse a batch that is empty, has transaction fields, or uses a reserved producer ID."""
    producers: Iterable[bytes]
    if isinstance(batch, PublishedBatch):
        transactional, producers = batch.producer_info.transactional, batch.producer_info.producers
    else:
        transactional = any(
            record.transactional_id or record.transaction_state or record.is_control
            for record in batch
        )
        producers = [record.producer_id for record in batch]
    if not producers:
        raise refuse("broker_error", reason="empty batch messages")
    if transactional:
        raise refuse("transaction_metadata_forbidden", command="PUBLISH")
    if any(name.startswith(_encode_text(_MARKER_PRODUCER_PREFIX)) for name in producers):
        raise refuse("invalid_producer_id", reason="reserved")


# -- shared functions ----------------------------------------------------------------------


def _refuse_reserved_names(topic: str, producer: str) -> None:
    """Refuse a write to the internal topic, or with the producer ID of a transaction marker."""
    if topic == layout.INTERNAL_TOPIC:
        raise refuse("internal_topic_write_forbidden", topic=topic)
    if producer.startswith(_MARKER_PRODUCER_PREFIX):
        raise refuse("invalid_producer_id", reason="reserved")


def _authorize_and_append(
    services: Services, session: Session, topic: str, append_to_topic: _AppendToTopic
) -> Outcome:
    """Check that the sender may write to the topic, and call ``append_to_topic``.

    If the topic does not exist, wait a short time for its creation.
    """
    definition = services.storage.topics.definitions.get(topic)
    if definition is None:
        return _wait_for_topic_and_append(services, session, topic, append_to_topic)
    require_access(definition, session, "write")
    return append_to_topic(definition)


async def _wait_for_topic_and_append(
    services: Services, session: Session, topic: str, append_to_topic: _AppendToTopic
) -> Response | TwoFrames | AfterDisk:
    """Poll briefly for a topic that another client may be creating, then append to it."""
    for _ in range(_TOPIC_POLLS):
        await asyncio.sleep(_TOPIC_POLL_SECONDS)
        definition = services.storage.topics.definitions.get(topic)
        if definition is not None:
            services.refuse_if_unavailable(topic)
            require_access(definition, session, "write")
            outcome = append_to_topic(definition)
            return await outcome if isinstance(outcome, Coroutine) else outcome
    raise refuse("topic_not_found", topic=topic)


def _check_acks(
    services: Services, definition: TopicDefinition, acks: str, idempotent: bool
) -> None:
    """Refuse an idempotent write unless it has ``acks=all``."""
    is_idempotent = idempotent or definition.idempotent or services.config.enable_idempotence
    if is_idempotent and acks != "all":
        raise refuse("invalid_acks", reason="idempotent publish requires acks=all or acks=-1")


def _check_replicas(services: Services, definition: TopicDefinition, acks: str) -> None:
    """Refuse ``acks=all`` if it needs more than one replica, because this broker has only one."""
    minimum = definition.policy.min_in_sync_replicas or services.config.min_insync_replicas
    if acks == "all" and minimum > 1:
        raise refuse("insufficient_in_sync_replicas", current=1)


def choose_partition(
    services: Services, definition: TopicDefinition, requested: int, key: bytes
) -> int:
    """Return the requested partition, the partition for the key, or the next partition in turn."""
    count = definition.partitions
    if requested >= count:
        raise refuse("partition_not_found", partition=requested)
    if requested >= 0:
        return requested
    if key and definition.policy.partitioner == "hash_key":
        return fnv1a64(key) % count
    counter = services.partition_counters[definition.name]
    services.partition_counters[definition.name] += 1
    return counter % count


def _refuse_transaction_producers(
    services: Services, batch: PublishedBatch | Sequence[Record]
) -> None:
    """Refuse the producer ID of an unfinished transaction, whose commit needs its sequences."""
    names: Iterable[bytes] = (
        batch.producer_info.producers
        if isinstance(batch, PublishedBatch)
        else {record.producer_id for record in batch}
    )
    for name in names:
        if name.startswith(_TRANSACTION_PRODUCER_PREFIX):
            producer = name.decode("utf-8", "surrogateescape")
            if services.storage.transactions.journal.has_unfinished_transaction(producer):
                raise refuse("invalid_producer_id", reason="an unfinished transaction uses it")


def _append_records(
    services: Services,
    definition: TopicDefinition,
    partition: int,
    batch: PublishedBatch | Sequence[Record],
    acks: str,
    idempotent: bool,
    stored_digests: PrefetchedDigests = _NO_DIGESTS,
) -> Outcome:
    """Append checked records to a partition, count the result, and return the outcome."""
    _refuse_transaction_producers(services, batch)
    is_idempotent = idempotent or services.config.enable_idempotence
    try:
        accepted = services.storage.publish(
            definition.name, partition, batch, idempotent=is_idempotent, fetched=stored_digests
        )
    except (StoreError, FormatError) as error:
        services.counters.publish_results[acks, "failure"] += 1
        if isinstance(error, StoreError) and error.code == "sequence_gap":
            services.counters.count_sequence_gap(
                definition.name, partition, str(error.detail["producer"])
            )
        return _publish_error(acks, error)
    services.counters.accepted_records += len(batch)
    if duplicates := len(batch) - len(accepted.offsets):
        services.counters.duplicates[definition.name, partition] += duplicates
    # If too many records are waiting for the disk, even a client with acks 0 has to wait.
    if acks == "0" and accepted.log.next - accepted.log.hwm <= _MAX_UNSYNCED_RECORDS:
        services.counters.publish_results[acks, "success"] += 1
        return NO_RESPONSE
    try:
        response: Response = (
            NO_RESPONSE if acks == "0" else _format_acknowledgement(batch, accepted)
        )
    except RefusalError:
        services.counters.publish_results[acks, "failure"] += 1
        raise
    return AfterDisk(accepted, response, lambda error: _publish_error(acks, error), acks)


def _format_acknowledgement(batch: PublishedBatch | Sequence[Record], accepted: Accepted) -> bytes:
    """Format the JSON acknowledgement of a PUBLISH."""
    if isinstance(batch, PublishedBatch):
        producer_info = batch.producer_info
        first_sequence = producer_info.first_sequence
        last_sequence = producer_info.last_sequence
        producer = producer_info.producer
        epoch = producer_info.epoch
    else:
        first_sequence = batch[0].sequence
        last_sequence = batch[-1].sequence
        producer, epoch = batch[-1].producer_id, batch[-1].epoch
    producer_id = producer.decode("utf-8", "replace")
    # The batch repeats stored records, but the broker does not know the offset of the last one.
    if accepted.last is None:
        reason = (
            "duplicate producer sequence offset is unavailable: "
            f"producer={producer_id} epoch={epoch} seq={last_sequence}"
        )
        raise refuse("broker_error", reason=reason)
    return (
        f'{{"status":"OK","last_offset":{accepted.last},"producer_epoch":{epoch},'
        f'"producer_id":{quote(producer_id)},"seq_start":{first_sequence},"seq_end":{last_sequence}}}'
    ).encode()


def _publish_error(acks: str, error: BaseException) -> ErrorReply:
    """Create the error reply for records that could not be written.

    The client may retry if the storage caused the failure. ``outcome`` is ``unknown`` if the
    records may still be in the log after a restart.
    """
    if isinstance(error, StoreError) and (reply := _event_refusal(error)):
        return reply
    message = getattr(error, "message", "") or str(error)
    reason = f"acks={acks} publish failed: {message}"
    nothing_written = getattr(error, "code", "") in _TRANSIENT_CODES or isinstance(
        error, UnwritableError
    )
    if not nothing_written and not isinstance(error, WriteFailedError | OSError):
        return refuse("broker_error", reason=reason).reply
    outcome = "not_accepted" if nothing_written else "unknown"
    reply = refuse("broker_error", reason=reason, outcome=outcome).reply
    return ErrorReply(
        reply.code,
        ErrorClass.AVAILABILITY,
        retryable=True,
        message=reply.message,
        fields=reply.fields,
    )


def _event_refusal(error: StoreError) -> ErrorReply | None:
    """Create the reply for a batch that an aggregate refuses. Return ``None`` for other errors."""
    match error.code, error.detail:
        case "version_conflict", {"key": bytes(key), "current": current, "expected": expected}:
            # A batch can have the events of many aggregates, so the reply names the one.
            name = key.decode("utf-8", "surrogateescape")
            return refusal(error.code, current=current, expected=expected, key=name)
        case "aggregate_in_other_partition", _:
            return refusal("invalid_partition", reason=error.message)
        case "stream_index_gap", _:
            return refusal("stream_index_failed", reason=error.message)
    return None


def _encode_text(text: str) -> bytes:
    return text.encode("utf-8", "surrogateescape")
