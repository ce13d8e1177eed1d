"""The bank with real processes: ``kill -9`` hits the broker, the applications, or all of them."""

import asyncio
import random
import time
from contextlib import ExitStack
from pathlib import Path

import pytest
from server.running import wait_for
from support.broker_process import BrokerProcess

from campaigns.simulation.bank_audit import (
    BankLedger,
    CommittedData,
    check_with_sql,
    read_committed_data,
)
from campaigns.simulation.bank_clients import BankClients, open_bank
from campaigns.simulation.worker_processes import SETTINGS, Worker, ask
from cursus.client import Client


async def finish(client: Client, book: BankLedger) -> CommittedData:
    """Let one teller do the remaining orders."""
    staff = BankClients(lambda: Client(str(client.address)), random.Random(0), book.note)
    staff.calm = True
    teller = asyncio.ensure_future(staff.teller("last"))
    async with asyncio.timeout(300):
        while (await read_committed_data(client)).pending and not teller.done():
            await asyncio.sleep(0.2)
    assert teller.cancel(), teller.result()
    await asyncio.wait([teller])
    return await read_committed_data(client)


def test_the_bank_survives_kill_9(
    tmp_path: Path, request: pytest.FixtureRequest, campaign_seed: int
) -> None:
    rounds, rng, book = (
        request.config.getoption("--server-kill-rounds"),
        random.Random(1 + campaign_seed),
        BankLedger(),
    )
    with ExitStack() as stack:
        broker = stack.enter_context(BrokerProcess(tmp_path / "logs", **SETTINGS))
        ask(broker, open_bank)
        workers = [Worker(name, broker.address, tmp_path / name, book) for name in "ab"]
        for worker in workers:
            stack.callback(worker.kill)
        for number in range(rounds):
            for worker in workers:
                worker.start(rng.getrandbits(64))
            for worker, before in [(worker, worker.orders()) for worker in workers]:
                wait_for(lambda worker=worker, before=before: worker.orders() > before, 120)
            time.sleep(rng.uniform(0.2, 1.5))  # a choice of moments, not a measure
            if number % 3 == 0:
                rng.choice(workers).kill()
                continue
            broker.kill()
            everybody = number % 3 == 2
            if everybody:
                for worker in workers:
                    worker.kill()
            broker.start()
            if everybody:
                book.check(ask(broker, read_committed_data))
        for worker in workers:
            worker.kill()
        found = ask(broker, lambda client: finish(client, book))
        book.check(found)
        broker.kill()
        check_with_sql(found, broker.log_dir, tmp_path / "bank.db")
    assert len(found.entries) == 2 * len(found.orders) > 0
    assert found.events
    print(f"\n{rounds} rounds: {len(found.orders)} transfers, {len(found.events)} events")
    print(dict(book.counts))
