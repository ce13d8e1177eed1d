"""Check a request and call its handler.

The broker checks, in this order, whether the command exists, whether the sender may use it, and
whether its topic is being deleted or truncated. If a handler raises an exception, the client gets
an error as the answer, so every request is answered.

Source: docs/spec/wire-v2.md, sections 7.1, 7.3 and 10.2.
"""

from __future__ import annotations

import asyncio
import logging
import traceback
from typing import Final

from cursus.findings import FormatError
from cursus.server.commands.publish import publish_batch
from cursus.server.commands.registry import COMMANDS, permissions
from cursus.server.context.request import Call
from cursus.server.context.responses import (
    NO_ANSWER,
    Answer,
    Outcome,
    RefusalError,
    Streaming,
    refuse,
)
from cursus.server.context.services import Services
from cursus.server.context.session import Session
from cursus.storage.errors import StoreError
from cursus.wire.arguments import arguments, command_line, expects_no_answer
from cursus.wire.batch import decode_head
from cursus.wire.connection import Request, batch_is_answered
from cursus.wire.error_reply import ErrorReply, refusal
from cursus.wire.frame import Command

log = logging.getLogger("cursus.server.dispatch")

#: Commands of the discovery port. The broker closes the connection after the answer.
DISCOVERY: Final = frozenset(
    {Command.JOIN_CLUSTER, Command.LEAVE_CLUSTER, Command.HEARTBEAT_CLUSTER}
)


def handle(services: Services, session: Session, request: Request) -> Outcome | Streaming:
    """Return the outcome of a request. Never raises an exception."""
    try:
        if isinstance(request.payload, bytes):
            services.security.admit(session, Command.PUBLISH, {}, ("topic.write",))
            return publish_batch(services, session, request.payload)
        return _command(services, session, request)
    except RefusalError as error:
        pause = 0.0
        if error.reply.code == "authentication_failed":
            pause = services.security.failed(session, services.loop.time())
        return _later(pause, error.reply) if pause else error.reply
    except Exception as error:
        return failure(error, request.command)


async def _later(seconds: float, reply: ErrorReply) -> ErrorReply:
    """Delay the answer to a failed login, to slow down clients that guess tokens."""
    await asyncio.sleep(seconds)
    return reply


def answer_refusal(
    services: Services, session: Session, request: Request, reply: ErrorReply
) -> Answer:
    """Return what the client gets for a refusal, and log one that it will not read.

    With acks 0, the client gets a refusal only if a batch cannot be decoded.
    """
    if not has_acks_0(request):
        return reply
    if isinstance(request.payload, bytes):
        topic = decode_head(request.payload)[0].topic.decode("utf-8", "surrogateescape")
    else:
        topic = arguments(request.command, request.payload).get("topic", "")
    services.request_warnings.report_dropped(session.peer, topic, reply)
    return reply if reply.code == "batch_decode_failed" else NO_ANSWER


def has_acks_0(request: Request) -> bool:
    """Is this a PUBLISH whose sender does not wait for an answer?"""
    if request.command != Command.PUBLISH:
        return False
    if isinstance(request.payload, bytes):
        return not batch_is_answered(request.payload)
    return expects_no_answer(request.payload)


def _command(services: Services, session: Session, request: Request) -> Outcome | Streaming:
    command, payload = request.command, request.payload
    assert not isinstance(payload, bytes)
    entry = COMMANDS.get(command)
    given = payload.fields or payload.positionals
    if entry is None or (given and entry.arguments == "none"):
        if command in DISCOVERY:
            raise refuse("malformed_input", reason="command_payload_required")
        raise refuse("unknown_command", command=command_line(command, payload))
    found = arguments(command, payload)
    if entry.permissions:
        services.security.admit(session, command, found, permissions(entry, found))
    topic = found.get("topic")
    if topic and command != Command.TRUNCATE:
        services.refuse_if_ending(topic)
    if not given and entry.arguments == "needed":
        raise refuse("unknown_command", command=command.name)
    services.request_warnings.check_fields(session.peer, command, found)
    return entry.handler(Call(services, session, command, payload, found))


def failure(error: BaseException, command: Command) -> ErrorReply:
    """Create the answer to a request that failed with an exception."""
    if isinstance(error, RefusalError):
        return error.reply
    if isinstance(error, StoreError | FormatError):
        if error.code == "storage_closed":
            return refusal("request_cancelled", reason="the broker is shutting down")
        return refusal("command_failed", reason=error.message)
    # The message of the exception is not logged, because it may contain data from the client.
    where = "".join(traceback.format_tb(error.__traceback__))
    log.error("%s failed: %s\n%s", command.name, type(error).__name__, where)
    return refusal("command_failed", reason="internal error; the broker's log contains the cause")
