"""Thirty nights beside a real broker that writes, expires and compacts during every run."""

import os
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import count
from threading import Event

import pytest
from support.broker_process import BrokerProcess
from support.busy_days import Application
from support.warm_commands import warm_commands

from backup.series.nights import Nights
from cursus.client.sync import Client, EventStore, Producer
from cursus.settings.table import SETTINGS

BUSY = {
    "log_segment_bytes": 16384,
    "log_index_size_bytes": 1 << 20,
    "log_retention_bytes": 50000,
    "log_retention_check_interval_ms": 3000,
    "log_compaction_check_interval_ms": 8000,
}


@contextmanager
def load(broker, ledger):
    def work():
        with Client(broker.address) as client, Producer(client) as producer:
            carts = EventStore(client, "carts")
            for version in count(carts.version("cart-0") + 1):
                value = b"%d-%s" % (version, b"x" * 200)
                producer.send("rides", value)
                producer.send("prices", value, key=f"item-{version % 7}")
                with client.transaction("till") as transaction:
                    transaction.put("payments", value)
                carts.append("cart-0", value, version=version, event_type="Added")
                carts.save_snapshot("cart-0", value, version=version)
                ledger["carts"].append(value)
                if stop.wait(0.05):
                    return

    stop = Event()
    with ThreadPoolExecutor(1) as pool:
        working = pool.submit(work)
        try:
            yield
        finally:
            stop.set()
        working.result()


@pytest.mark.full_size
def test_thirty_busy_nights_give_no_false_alarm(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    nights = Nights(tmp_path)
    shop = Application(nights.log_dir)
    shop.work(2)
    shop.cut("carts")
    del shop.ledger["carts"][-2:]

    def run_night(*options):
        words = [warm_commands() / "cursus", "backup", "--log-dir", "data", "--series", "backups"]
        env = os.environ | {SETTINGS[key].variable: str(value) for key, value in BUSY.items()}
        done = subprocess.run(
            [*words, "--keep", "2", *options], env=env, capture_output=True, text=True, check=False
        )
        nights.lines = (done.stdout + done.stderr).splitlines()
        return done.returncode

    with BrokerProcess(shop.log_dir, **BUSY) as broker:
        assert [run_night(), run_night("--new-series")] == [1, 0]
        for how in (signal.SIGKILL, signal.SIGTERM):
            with load(broker, shop.ledger):
                for _ in range(15):
                    assert run_night() == 0, nights.output
            broker.kill(how)
            broker.start()
        assert run_night() == 0, nights.output
        broker.kill(signal.SIGTERM)
        shop.cut("carts", keep=0)
        broker.start()
        assert run_night() == 1
        broker.kill(signal.SIGTERM)
    assert b"ride 1-0" not in shop.read("rides"), "retention has run"
    assert len(shop.read("prices")) < len(shop.ledger["carts"]) / 2, "compaction has run"
    assert len(shop.read("carts")) < len(shop.ledger["carts"])
    nights.repair()
    assert shop.read("carts") == shop.ledger["carts"]
