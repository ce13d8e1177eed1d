"""A broker with every kind of topic, and its live copy."""

import os
import re
import signal
import subprocess
from itertools import count

import pytest
from server.running import wait_for
from support.broker_process import BrokerProcess, frozen
from support.warm_commands import warm_commands

from cursus import layout
from cursus.backup.live.rules import RefusedError
from cursus.backup.live.update import LiveCopy
from cursus.client.sync import Client, Consumer, EventStore, Producer

#: Four records fill a segment.
SETTINGS = {"log_segment_bytes": 4500, "log_index_size_bytes": 1 << 20}
COMPACTING = {"log_compaction_check_interval_ms": 50, "log_min_cleanable_dirty_ratio": 0.01}
HOUR_MS = 3_600_000


class Shop:
    """``sent`` is the ledger: the numbers that each topic has acknowledged."""

    def __init__(self, root):
        self.root, self.logs, self.folder = root, root / "logs", root / "live"
        self.folder.mkdir()
        self.copy = LiveCopy(str(self.logs), str(self.folder))
        self.backup = self.folder / "current/backup"
        self.sent, self._numbers = {}, count()
        self.broker = None
        self.start()
        with Client(self.broker.address) as client:
            client.create_topic("orders", 1)
            client.create_topic("prices", 1, cleanup_policy="compact")
            client.create_topic("carts", 1, event_sourcing=True)
            carts = EventStore(client, "carts")
            for cart in ("ann", "bob"):
                carts.append(cart, "tea", version=1, event_type="Added")
                carts.save_snapshot(cart, f"tea for {cart}", version=1)
        self.send("orders", 14)
        self.transact()

    def start(self, **settings):
        self.stop()
        upkeep = dict.fromkeys(
            ("log_retention_check_interval_ms", "log_compaction_check_interval_ms"), HOUR_MS
        )
        self.broker = BrokerProcess(self.logs, **(SETTINGS | upkeep | settings))
        with (self.root / "broker.log").open("ab") as self.broker.log:
            self.broker.start()

    def stop(self, how=signal.SIGTERM):
        if self.broker:
            self.broker.kill(how)

    def send(self, topic, records=1, key=None):
        with Client(self.broker.address) as client, Producer(client) as producer:
            for _ in range(records):
                number = next(self._numbers)
                producer.send(topic, f"{number}-".ljust(900, "x"), key=key or f"key-{number}")
                self.sent.setdefault(topic, []).append(number)

    def transact(self):
        number = next(self._numbers)
        with Client(self.broker.address) as client, client.transaction("till") as transaction:
            transaction.put("orders", f"{number}-")
        self.sent["orders"].append(number)

    def list_logs(self, topic):
        return sorted((self.logs / topic).glob("*.log"))

    def run(self, command, allowed=(0,)):
        env = os.environ | {"PATH": f"{warm_commands()}:{os.environ['PATH']}"}
        options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        done = subprocess.run(
            ["sh", "-ec", command], cwd=self.root, env=env, check=False, **options
        )
        assert done.returncode in allowed, done.stdout
        return done.stdout

    def run_frozen(self, command):
        """Run a command that walks a directory of the running broker."""
        with frozen(self.broker.process.pid):
            self.run(command)

    def read_copy(self):
        """The bytes and the time of each file. They must match the checksum list."""
        self.run(f"cd live/current/backup; sha256sum --quiet --strict -c {layout.CHECKSUM_LIST}")
        files = (path for path in self.backup.rglob("*") if path.is_file())
        return {path: (path.read_bytes(), path.stat().st_mtime_ns) for path in files}

    def require_refusal(self, message):
        """Three attempts would have overwritten both sides. The last is that of a new process."""
        before = self.read_copy()
        for copy in (self.copy, self.copy, LiveCopy(str(self.logs), str(self.folder))):
            with pytest.raises(RefusedError, match=message):
                copy.update()
        assert self.read_copy() == before

    def restore(self, topic="orders"):
        """Return the numbers that a consumer gets from a broker on the restored copy."""
        self.run(f"cursus-storage backup validate --log-dir {self.backup} >/dev/null; mkdir trial")
        self.run(f"cursus replace --log-dir trial --with {self.backup} --archive none --execute")
        numbers = read_numbers(self.root / "trial", topic)
        self.run("chmod -R u+w none; rm -rf none trial")
        return numbers


def change_bytes(path, old, new):
    path.chmod(0o600)
    with path.open("r+b") as file:
        file.seek(file.read().index(old))
        file.write(new)


def wait_for_compaction(log):
    wait_for(lambda: log.with_name(f"{log.name}.compacted-{log.stat().st_size}").exists())


def read_numbers(log_dir, topic="orders"):
    with (
        BrokerProcess(log_dir, log_retention_hours=-1, **SETTINGS) as broker,
        Client(broker.address) as client,
        Consumer(client, topic, until="end") as consumer,
    ):
        return [int(re.match(rb"\d+", record.value)[0]) for record in consumer]


@pytest.fixture
def shop(tmp_path):
    """Both sides of its copy are up to date."""
    shop = Shop(tmp_path)
    try:
        shop.copy.update()
        shop.copy.update()
        yield shop
    finally:
        shop.stop(signal.SIGKILL)
