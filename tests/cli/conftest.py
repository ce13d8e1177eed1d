"""``cursus`` in this process, beside a real broker."""

import io
import json
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from server.running import RunningBroker
from support.broker_process import served, shared_brokers  # noqa: F401
from support.transports import transport  # noqa: F401

from cursus.cli.main import run


class Result(NamedTuple):
    status: int
    out: bytes
    err: str

    @property
    def json(self) -> Any:
        return json.loads(self.out)

    @property
    def rows(self) -> list[dict[str, str]]:
        """A listing in a pipe."""
        heading, *lines = (line.split("\t") for line in self.out.decode().splitlines())
        return [dict(zip(heading, line, strict=True)) for line in lines]


Cursus = Callable[..., Result]


@pytest.fixture
def broker(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[RunningBroker]:
    with RunningBroker(tmp_path / "logs") as running:
        monkeypatch.setenv("CURSUS_BROKER", f"127.0.0.1:{running.port}")
        yield running


@pytest.fixture
def cursus(monkeypatch: pytest.MonkeyPatch, capfdbinary: pytest.CaptureFixture[bytes]) -> Cursus:
    def call(*words: str, stdin: bytes = b"") -> Result:
        monkeypatch.setattr(sys, "argv", ["cursus", *words])
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(stdin)))
        status = run()
        out, err = capfdbinary.readouterr()
        return Result(status, out, err.decode())

    return call
