"""Accepting clients when the system has no descriptors left, and during a shutdown."""

from __future__ import annotations

import asyncio
import errno
import os
import socket
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from cursus.server.listener import Listener, bind
from cursus.server.process import Process
from server.process_help import get, run_process


def test_without_descriptors_the_broker_is_not_ready_and_recovers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    attempts: list[float] = []

    async def look(process: Process) -> None:
        loop = asyncio.get_running_loop()
        accept = socket.socket.accept

        def failing(listener: socket.socket) -> Any:
            client = accept(listener)
            if listener.getsockname()[1] == process.config.broker_port and len(attempts) < 6:
                attempts.append(loop.time())
                client[0].close()
                raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
            return client

        monkeypatch.setattr(socket.socket, "accept", failing)
        port, health = process.config.broker_port, process.config.health_check_port
        for number in range(8):
            _, writer = await asyncio.open_connection("127.0.0.1", port)
            await asyncio.sleep(0.05)
            answer = await get(health, "/ready")
            if len(attempts) in {2, 3, 4}:
                assert answer.status == 503
                assert "Too many open files" in answer.json["checks"]["broker_startup"]
            writer.close()
            assert number < 8
        while (await get(health, "/ready")).status != 200:
            await asyncio.sleep(0.01)

    run_process(tmp_path / "logs", look)
    assert len(attempts) == 6
    pauses = [b - a for a, b in pairwise(attempts)]
    assert pauses[-1] > pauses[0]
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
