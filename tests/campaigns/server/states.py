"""Start a real broker on a disk state, and compare what it serves with the ledger.

The broker must start by itself and report no loss. The exceptions are the tails for which
docs/spec/README.md, decisions 13 and 34, permit a refusal, and ``crash.tails`` recognises them from
their bytes. The load changes no topic, so every other refusal is a failure here.

One known fault is counted and does not fail: an unacknowledged record without a key can be served
with zeros in its value (docs/durability.md). Only the topic short has such records.
"""

import fnmatch
import json
import os
import re
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from urllib.request import ProxyHandler, build_opener

from server.running import free_port
from support.warm_commands import warm_commands

from campaigns.crash.memory import Leaf, Tree
from campaigns.crash.tails import (
    RefusedTail,
    find_zeroed_record,
    list_false_alarms,
    list_refused_tails,
)
from campaigns.incidents.service import systemctl
from campaigns.server.image import run_on_host
from campaigns.server.ledger import Ledger, check_ledger
from cursus.broker.machine import this_machine
from cursus.replay import startup
from cursus.replay.losses import is_unsynced_tail

#: Compares the broker at an address with the ledger.
_CheckData = Callable[[str], None]


def check_state(log_dir: Path, ledger: Ledger) -> str:
    """Return how a broker comes back on a copy of ``log_dir``, or raise ``AssertionError``."""
    tree = _read_tree(log_dir)
    with this_machine().evidence(str(log_dir)) as evidence:
        plan = startup.plan(evidence)
    is_zeroed = any(_has_zeroed_value(tree[it].data) for it in fnmatch.filter(tree, "short/*.log"))
    check_data = partial(check_ledger, ledger=ledger, has_zeroed_value=is_zeroed)
    if tails := list(list_refused_tails(tree, plan)):
        _check_refusal(log_dir, tails, check_data)
        return f"refused as permitted, and recovered: {tails[0].reason}"
    with _copy_to_server(log_dir) as server:
        server.run("systemctl start cursus")
        check_data(server.address)
        losses = server.list_losses()
    if losses == {"snapshot_zeroed"} and not list_false_alarms(plan, tree):
        return "started, with the permitted warning of zeros in snapshots"
    assert not losses, f"the broker reports a loss: {losses}"
    if is_zeroed:
        return "started, but serves an unacknowledged value with zeros (a known fault)"
    if any(map(is_unsynced_tail, plan.findings)):
        return "started, and removed zeros or a torn commit"
    if plan.verdict == "starts_with_repairs":
        return "started, and removed a torn tail"
    return "started"


def list_loss_codes(metrics: str) -> set[str]:
    return set(re.findall(r'(?m)^cursus_startup_loss_findings\S*code="(\w+)"', metrics))


def _has_zeroed_value(segment: bytes) -> bool:
    """The load's values have no zeros, and 40 bytes of empty fields follow them."""
    record = find_zeroed_record(segment)
    return record is not None and record.is_valid and record.block < record.end - 40


def _check_refusal(log_dir: Path, tails: list[RefusedTail], check_data: _CheckData) -> None:
    with _copy_to_server(log_dir) as server:
        server.run("systemctl start cursus", expected=1)
        server.run("systemctl stop cursus")
        verdict = server.run("inspect-db verdict logs --config cursus.json --json", expected=5)
        for step in json.loads(verdict)["way_out"]:
            if step["command"]:
                server.run(step["command"])
        server.require_all_data(check_data)
    # A permitted refusal must not hide another one.
    with _copy_to_server(log_dir) as server:
        for tail in tails:
            os.truncate(server.work / "logs" / tail.path, tail.position)
        server.run("systemctl start cursus")
        server.require_all_data(check_data)


def _read_tree(log_dir: Path) -> Tree:
    """Read all files but the offset indexes, which are large and prove nothing about a tail."""
    paths = [it for it in log_dir.rglob("*") if it.is_file() and ".index" not in it.name]
    return {str(path.relative_to(log_dir)): Leaf(path.read_bytes()) for path in paths}


class _Server:
    """A shell in which ``systemctl`` controls a broker on ``logs`` in the folder ``work``."""

    def __init__(self, work: Path) -> None:
        self.work = work
        ports = {f"{name}_port": free_port() for name in ("broker", "health_check", "exporter")}
        self.address = f"127.0.0.1:{ports['broker_port']}"
        self._metrics_url = f"http://127.0.0.1:{ports['exporter_port']}/metrics"
        settings = {"log_dir": str(work / "logs"), "host": "127.0.0.1", **ports}
        settings |= {"storage_min_free_bytes": 0, "storage_min_free_percent": 0}
        (work / "cursus.json").write_text(json.dumps(settings))
        self._environment = os.environ | {
            "PATH": f"{systemctl()}:{warm_commands()}:{os.environ['PATH']}",
            "SERVICE_CONFIG": str(work / "cursus.json"),
            "CURSUS_BROKER": self.address,
        }

    def run(self, command: str, expected: int = 0) -> str:
        where = {"cwd": self.work, "env": self._environment, "stdin": subprocess.DEVNULL}
        done = subprocess.run(
            ["sh", "-c", command], capture_output=True, text=True, timeout=300, check=False, **where
        )
        output = (done.stdout + done.stderr).strip()[-500:]
        assert done.returncode == expected, f"`{command}` exits with {done.returncode}: {output}"
        return done.stdout

    def list_losses(self) -> set[str]:
        with build_opener(ProxyHandler({})).open(self._metrics_url, timeout=60) as response:
            return list_loss_codes(response.read().decode())

    def require_all_data(self, check_data: _CheckData) -> None:
        check_data(self.address)
        losses = self.list_losses()
        assert not losses, f"the broker reports a loss: {losses}"


@contextmanager
def _copy_to_server(log_dir: Path) -> Iterator[_Server]:
    with TemporaryDirectory(prefix="cursus-state-") as work:
        run_on_host("cp", "-a", log_dir, f"{work}/logs")
        server = _Server(Path(work))
        try:
            yield server
        finally:
            server.run("systemctl stop cursus")
