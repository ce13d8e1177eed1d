"""Commands with values that nobody expects: each has an answer, and none is an internal error."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Coroutine
from pathlib import Path

import pytest
from wire.sessions import session_files, session_steps

from cursus.server.commands.dispatch import error_reply_for, handle
from cursus.server.context.responses import AfterDisk, Streaming
from cursus.server.context.services import Services
from cursus.server.context.session import Session
from cursus.wire.command import CommandPayload, RequestDecoder
from cursus.wire.connection import Request
from cursus.wire.error_reply import ErrorReply, encode_error
from cursus.wire.errors import WireError
from cursus.wire.frame import Command, decode_frame
from server.running import RunningBroker

pytestmark = pytest.mark.slow

NASTY = (
    "", " ", "-1", "+1", "0", "00", "1", "9" * 30, "18446744073709551615", "18446744073709551616",
    "-9223372036854775809", "1.5", "1e3", "0x10", "١", "null", "true", "*", "?", "a*b?", "*" * 300,
    "..", "a/b", "\0", "\udcff", "é", "\u202e", "x" * 70_000, "P0:1,P1:2", "P0:", ",",
    "message=", "a=b", '"', "__consumer_offsets", "orders", "m-1",
)  # fmt: skip
COUNT = 6000


def requests() -> list[tuple[Command, CommandPayload | bytes]]:
    """Every request of the recorded sessions that has a payload."""
    found = []
    for name in session_files():
        for step in session_steps(name):
            try:
                header, payload = decode_frame(bytes.fromhex(step.get("send_hex", "")), None)
                found.append((header.command, RequestDecoder().decode(header.command, payload)))
            except WireError:
                continue
    return found


def changed(rng: random.Random, payload: CommandPayload | bytes) -> CommandPayload | bytes:
    """A request with one to three other values."""
    if isinstance(payload, bytes):
        data = bytearray(payload)
        for _ in range(rng.randint(1, 3)):
            data[rng.randrange(6, len(data))] = rng.choice([0, 1, 127, 128, 255])
        return bytes(data)
    fields = dict(payload.fields)
    for _ in range(rng.randint(1, 3)):
        fields[rng.choice([*fields, "group", "partition", "generation", "x"])] = rng.choice(NASTY)
    return CommandPayload(fields, payload.positionals)


async def outcome(services: Services, request: Request) -> object:
    """What becomes of a request in the end."""
    found = handle(services, Session("somebody:1"), request)
    if isinstance(found, Coroutine):
        try:
            found = await asyncio.wait_for(found, 2)
        except TimeoutError:
            return None
        except Exception as error:
            return error_reply_for(error, request.command)
    if isinstance(found, AfterDisk):
        written = services.loop.create_future()
        found.accepted.when_durable(written.set_result)
        assert await written is None
        return found.response
    return found


def test_no_value_leads_to_an_internal_error(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cursus.server.commands.publish._TOPIC_POLL_SECONDS", 0)
    rng, known = random.Random(5), requests()
    with RunningBroker(tmp_path / "logs", max_partitions_per_topic=8) as broker:
        services = broker.serving.services

        async def all_of_them() -> None:
            for number in range(COUNT):
                command, payload = rng.choice(known)
                request = Request(number + 1, command, changed(rng, payload))
                found = await outcome(services, request)
                if isinstance(found, ErrorReply):
                    encode_error(found)
                    if "internal error" in found.fields.get("reason", ""):
                        faults.append(f"{request}"[:300])
                elif isinstance(found, Streaming):
                    for stream in services.streams.values():
                        stream.stop("stopped")
                    services.streams.clear()

        faults: list[str] = []
        asyncio.run_coroutine_threadsafe(all_of_them(), broker.loop).result()
        assert not faults, [*faults[:3], caplog.text[-2000:]]
        with broker.client() as client:
            client.ask("LIST")
