"""Handle the transaction commands, from INIT_PRODUCER_ID to END_TXN.

An open transaction only *stages* its records and offsets in the transaction journal. They reach
the partitions after the commit is *decided*, that is, recorded in the journal. Each response waits
until the journal state on which it is based is on disk.

In this module, ``name`` is a transactional ID. Its :class:`Owner` is that ID with the producer ID
and epoch from a request. ``state`` is the whole journal entry of an ID, and ``state.state`` is
``open``, ``committing`` (decided), ``committed`` or ``aborted``.

Source: docs/spec/wire-v2.md, section 8.6; docs/spec/README.md, decisions 37, 50, 58, 69, 72 and 73.
"""

from __future__ import annotations

from typing import Any, Final

from cursus import layout
from cursus.broker.coordinator.group_membership import FencedError
from cursus.broker.coordinator.transaction_coordinator import Owner, StageRequest
from cursus.findings import FormatError
from cursus.formats.metadata.journal import Transaction
from cursus.server.commands.groups import offset_list, resolve_group_topic
from cursus.server.commands.publish import choose_partition, parse_partition
from cursus.server.context.request import Call
from cursus.server.context.responses import AfterDisk, Outcome, RefusalError, Response, ok, refuse
from cursus.server.context.services import require_access
from cursus.storage.errors import StoreError
from cursus.wire import reasons
from cursus.wire.arguments import parse_offsets, parse_signed, parse_unsigned
from cursus.wire.error_reply import ErrorReply, refusal
from cursus.wire.errors import WireError

_STORAGE_ERRORS: Final = (StoreError, FormatError)
_NO_ID: Final = "missing_transactional_id"


# -- shared functions ----------------------------------------------------------------------


def _transactional_id(call: Call) -> str:
    return call.get("transactional_id") or call.get("txn") or call.need("transaction", _NO_ID)


def _parse_owner(call: Call, name: str) -> Owner:
    producer = call.get("producerId") or call.need("producer_id")
    epoch = parse_signed(call.get("epoch") or "0")
    if epoch is None:
        raise refuse("invalid_epoch", reason=f"{call.get('epoch')} is not a number")
    return Owner(name, producer, epoch)


def _respond_when_durable(call: Call, name: str, response: Response) -> AfterDisk:
    """Send ``response`` when the latest state of the transactional ID is on disk."""
    return AfterDisk(call.services.storage.coordinator.pending(name), response, _sync_failed)


def _sync_failed(error: BaseException) -> ErrorReply:
    return refusal("transaction_sync_failed", reason=str(error))


def _refuse_when_durable(
    call: Call, name: str, code: str, error: StoreError | FormatError
) -> AfterDisk:
    """Refuse a request with the error code of its command."""
    if error.code == "transaction_limit_exceeded":
        code = error.code
    timeout_field = _timeout_field(call, name) if error.code == "transaction_not_open" else {}
    return _respond_when_durable(call, name, refusal(code, reason=error.message, **timeout_field))


def _timeout_field(call: Call, name: str) -> dict[str, Any]:
    """Return the extra response field for a transaction that was aborted by its timeout."""
    timeout_ms = call.services.storage.coordinator.exceeded_timeout_ms(name)
    return {} if timeout_ms is None else {reasons.TIMEOUT_FIELD: timeout_ms}


# -- beginning -----------------------------------------------------------------------------


def initialise(call: Call) -> Outcome:
    """Give a transactional ID its producer ID and its next epoch."""
    name = _transactional_id(call)
    known = call.services.storage.transactions.journal.latest(name)
    if known is not None and known.state == "committing" and not known.expired:
        return _initialise_after_commit(call, name)
    return _initialise(call, name)


async def _initialise_after_commit(call: Call, name: str) -> Response | AfterDisk:
    """Complete the commit of the previous producer, which may have crashed, and then go on."""
    try:
        await call.services.storage.transactions.finish_all([name])
    except _STORAGE_ERRORS as error:
        text = f"transaction {name} {reasons.STILL_COMMITTING}: {error.message}"
        return refusal("init_producer_failed", reason=text)
    return _initialise(call, name)


def _initialise(call: Call, name: str) -> AfterDisk:
    try:
        state = call.services.storage.coordinator.initialise(name)
    except _STORAGE_ERRORS as error:
        return _refuse_when_durable(call, name, "init_producer_failed", error)
    response = ok(transactional_id=name, producerId=state.producer, epoch=state.epoch)
    return _respond_when_durable(call, name, response)


def begin(call: Call) -> Outcome:
    """Open a transaction."""
    name, producer, epoch = owner = _parse_owner(call, _transactional_id(call))
    try:
        call.services.storage.coordinator.begin(owner)
    except _STORAGE_ERRORS as error:
        if error.code == "producer_reinitialization_required":
            return _respond_when_durable(
                call, name, refusal(error.code, transactional_id=name, epoch=epoch)
            )
        return _refuse_when_durable(call, name, "transaction_begin_failed", error)
    response = ok(transactional_id=name, state="open", producerId=producer, epoch=epoch)
    return _respond_when_durable(call, name, response)


# -- staging -------------------------------------------------------------------------------


def publish(call: Call) -> Outcome:
    """Add a record to an open transaction."""
    services, name = call.services, _transactional_id(call)
    topic, message = call.need("topic"), call.need("message")
    owner, key = _parse_owner(call, name), call.get("key")
    # -1 lets the broker choose the partition.
    requested = max(parse_partition(text), -1) if (text := call.get("partition")) else -1
    sequence = parse_unsigned(call.get("seqNum"))
    if not sequence:
        text = "seqNum must be a number from 1 upwards"
        raise refuse("invalid_seq_num", command=call.command.name, reason=text)
    if topic == layout.INTERNAL_TOPIC:
        raise refuse("internal_topic_write_forbidden", topic=topic)
    definition = services.definition(topic)
    require_access(definition, call.session, "write")
    chosen = choose_partition(
        services, definition, requested, key.encode("utf-8", "surrogateescape")
    )
    request = StageRequest(sequence, topic, requested, key, message)
    try:
        partition = services.storage.coordinator.stage_record(owner, request, chosen)
    except _STORAGE_ERRORS as error:
        return _refuse_when_durable(call, name, "transaction_publish_failed", error)
    response = ok(transactional_id=name, staged_messages=1, topic=topic, partition=partition)
    return _respond_when_durable(call, name, response)


def send_offsets(call: Call) -> Outcome:
    """Add offsets of a group member to an open transaction."""
    services, name = call.services, _transactional_id(call)
    topic, group = call.need("topic"), call.need("group")
    owner, member = _parse_owner(call, name), call.need("member")
    if not call.get("generation"):
        raise refuse("invalid_generation", command=call.command.name)
    generation = call.generation()
    topic = resolve_group_topic(call, services.storage.groups.get(group), topic)
    try:
        offsets = parse_offsets(offset_list(call) or "")
        services.members.require_owner(group, member, generation, offsets)
        membership = (group, member, generation)
        services.storage.coordinator.stage_offsets(owner, topic, membership, offsets)
    except WireError as error:
        raise refuse("invalid_txn_offsets", reason=error.message) from error
    except FencedError as error:
        raise refuse(error.code, **error.facts) from None
    except _STORAGE_ERRORS as error:
        return _refuse_when_durable(call, name, "transaction_offsets_failed", error)
    return _respond_when_durable(call, name, ok(transactional_id=name, staged_offsets=len(offsets)))


# -- ending --------------------------------------------------------------------------------


async def end(call: Call) -> Response | AfterDisk:
    """Commit or abort a transaction. A repeated request gets the same response."""
    owner = _parse_owner(call, _transactional_id(call))
    try:
        # The latest state of the ID. This fails if another producer or epoch owns it.
        state = call.services.storage.coordinator.owned(owner)
    except StoreError as error:
        return _refuse_when_durable(call, owner.id, "transaction_not_found", error)
    result = call.get("result") or call.get("action") or call.get("state") or "commit"
    if result.lower() == "abort":
        return _respond_when_durable(call, owner.id, _abort(call, owner, state))
    if result.lower() != "commit":
        raise refuse("invalid_transaction_result", value=result)
    return await _commit(call, owner, state)


def _abort(call: Call, owner: Owner, state: Transaction) -> Response:
    if state.state == "committed":
        return refusal("transaction_already_committed", transactional_id=owner.id)
    if state.state == "committing":
        return refusal("transaction_not_abortable", transactional_id=owner.id, state=state.state)
    try:
        if state.state == "open":
            call.services.storage.coordinator.abort(owner)
    except _STORAGE_ERRORS as error:
        return refusal("transaction_abort_failed", reason=error.message)
    return ok(transactional_id=owner.id, state="aborted")


async def _commit(call: Call, owner: Owner, state: Transaction) -> Response | AfterDisk:
    storage, name = call.services.storage, owner.id
    if state.state == "aborted":
        aborted = refusal(
            "transaction_aborted", transactional_id=name, **_timeout_field(call, name)
        )
        return _respond_when_durable(call, name, aborted)
    if state.state == "committed":
        return _respond_when_durable(call, name, _status_response(state))
    if state.state == "open" and (why_still_open := _decide_commit(call, owner, state)):
        return _respond_when_durable(
            call, name, refusal("transaction_commit_failed", state="open", reason=why_still_open)
        )
    try:
        return _status_response(await storage.transactions.finish(name))
    except _STORAGE_ERRORS as error:
        # If the decision is on disk, the commit stands, and a retry completes it.
        durable = storage.transactions.journal.states.get(name)
        if durable is None or durable.state != "committing":
            return _sync_failed(error)
        return refusal("transaction_commit_failed", state="committing", reason=error.message)


def _decide_commit(call: Call, owner: Owner, state: Transaction) -> str:
    """Decide the commit, or return the reason why the transaction stays open.

    Policies and the members of the group may have changed since the requests that staged the data.
    """
    services = call.services
    try:
        for topic in sorted({item.topic for item in state.messages}):
            require_access(services.definition(topic), call.session, "write")
        # If there are offsets, the first one gives the topic, group and member for all of them.
        for first in state.offsets[:1]:
            services.readable(first.topic, call.session)
            partitions = [item.partition for item in state.offsets]
            services.members.require_owner(first.group, first.member, first.generation, partitions)
        services.storage.coordinator.decide(owner)
    except RefusalError as error:
        return _format_reason(error.reply.code, **error.reply.fields)
    except FencedError as error:
        return _format_reason(error.code, **error.facts)
    except _STORAGE_ERRORS as error:
        return error.message
    services.counters.records += len(state.messages)
    return ""


def _format_reason(code: str, /, **fields: object) -> str:
    return " ".join([code, *(f"{name}={value}" for name, value in fields.items())])


def status(call: Call) -> Outcome:
    """Return the state of a transactional ID, and how many records and offsets it has."""
    name = _transactional_id(call)
    try:
        state = call.services.storage.coordinator.state(name)
        return _respond_when_durable(
            call, name, _status_response(state, **_timeout_field(call, name))
        )
    except StoreError as error:
        return _refuse_when_durable(call, name, "transaction_not_found", error)


def _status_response(state: Transaction, **extra_fields: object) -> bytes:
    counts = {"messages": len(state.messages), "offsets": len(state.offsets)}
    return ok(transactional_id=state.id, state=state.state, **counts, **extra_fields)
