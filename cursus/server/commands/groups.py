"""Commands about consumer groups: members, assignments and committed offsets.

A member is *fenced* if its request is refused because it is not in the group, has an old
generation, or does not own the partition. :class:`AfterDisk` is a response that waits for an fsync.

Source: docs/spec/wire-v2.md, sections 8.4 and 8.5; docs/spec/consumer-metadata.md, sections 7
and 8; docs/spec/README.md, decisions 37, 53, 70, 73, 75, 82 and 112.
"""

import asyncio
from collections.abc import Callable, Coroutine, Mapping
from functools import partial, wraps
from typing import Any, Final

from cursus import layout
from cursus.broker.coordinator.group_membership import FencedError, HandoverRequest, Member, Members
from cursus.catalogue.findings import FormatError
from cursus.formats import timestamps
from cursus.formats.json import canonical as canonical_json
from cursus.formats.topic_pattern import topic_matches
from cursus.replay.checks.consumer_state import GroupState
from cursus.server.commands.consume import MAX_PATTERN, parse_wait_seconds
from cursus.server.context.request import Call
from cursus.server.context.responses import (
    AfterDisk,
    Outcome,
    RefusalError,
    Response,
    TwoFrames,
    ok,
    refuse,
)
from cursus.server.context.services import require_access
from cursus.storage.errors import StoreError
from cursus.wire.arguments import (
    EXPIRED_FIELD,
    HANDOVER_FIELD,
    HOLDING_FIELD,
    MAX_HANDOVER_MS,
    REJOIN_FIELD,
    RESET_FIELD,
    START_FIELD,
    format_holding,
    parse_holding,
    parse_offsets,
    parse_signed,
    parse_unsigned,
)
from cursus.wire.error_reply import ErrorReply
from cursus.wire.errors import WireError
from cursus.wire.reasons import INVALID_FIELD

#: Error codes of the storage that are also error codes of the protocol.
_PASSED_THROUGH_CODES: Final = frozenset({"offset_regression"})


# -- shared functions ----------------------------------------------------------------------


class _RefuseIfFenced:
    """Turns a :class:`FencedError` into a refusal."""

    def __enter__(self) -> None:
        return None

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        if isinstance(error, FencedError):
            raise refuse(error.code, **error.facts) from None


#: All requests share this object, because it has no state.
_REFUSE_IF_FENCED: Final = _RefuseIfFenced()


def after_growth(handler: Callable[[Call], Outcome]) -> Callable[[Call], Outcome]:
    """Let a command wait while its group grows, because the storage would refuse it."""

    async def wait_and_handle(call: Call) -> Response | TwoFrames | AfterDisk:
        await _wait_for_growth(call)
        outcome = handler(call)
        return await outcome if isinstance(outcome, Coroutine) else outcome

    @wraps(handler)
    def handle(call: Call) -> Outcome:
        if call.get("group") in call.services.storage.lifecycle.group_steps.growing:
            return wait_and_handle(call)
        return handler(call)

    return handle


async def _wait_for_growth(call: Call) -> None:
    while growth := call.services.storage.lifecycle.group_steps.growing.get(call.get("group")):
        await asyncio.shield(growth)


def resolve_group_topic(call: Call, group: GroupState | None, topic: str) -> str:
    """Check that a request's topic belongs to its group, and return the topic to use.

    Either name can be a pattern. A group on ``orders-*`` accepts a request for ``orders-eu``, and a
    group on ``orders-eu`` accepts a request for ``orders-*``. Both give ``orders-eu``. Refuse the
    command if the names do not match, or if the sender may not read the returned topic.
    """
    definition = call.services.storage.topics.definitions.get(topic)
    if definition is not None:
        require_access(definition, call.session, "read")
    if group is None or topic_matches(group.topic, topic):
        return topic
    if len(topic) <= MAX_PATTERN and topic_matches(topic, group.topic):
        return resolve_group_topic(call, group, group.topic)
    raise refuse("topic_not_assigned_to_group", expected=group.topic, actual=topic)


def _look_up_group(call: Call) -> tuple[str, GroupState | None]:
    """Return the group name of the request, and the group if it is registered."""
    group_name = call.require("group")
    return group_name, call.services.storage.groups.get(group_name)


def _parse_partition(call: Call) -> int | None:
    return parse_signed(call.require("partition"))


def get_offsets_text(call: Call) -> str | None:
    """Return the offsets of a request as text, from its field or its positional arguments."""
    return call.arguments.get("offsets", ",".join(call.payload.positionals) or None)


def _format_assignments(partitions: range) -> str:
    """Format the partitions as existing clients expect them, separated by spaces."""
    return f"[{' '.join(map(str, partitions))}]"


def _membership_response(
    call: Call, group: GroupState, member: Member, **extra_fields: object
) -> bytes:
    """Format the response with a member's generation and partitions."""
    members = call.services.members.members_of(group)
    generation, assignments = members.generation, _format_assignments(member.partitions)
    if member.handover_ns is not None:
        extra_fields[HOLDING_FIELD] = format_holding(members.holds.list_held(member))
        if members.holds.can_take_more(member):
            extra_fields[REJOIN_FIELD] = True
    return ok(generation=generation, member=member.id, assignments=assignments, **extra_fields)


# -- groups --------------------------------------------------------------------------------


async def register(call: Call) -> bytes:
    """Create a group on a topic, or on a pattern if the request has ``partition_count``."""
    topic, group = call.require("topic"), call.require("group")
    if call.get("partition_count") and ("*" in topic or "?" in topic):
        await _register_pattern(call, topic, group)
    else:
        await _register_on_topic(call, topic, group)
    return ok(group=group, topic=topic, registered=True)


def _register_error(reason: str, *, is_invalid: bool) -> RefusalError:
    extra_fields = {INVALID_FIELD: "true"} if is_invalid else {}
    return refuse("register_group_failed", reason=reason, **extra_fields)


async def _register_pattern(call: Call, pattern: str, group: str) -> None:
    """Register a group on a pattern. Each later request checks the policy of its own topic."""
    storage = call.services.storage
    count = parse_unsigned(call.get("partition_count"))
    maximum = call.services.config.max_partitions_per_topic
    if not count or count > maximum:
        text = f"partition_count must be a number from 1 to {maximum}"
        raise _register_error(text, is_invalid=True)
    if len(pattern) > MAX_PATTERN:
        text = f"the pattern has more than {MAX_PATTERN} characters"
        raise _register_error(text, is_invalid=True)
    try:
        await storage.lifecycle.register_group(group, pattern, count)
    except (StoreError, FormatError) as error:
        raise _register_error(
            error.message, is_invalid=error.code == "invalid_group_name"
        ) from error


async def _register_on_topic(
    call: Call, topic: str, group: str, *, at_latest: bool = False
) -> GroupState:
    """Register a group on a topic, unless it exists, and return its state."""
    services = call.services
    services.require_readable_topic(topic, call.session)
    try:
        await services.storage.lifecycle.register_group(group, topic, at_latest=at_latest)
    except (StoreError, FormatError) as error:
        if error.code == "topic_not_found":
            raise refuse(error.code, topic=topic) from error
        raise _register_error(
            error.message, is_invalid=error.code == "invalid_group_name"
        ) from error
    services.require_readable_topic(topic, call.session)  # the policy may have changed meanwhile
    state = services.storage.groups.get(group)
    if state is None:
        raise refuse("register_group_failed", reason="the group was deleted at the same time")
    # This counts as activity of the group.
    services.members.note_registration(state)
    return state


def list_groups(call: Call) -> bytes:
    """Return the names of all groups."""
    names = sorted(call.services.storage.groups.states, key=layout.name_sort_key)
    return ok(count=len(names), groups=",".join(names))


@after_growth
def status(call: Call) -> bytes:
    """Return a group with its members, as JSON."""
    group_name, group = _look_up_group(call)
    if group is None:
        raise refuse("group_status_failed", reason=f"group '{group_name}' not found")
    members = call.services.members.members_of(group)
    return canonical_json.encode_compact(
        {
            "status": "OK",
            "group_name": group_name,
            "topic_name": group.topic,
            "state": "Stable" if members.by_id else "Dead",
            "generation": members.generation,
            "member_count": len(members.by_id),
            "partition_count": group.partition_count,
            "members": _members_document(members),
            "last_rebalance": timestamps.format_rfc3339(members.rebalanced),
        }
    )


def _members_document(members: Members) -> list[Any]:
    return [
        {
            "member_id": member.id,
            "last_heartbeat": timestamps.format_rfc3339(member.heartbeat),
            "assignments": list(member.partitions),
        }
        for member in members.sorted_by_id()
    ]


# -- members -------------------------------------------------------------------------------


@after_growth
def join(call: Call) -> Outcome:
    """Add a member to a group. Register the group if it does not exist."""
    topic = call.require("topic")
    group_name, group = _look_up_group(call)
    member = call.require("member")
    resolve_group_topic(call, group, topic)
    if call.get("generation"):
        return _resume_membership(call, group_name, group, member)
    handover = _parse_handover(call, group)
    if call.get(START_FIELD) not in {"", "latest"}:
        raise refuse("join_group_failed", reason=f"{START_FIELD} must be latest, or be left out")
    if group is None:
        return _join_new_group(call, topic, group_name, member, handover)
    return _add_member(call, group, member, handover)


def _parse_handover(call: Call, group: GroupState | None) -> HandoverRequest | None:
    if not call.get(HANDOVER_FIELD):
        return None
    timeout_ms = parse_unsigned(call.get(HANDOVER_FIELD))
    if timeout_ms is None or timeout_ms > MAX_HANDOVER_MS:
        text = f"{HANDOVER_FIELD} must be a number from 0 to {MAX_HANDOVER_MS}"
        raise refuse("invalid_handover", reason=text)
    holding = None
    if call.get(HOLDING_FIELD):
        limit = call.services.config.max_partitions_per_topic
        limit = max(limit, group.partition_count if group else 0)
        if (holding := parse_holding(call.get(HOLDING_FIELD), limit)) is None:
            text = f"{HOLDING_FIELD} must be none, or a list of at most {limit} partitions"
            raise refuse("invalid_handover", reason=text)
    return HandoverRequest(timeout_ms * 1_000_000, holding)


def _resume_membership(
    call: Call, group_name: str, group: GroupState | None, member_id: str
) -> bytes:
    """Handle a JOIN_GROUP with a generation: an existing member confirms its membership."""
    generation = call.require_generation()
    with _REFUSE_IF_FENCED:
        member = call.services.members.heartbeat(group_name, member_id, generation)
    assert group is not None
    return _membership_response(call, group, member, resumed=True)


async def _join_new_group(
    call: Call, topic: str, group: str, member: str, handover: HandoverRequest | None
) -> bytes:
    state = await _register_on_topic(call, topic, group, at_latest=bool(call.get(START_FIELD)))
    await _wait_for_growth(call)
    return _add_member(call, state, member, handover)


def _add_member(
    call: Call, group: GroupState, member_name: str, handover: HandoverRequest | None
) -> bytes:
    services = call.services
    try:
        # The storage marks a group while an operation such as a deletion makes it unavailable.
        services.storage.groups.refuse_if_marked(group.name)
    except StoreError as error:
        raise refuse("join_group_failed", reason=error.message) from error
    with _REFUSE_IF_FENCED:
        member = services.members.join(group, member_name, handover)
    # The echo tells a client that it need not commit the start of a new group itself.
    echo = {START_FIELD: start} if (start := call.get(START_FIELD)) else {}
    return _membership_response(call, group, member, **echo)


def sync(call: Call) -> Outcome:
    """Return the partitions of a member. With ``wait_ms``, first wait until it should rejoin."""
    group, member = _require_member(call)
    if member.handover_ns is not None and (seconds := parse_wait_seconds(call)):
        return _sync_after_change(call, group, member, seconds)
    _record_heartbeat(call, group, member)
    return _membership_response(call, group, member)


async def _sync_after_change(
    call: Call, group: GroupState, member: Member, seconds: float
) -> bytes:
    """Wait for a new generation or a free partition. This does not count as a heartbeat.

    The next request on the connection ends the wait too, so that it delays no heartbeat or join.
    """
    services, session, generation = call.services, call.session, call.require_generation()
    members, is_over = services.members.members_of(group), asyncio.Event()

    def check() -> None:
        has_changed = members.generation != generation or members.holds.can_take_more(member)
        if has_changed or session.has_next_request or session.input_closed:
            is_over.set()

    timer = services.loop.call_later(seconds, is_over.set)
    members.watchers[check] = None
    session.on_next_request = session.on_input_closed = check
    try:
        check()
        await is_over.wait()
    finally:
        timer.cancel()
        del members.watchers[check]
        session.on_next_request = session.on_input_closed = None
    if member.id not in members.by_id:
        raise refuse(
            "member_not_found", member=member.id, group=group.name, **{EXPIRED_FIELD: True}
        )
    with _REFUSE_IF_FENCED:
        member = services.members.require_member(group.name, member.id, generation)
    return _membership_response(call, group, member)


def heartbeat(call: Call) -> bytes:
    """Record that a member is alive."""
    group, member = _require_member(call)
    _record_heartbeat(call, group, member)
    return ok(member=member.id, generation=call.services.members.members_of(group).generation)


def _record_heartbeat(call: Call, group: GroupState, member: Member) -> None:
    call.services.members.heartbeat(group.name, member.id, call.require_generation())


def _require_member(call: Call) -> tuple[GroupState, Member]:
    topic = call.require("topic")
    group_name, group = _look_up_group(call)
    member_id = call.require("member")
    resolve_group_topic(call, group, topic)
    generation = call.require_generation()
    with _REFUSE_IF_FENCED:
        member = call.services.members.require_member(group_name, member_id, generation)
    assert group is not None
    return group, member


def leave(call: Call) -> bytes:
    """Remove a member from its group. The generation is optional."""
    topic = call.require("topic")
    group_name, group = _look_up_group(call)
    member = call.require("member")
    generation = call.require_generation() if call.get("generation") else None
    resolve_group_topic(call, group, topic)
    with _REFUSE_IF_FENCED:
        call.services.members.leave(group_name, member, generation)
    return ok(group=group_name, member=member, left=True)


# -- offsets -------------------------------------------------------------------------------


def fetch_offset(call: Call) -> Outcome:
    """Return the committed offset of a partition, or 0 if there is none."""
    topic = call.require("topic")
    partition = _parse_partition(call)
    if partition is None:
        raise refuse("invalid_partition")
    group_name, group = _look_up_group(call)
    if group is None:
        raise refuse("group_not_found", group=group_name)
    topic = resolve_group_topic(call, group, topic)
    committing_ids = call.services.storage.transactions.find_ids_committing_offset(
        group_name, topic, partition
    )
    if committing_ids:
        return _fetch_after_commits(call, committing_ids, group, topic, partition)
    return ok(offset=group.offsets.get(topic, {}).get(partition, 0))


async def _fetch_after_commits(
    call: Call, committing_ids: list[str], group: GroupState, topic: str, partition: int
) -> bytes:
    """Return the offset after the transactions that are committing it have finished.

    With the old offset, a member would process their records again.
    """
    try:
        await call.services.storage.transactions.finish_all(committing_ids)
    except (StoreError, FormatError) as error:
        text = f"a transaction is committing this offset: {error.message}"
        raise refuse("coordinator_not_available", reason=text) from error
    return ok(offset=group.offsets.get(topic, {}).get(partition, 0))


@after_growth
def commit(call: Call) -> Outcome:
    """Commit the next offset to read from one partition."""
    topic = call.require("topic")
    partition = _parse_partition(call)
    if partition is None or partition < 0:
        raise refuse("invalid_partition")
    group_name, group = _look_up_group(call)
    offset = parse_unsigned(call.require("offset"))
    if offset is None:
        raise refuse("invalid_offset")
    topic = resolve_group_topic(call, group, topic)
    member = call.require("member")
    generation = call.require_generation()
    with _REFUSE_IF_FENCED:
        call.services.members.require_committer(group_name, member, generation, [partition])
    assert group is not None
    # Only check the commit, and store nothing. With ``ownership_only``, the offset is not checked.
    if call.get("validate_only") == "true":
        if call.get("ownership_only") != "true":
            committed = group.offsets.get(topic, {}).get(partition, 0)
            if offset < committed:
                text = f"offset regression group={group_name} topic={topic} partition={partition}"
                reason = f"{text} current={committed} got={offset}"
                raise refuse("offset_regression", reason=reason)
        return ok(validated=True)
    return _commit_offsets(call, group_name, topic, {partition: offset}, b"OK")


@after_growth
def batch_commit(call: Call) -> Outcome:
    """Commit offsets of several partitions of a topic, all or none."""
    topic = call.require("topic")
    group_name, group = _look_up_group(call)
    member = call.require("member")
    generation = call.require_generation()
    topic = resolve_group_topic(call, group, topic)
    text = get_offsets_text(call)
    if text is None:
        raise refuse("invalid_batch_commit_format")
    try:
        offsets = parse_offsets(text)
    except WireError as error:
        raise refuse("invalid_batch_commit_entry", reason=error.message) from error
    if call.get(RESET_FIELD) in ("true", "restore"):
        return _reset_offsets(call, group_name, topic, offsets, member, generation)
    with _REFUSE_IF_FENCED:
        call.services.members.require_committer(group_name, member, generation, offsets)
    return _commit_offsets(call, group_name, topic, offsets, ok(batched=len(offsets)))


async def _reset_offsets(
    call: Call, group: str, topic: str, offsets: Mapping[int, int], member: str, generation: int
) -> Response:
    """Commit an operator's offsets. The group can change until the storage gets to them."""
    services, by = call.services, call.session.actor
    is_restored = call.get(RESET_FIELD) == "restore"
    check = partial(services.members.require_committer, group, member, generation, offsets)
    try:
        with _REFUSE_IF_FENCED:
            await services.storage.lifecycle.reset_offsets(
                group, topic, offsets, by=by, is_restored=is_restored, check=check
            )
    except (StoreError, FormatError) as error:
        return _commit_error(error)
    for partition, offset in offsets.items():
        services.group_warnings.check_offset(group, topic, partition, offset)
    return ok(batched=len(offsets))


def _commit_offsets(
    call: Call, group: str, topic: str, offsets: Mapping[int, int], response: bytes
) -> Outcome:
    try:
        accepted = call.services.storage.commit_offsets(group, topic, offsets)
    except (StoreError, FormatError) as error:
        return _commit_error(error)
    for partition, offset in offsets.items():
        call.services.group_warnings.check_offset(group, topic, partition, offset)
    return AfterDisk(accepted, response, _commit_error)


def _commit_error(error: BaseException) -> ErrorReply:
    code = getattr(error, "code", "")
    reason = getattr(error, "message", "") or str(error)
    if code not in _PASSED_THROUGH_CODES:
        code = "coordinator_error"
    return refuse(code, reason=reason).reply
