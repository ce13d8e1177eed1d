"""Check a request and call its handler. Each connection calls :func:`handle`.

The broker checks, in this order, whether the command exists, whether the sender may use it, and
whether its topic is being deleted or truncated. If a handler raises an exception, the client gets
an error as the response, so every request is answered.

Source: docs/spec/wire-v2.md, sections 7.1, 7.3 and 10.2.
"""

import asyncio
import logging
import traceback
from typing import Final

from cursus.catalogue.findings import FormatError
from cursus.server.commands.publish import publish_batch
from cursus.server.commands.registry import COMMANDS, required_permissions
from cursus.server.context.request import Call
from cursus.server.context.responses import (
    NO_RESPONSE,
    Outcome,
    RefusalError,
    Response,
    Streaming,
    refuse,
)
from cursus.server.context.services import Services
from cursus.server.context.session import Session
from cursus.storage.errors import StoreError
from cursus.wire.arguments import arguments, command_line, expects_no_response
from cursus.wire.batch import decode_head
from cursus.wire.connection import Request, batch_is_answered
from cursus.wire.error_reply import ErrorReply, refusal
from cursus.wire.frame import Command

log = logging.getLogger(__name__)

#: Commands by which the brokers of a cluster find each other. The broker closes the connection
#: after the response.
DISCOVERY_COMMANDS: Final = frozenset(
    {Command.JOIN_CLUSTER, Command.LEAVE_CLUSTER, Command.HEARTBEAT_CLUSTER}
)


def handle(services: Services, session: Session, request: Request) -> Outcome | Streaming:
    """Return the outcome of a request. Never raises an exception."""
    try:
        if isinstance(request.payload, bytes):  # a binary batch of records
            services.security.authorize(
                session, Command.PUBLISH, arguments={}, permissions=("topic.write",)
            )
            return publish_batch(services, session, request.payload)
        return _handle_command(services, session, request)
    except RefusalError as error:
        delay_seconds = 0.0
        if error.reply.code == "authentication_failed":
            delay_seconds = services.security.count_failed_login(session, services.loop.time())
        return _delay_reply(delay_seconds, error.reply) if delay_seconds else error.reply
    except Exception as error:
        return error_reply_for(error, request.command)


async def _delay_reply(seconds: float, reply: ErrorReply) -> ErrorReply:
    """Delay the response to a failed login, to slow down clients that guess tokens."""
    await asyncio.sleep(seconds)
    return reply


def response_to_refusal(
    services: Services, session: Session, request: Request, reply: ErrorReply
) -> Response:
    """Return the response to a refused request, and log it if the client will not read it.

    With acks 0, the client gets a refusal only if a batch cannot be decoded.
    """
    if not has_acks_0(request):
        return reply
    if isinstance(request.payload, bytes):
        head, _, _ = decode_head(request.payload)
        topic = head.topic.decode("utf-8", "surrogateescape")
    else:
        topic = arguments(request.command, request.payload).get("topic", "")
    services.request_warnings.report_dropped(session.peer, topic, reply)
    return reply if reply.code == "batch_decode_failed" else NO_RESPONSE


def has_acks_0(request: Request) -> bool:
    """Is this a PUBLISH whose sender does not wait for a response?"""
    if request.command != Command.PUBLISH:
        return False
    if isinstance(request.payload, bytes):
        return not batch_is_answered(request.payload)
    return expects_no_response(request.payload)


def _handle_command(services: Services, session: Session, request: Request) -> Outcome | Streaming:
    command, payload = request.command, request.payload
    assert not isinstance(payload, bytes)
    entry = COMMANDS.get(command)
    has_arguments = payload.fields or payload.positionals
    if entry is None or (has_arguments and entry.arguments == "none"):
        if command in DISCOVERY_COMMANDS:
            raise refuse("malformed_input", reason="command_payload_required")
        raise refuse("unknown_command", command=command_line(command, payload))
    fields = arguments(command, payload)
    if entry.permissions:
        services.security.authorize(session, command, fields, required_permissions(entry, fields))
    topic = fields.get("topic")
    # A failed truncation leaves its topic unavailable, and repeating TRUNCATE finishes it.
    if topic and command != Command.TRUNCATE:
        services.refuse_if_unavailable(topic)
    if not has_arguments and entry.arguments == "needed":
        raise refuse("unknown_command", command=command.name)
    services.request_warnings.check_fields(session.peer, command, fields)
    return entry.handler(Call(services, session, command, payload, fields))


def error_reply_for(error: BaseException, command: Command) -> ErrorReply:
    """Create the response to a request that failed with an exception."""
    if isinstance(error, RefusalError):
        return error.reply
    if isinstance(error, StoreError | FormatError):
        if error.code == "storage_closed":
            return refusal("request_cancelled", reason="the broker is shutting down")
        return refusal("command_failed", reason=error.message)
    # The message of the exception is not logged, because it may contain data from the client.
    stack = "".join(traceback.format_tb(error.__traceback__))
    log.error("%s failed: %s\n%s", command.name, type(error).__name__, stack)
    return refusal("command_failed", reason="internal error; the broker's log contains the cause")
