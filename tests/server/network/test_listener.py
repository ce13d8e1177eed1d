"""Accepting clients when the system has no descriptors left, and during a shutdown."""

import asyncio
import errno
import os
import socket
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from cursus.server.network.listener import Listener, bind
from cursus.server.process import Process
from server.process_help import get, run_process
from server.running import wait_for


def test_without_descriptors_the_broker_is_not_ready_and_recovers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    attempts: list[float] = []

    async def check_broker(process: Process) -> None:
        loop = asyncio.get_running_loop()
        accept = socket.socket.accept

        port, health = process.config.broker_port, process.config.health_check_port

        def failing(listener: socket.socket) -> Any:
            """Fail as Linux does: even if no client is waiting."""
            if listener.getsockname()[1] != port:
                return accept(listener)
            if exhausted:
                attempts.append(loop.time())
                raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
            with suppress(BlockingIOError):
                accept(listener)[0].close()  # so that the broker must recover without a client
            raise BlockingIOError

        exhausted = True
        monkeypatch.setattr(socket.socket, "accept", failing)
        socket.create_connection(("127.0.0.1", port)).close()
        await asyncio.to_thread(wait_for, lambda: len(attempts) >= 6)
        answer = await get(health, "/ready")
        assert answer.status == 503
        assert "Too many open files" in answer.json["checks"]["broker_startup"]
        exhausted = False
        while (await get(health, "/ready")).status != 200:
            await asyncio.sleep(0.01)

    run_process(tmp_path / "logs", check_broker)
    assert attempts[5] - attempts[4] > 0.07, "the pause doubles from 5 ms"
    assert sum("cannot accept" in record.message for record in caplog.records) == 1


def test_a_client_that_arrives_during_the_shutdown_causes_no_error() -> None:
    errors = []

    async def main() -> None:
        asyncio.get_running_loop().set_exception_handler(lambda _, error: errors.append(error))
        bound = bind(0, "127.0.0.1")
        listener = Listener(bound, asyncio.Protocol, 5, lambda: None)
        await asyncio.sleep(0)  # the listener now waits for a client
        with socket.create_connection(bound.getsockname()):
            await asyncio.sleep(0)  # the loop has seen the client, but has not accepted it yet
            await listener.close()

    asyncio.run(main())
    assert errors == []
