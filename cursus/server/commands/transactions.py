"""Handle the transaction commands, from INIT_PRODUCER_ID to END_TXN.

An open transaction only *stages* its records and offsets in the transaction journal. They reach
the partitions after the commit is *decided*, that is, recorded in the journal. Each response waits
until the journal state on which it is based is on disk.

The state of a transaction is ``open``, ``committing`` (decided), ``committed`` or ``aborted``.

Source: docs/spec/wire-v2.md, section 8.6; docs/spec/README.md, decisions 37, 50, 58, 69, 72 and 73.
"""

from typing import Any, Final

from cursus import layout
from cursus.broker.coordinator.group_membership import FencedError
from cursus.broker.coordinator.transaction_coordinator import Owner, StageRequest
from cursus.catalogue.findings import FormatError
from cursus.formats.metadata.journal import Transaction
from cursus.server.commands.groups import after_growth, get_offsets_text, resolve_group_topic
from cursus.server.commands.publish import ANY_PARTITION, choose_partition, parse_partition
from cursus.server.context.request import Call
from cursus.server.context.responses import AfterDisk, Outcome, RefusalError, Response, ok, refuse
from cursus.server.context.services import require_access
from cursus.storage.errors import StoreError
from cursus.wire import reasons
from cursus.wire.arguments import parse_offsets, parse_signed, parse_unsigned
from cursus.wire.error_reply import ErrorReply, refusal
from cursus.wire.errors import WireError

_STORAGE_ERRORS: Final = (StoreError, FormatError)
_MISSING_ID_CODE: Final = "missing_transactional_id"


# -- shared functions ----------------------------------------------------------------------


def _require_transactional_id(call: Call) -> str:
    return (
        call.get("transactional_id")
        or call.get("txn")
        or call.require("transaction", _MISSING_ID_CODE)
    )


def _parse_owner(call: Call, txn_id: str) -> Owner:
    """Return the transactional ID with the producer ID and epoch that claim to own it."""
    producer = call.get("producerId") or call.require("producer_id")
    epoch = parse_signed(call.get("epoch") or "0")
    if epoch is None:
        raise refuse("invalid_epoch", reason=f"{call.get('epoch')} is not a number")
    return Owner(txn_id, producer, epoch)


def _respond_when_durable(call: Call, txn_id: str, response: Response) -> AfterDisk:
    """Send ``response`` when the latest state of the transactional ID is on disk."""
    return AfterDisk(call.services.storage.coordinator.pending(txn_id), response, _sync_error_reply)


def _sync_error_reply(error: BaseException) -> ErrorReply:
    return refusal("transaction_sync_failed", reason=str(error))


def _refuse_when_durable(
    call: Call, txn_id: str, code: str, error: StoreError | FormatError
) -> AfterDisk:
    """Refuse a request with the error code of its command."""
    if error.code == "transaction_limit_exceeded":
        code = error.code
    timeout_field = _timeout_field(call, txn_id) if error.code == "transaction_not_open" else {}
    return _respond_when_durable(call, txn_id, refusal(code, reason=error.message, **timeout_field))


def _timeout_field(call: Call, txn_id: str) -> dict[str, Any]:
    """Return the extra response field for a transaction that was aborted by its timeout."""
    timeout_ms = call.services.storage.coordinator.exceeded_timeout_ms(txn_id)
    return {} if timeout_ms is None else {reasons.TIMEOUT_FIELD: timeout_ms}


# -- beginning -----------------------------------------------------------------------------


def initialise(call: Call) -> Outcome:
    """Give a transactional ID its producer ID and its next epoch."""
    txn_id = _require_transactional_id(call)
    latest = call.services.storage.transactions.journal.latest(txn_id)
    if latest is not None and latest.state == "committing" and not latest.expired:
        return _initialise_after_commit(call, txn_id)
    return _initialise(call, txn_id)


async def _initialise_after_commit(call: Call, txn_id: str) -> Response | AfterDisk:
    """Complete the commit of the previous producer, which may have crashed, and then go on."""
    try:
        await call.services.storage.transactions.finish_all([txn_id])
    except _STORAGE_ERRORS as error:
        text = f"transaction {txn_id} {reasons.STILL_COMMITTING}: {error.message}"
        return refusal("init_producer_failed", reason=text)
    return _initialise(call, txn_id)


def _initialise(call: Call, txn_id: str) -> AfterDisk:
    try:
        transaction = call.services.storage.coordinator.initialise(txn_id)
    except _STORAGE_ERRORS as error:
        return _refuse_when_durable(call, txn_id, "init_producer_failed", error)
    response = ok(transactional_id=txn_id, producerId=transaction.producer, epoch=transaction.epoch)
    return _respond_when_durable(call, txn_id, response)


def begin(call: Call) -> Outcome:
    """Open a transaction."""
    owner = _parse_owner(call, _require_transactional_id(call))
    txn_id, producer, epoch = owner
    try:
        call.services.storage.coordinator.begin(owner)
    except _STORAGE_ERRORS as error:
        if error.code == "producer_reinitialization_required":
            return _respond_when_durable(
                call, txn_id, refusal(error.code, transactional_id=txn_id, epoch=epoch)
            )
        return _refuse_when_durable(call, txn_id, "transaction_begin_failed", error)
    response = ok(transactional_id=txn_id, state="open", producerId=producer, epoch=epoch)
    return _respond_when_durable(call, txn_id, response)


# -- staging -------------------------------------------------------------------------------


def publish(call: Call) -> Outcome:
    """Add a record to an open transaction."""
    services = call.services
    txn_id = _require_transactional_id(call)
    topic, message = call.require("topic"), call.require("message")
    owner = _parse_owner(call, txn_id)
    key = call.get("key")
    requested_partition = ANY_PARTITION
    if text := call.get("partition"):
        requested_partition = max(parse_partition(text), ANY_PARTITION)
    sequence = parse_unsigned(call.get("seqNum"))
    if not sequence:
        text = "seqNum must be a number from 1 upwards"
        raise refuse("invalid_seq_num", command=call.command.name, reason=text)
    if topic == layout.INTERNAL_TOPIC:
        raise refuse("internal_topic_write_forbidden", topic=topic)
    definition = services.require_topic(topic)
    require_access(definition, call.session, "write")
    chosen_partition = choose_partition(
        services, definition, requested_partition, key.encode("utf-8", "surrogateescape")
    )
    request = StageRequest(sequence, topic, requested_partition, key, message)
    try:
        partition = services.storage.coordinator.stage_record(owner, request, chosen_partition)
    except _STORAGE_ERRORS as error:
        return _refuse_when_durable(call, txn_id, "transaction_publish_failed", error)
    response = ok(transactional_id=txn_id, staged_messages=1, topic=topic, partition=partition)
    return _respond_when_durable(call, txn_id, response)


@after_growth
def send_offsets(call: Call) -> Outcome:
    """Add offsets of a group member to an open transaction."""
    services = call.services
    txn_id = _require_transactional_id(call)
    topic, group = call.require("topic"), call.require("group")
    owner = _parse_owner(call, txn_id)
    member = call.require("member")
    if not call.get("generation"):
        raise refuse("invalid_generation", command=call.command.name)
    generation = call.require_generation()
    topic = resolve_group_topic(call, services.storage.groups.get(group), topic)
    try:
        offsets = parse_offsets(get_offsets_text(call) or "")
        services.members.require_owner(group, member, generation, offsets)
        membership = (group, member, generation)
        services.storage.coordinator.stage_offsets(owner, topic, membership, offsets)
    except WireError as error:
        raise refuse("invalid_txn_offsets", reason=error.message) from error
    except FencedError as error:
        raise refuse(error.code, **error.facts) from None
    except _STORAGE_ERRORS as error:
        return _refuse_when_durable(call, txn_id, "transaction_offsets_failed", error)
    return _respond_when_durable(
        call, txn_id, ok(transactional_id=txn_id, staged_offsets=len(offsets))
    )


# -- ending --------------------------------------------------------------------------------


async def end(call: Call) -> Response | AfterDisk:
    """Commit or abort a transaction. A repeated request gets the same response."""
    owner = _parse_owner(call, _require_transactional_id(call))
    try:
        # The latest state of the ID. This fails if another producer or epoch owns it.
        transaction = call.services.storage.coordinator.require_owned_state(owner)
    except StoreError as error:
        return _refuse_when_durable(call, owner.id, "transaction_not_found", error)
    result = call.get("result") or call.get("action") or call.get("state") or "commit"
    if result.lower() == "abort":
        return _respond_when_durable(call, owner.id, _abort(call, owner, transaction))
    if result.lower() != "commit":
        raise refuse("invalid_transaction_result", value=result)
    return await _commit(call, owner, transaction)


def _abort(call: Call, owner: Owner, transaction: Transaction) -> Response:
    if transaction.state == "committed":
        return refusal("transaction_already_committed", transactional_id=owner.id)
    if transaction.state == "committing":
        return refusal(
            "transaction_not_abortable", transactional_id=owner.id, state=transaction.state
        )
    try:
        if transaction.state == "open":
            call.services.storage.coordinator.abort(owner)
    except _STORAGE_ERRORS as error:
        return refusal("transaction_abort_failed", reason=error.message)
    return ok(transactional_id=owner.id, state="aborted")


async def _commit(call: Call, owner: Owner, transaction: Transaction) -> Response | AfterDisk:
    storage = call.services.storage
    txn_id = owner.id
    if transaction.state == "aborted":
        aborted = refusal(
            "transaction_aborted", transactional_id=txn_id, **_timeout_field(call, txn_id)
        )
        return _respond_when_durable(call, txn_id, aborted)
    if transaction.state == "committed":
        return _respond_when_durable(call, txn_id, _status_response(transaction))
    if transaction.state == "open":
        problem = _try_to_decide_commit(call, owner, transaction)
        if problem:
            reply = refusal("transaction_commit_failed", state="open", reason=problem)
            return _respond_when_durable(call, txn_id, reply)
    try:
        return _status_response(await storage.transactions.finish(txn_id))
    except _STORAGE_ERRORS as error:
        # If the decision is on disk, the commit stands, and a retry completes it.
        on_disk = storage.transactions.journal.states.get(txn_id)
        if on_disk is None or on_disk.state != "committing":
            return _sync_error_reply(error)
        return refusal("transaction_commit_failed", state="committing", reason=error.message)


def _try_to_decide_commit(call: Call, owner: Owner, transaction: Transaction) -> str:
    """Decide the commit and return ``""``, or return the reason why the transaction stays open.

    Policies and the members of the group may have changed since the requests that staged the data.
    """
    services = call.services
    try:
        for topic in sorted({item.topic for item in transaction.messages}):
            require_access(services.require_topic(topic), call.session, "write")
        if transaction.offsets:
            first = transaction.offsets[0]  # all have the same topic, group and member
            services.require_readable_topic(first.topic, call.session)
            partitions = [item.partition for item in transaction.offsets]
            services.members.require_owner(first.group, first.member, first.generation, partitions)
        services.storage.coordinator.decide(owner)
    except RefusalError as error:
        return _format_reason(error.reply.code, **error.reply.fields)
    except FencedError as error:
        return _format_reason(error.code, **error.facts)
    except _STORAGE_ERRORS as error:
        return error.message
    services.counters.accepted_records += len(transaction.messages)
    return ""


def _format_reason(code: str, /, **fields: object) -> str:
    return " ".join([code, *(f"{key}={value}" for key, value in fields.items())])


def status(call: Call) -> Outcome:
    """Return the state of a transactional ID, and how many records and offsets it has."""
    txn_id = _require_transactional_id(call)
    try:
        transaction = call.services.storage.coordinator.state(txn_id)
        return _respond_when_durable(
            call, txn_id, _status_response(transaction, **_timeout_field(call, txn_id))
        )
    except StoreError as error:
        return _refuse_when_durable(call, txn_id, "transaction_not_found", error)


def _status_response(transaction: Transaction, **extra_fields: object) -> bytes:
    counts = {"messages": len(transaction.messages), "offsets": len(transaction.offsets)}
    return ok(transactional_id=transaction.id, state=transaction.state, **counts, **extra_fields)
