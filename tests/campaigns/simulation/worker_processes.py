"""Run the workers of the bank as processes, against a real broker."""

import asyncio
import json
import subprocess
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path

from support.broker_process import BrokerProcess

from campaigns.simulation.bank_audit import (
    BankLedger,
)
from cursus.client import Client

SETTINGS = {
    "consumer_session_timeout_ms": 1000,
    "consumer_heartbeat_check_ms": 200,
    "transaction_timeout_ms": 1000,
}


class Worker:
    """A process with a customer, a teller, a reader and a writer. Its notes go to a file."""

    def __init__(self, name: str, address: str, notes: Path, book: BankLedger) -> None:
        self._name, self._address, self._notes, self._book = name, address, notes, book
        self._process: subprocess.Popen[bytes] | None = None

    def start(self, seed: int) -> None:
        """Start the process, unless it runs."""
        if self._process is None:
            words = [
                "-m",
                "campaigns.simulation.bank_clients",
                self._address,
                str(seed),
                self._name,
            ]
            with self._notes.open("wb") as notes:
                self._process = subprocess.Popen(
                    [sys.executable, *words], stdout=notes, cwd=Path(__file__).parents[2]
                )

    def orders(self) -> int:
        """The number of transactions with orders that the process has committed."""
        assert self._process is not None
        assert self._process.poll() is None, "an application has found a violation"
        return self._notes.read_bytes().count(b'], "yes"]')

    def kill(self) -> None:
        """Kill the process, and copy its notes to the book."""
        process, self._process = self._process, None
        if process is not None:
            process.kill()
            assert process.wait() == -9, "an application has found a violation"
            for line in self._notes.read_bytes().split(b"\n")[:-1]:
                self._book.note(*json.loads(line))


def ask[T](broker: BrokerProcess, work: Callable[[Client], Awaitable[T]]) -> T:
    async def main() -> T:
        async with Client(broker.address) as client:
            return await work(client)

    return asyncio.run(main())
