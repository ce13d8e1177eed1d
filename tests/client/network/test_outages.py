"""How often the client asks a broker that is down, and how much it says about that."""

import logging
from pathlib import Path
from random import Random

import pytest
from server.running import RunningBroker

from client.help import run
from cursus.client import (
    Client,
    ConnectionFailed,
    Consumer,
    NotAccepted,
    OutcomeUnknown,
    Producer,
)
from cursus.client.errors import error_from_reply
from cursus.client.network.backoff import Backoff
from cursus.wire.error_reply import refusal

DOWN = ConnectionFailed("nothing listens on this port", code="connection_refused", host="b:9000")


def test_an_outage_is_reported_once_and_then_every_ten_seconds(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """Ten tasks that wait for one broker for a minute."""
    now = [0.0]
    backoff = Backoff(lambda: now[0], random=Random(1))
    attempts = 0
    with caplog.at_level(logging.INFO, "cursus.client"):
        due = [0.0] * 10
        while now[0] < 60:
            task = due.index(min(due))
            now[0] = due[task]
            due[task] += backoff.next_delay_after(DOWN)
            attempts += 1
        backoff.record_success()
        backoff.record_success()
    levels = [record.levelno for record in caplog.records]
    assert levels == [logging.WARNING] * 6 + [logging.INFO]
    assert "b:9000" in caplog.messages[0]
    assert "after 60" in caplog.messages[-1]
    assert attempts < 1000, "each task waits up to a second"


def test_only_an_answer_resets_the_delay() -> None:
    backoff = Backoff(lambda: 0.0, random=Random(1))
    delays = [backoff.next_delay_after(DOWN) for _ in range(12)]
    assert delays[0] <= 0.05
    assert all(0.5 <= delay <= 1 for delay in delays[5:])
    backoff.record_success()
    assert backoff.next_delay_after(DOWN) <= 0.05


@pytest.mark.parametrize(
    ("outcome", "kind"), [("not_accepted", NotAccepted), ("unknown", OutcomeUnknown)]
)
def test_a_late_request_says_whether_it_was_accepted(outcome: str, kind: type[Exception]) -> None:
    reply = refusal("request_timeout", outcome=outcome)
    assert isinstance(error_from_reply(reply, "b:9000"), kind)


@pytest.mark.slow
def test_a_poll_that_outlasts_the_request_timeout_is_no_outage(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        async with Client(f"127.0.0.1:{broker.port}") as client, Producer(client) as producer:
            await client.create_topic("t", 1)
            async with Consumer(client, "t") as consumer:
                with pytest.raises(TimeoutError):
                    await consumer.get(0.5)
                await producer.send("t", "x")
                assert (await consumer.get(60)).value == b"x"

    settings = {"client_request_timeout_ms": 100}
    with RunningBroker(tmp_path / "logs", **settings) as broker, caplog.at_level(logging.WARNING):
        run(main())
    assert not caplog.records
