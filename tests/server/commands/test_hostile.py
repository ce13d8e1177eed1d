"""Commands with values that nobody expects: each has an answer, and none is an internal error."""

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


def load_recorded_requests() -> list[tuple[Command, CommandPayload | bytes]]:
    """Every request of the recorded sessions that has a payload."""
    requests = []
    for name in session_files():
        for step in session_steps(name):
            try:
                header, payload = decode_frame(bytes.fromhex(step.get("send_hex", "")), None)
                requests.append((header.command, RequestDecoder().decode(header.command, payload)))
            except WireError:
                continue
    return requests


def mutate(rng: random.Random, payload: CommandPayload | bytes) -> CommandPayload | bytes:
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


async def handle_to_completion(services: Services, request: Request) -> object:
    """What becomes of a request in the end."""
    outcome = handle(services, Session("somebody:1"), request)
    if isinstance(outcome, Coroutine):
        try:
            outcome = await asyncio.wait_for(outcome, 2)
        except TimeoutError:
            return None
        except Exception as error:
            return error_reply_for(error, request.command)
    if isinstance(outcome, AfterDisk):
        written = services.loop.create_future()
        outcome.write.when_durable(written.set_result)
        assert await written is None
        return outcome.response
    return outcome


def test_no_value_leads_to_an_internal_error(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cursus.server.commands.publish._TOPIC_POLL_SECONDS", 0)
    rng, recorded = random.Random(5), load_recorded_requests()
    with RunningBroker(tmp_path / "logs", max_partitions_per_topic=8) as broker:
        services = broker.serving.services

        async def send_all() -> None:
            for number in range(COUNT):
                command, payload = rng.choice(recorded)
                request = Request(number + 1, command, mutate(rng, payload))
                outcome = await handle_to_completion(services, request)
                if isinstance(outcome, ErrorReply):
                    encode_error(outcome)
                    if "internal error" in outcome.fields.get("reason", ""):
                        faults.append(f"{request}"[:300])
                elif isinstance(outcome, Streaming):
                    for stream in services.streams.values():
                        stream.stop("stopped")
                    services.streams.clear()

        faults: list[str] = []
        asyncio.run_coroutine_threadsafe(send_all(), broker.loop).result()
        assert not faults, [*faults[:3], caplog.text[-2000:]]
        with broker.client() as client:
            client.ask("LIST")
