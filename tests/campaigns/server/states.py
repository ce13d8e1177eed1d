"""Start a real broker on a disk state, and compare what it serves with the ledger.

A *state* is a folder with ``log_dir``, the ledger of that moment in ``acknowledged.txt``, and the
unwritten extents of its files in ``unwritten.json``. So any copy or archive of a state is complete.

The broker must start by itself and report no loss. The exceptions are the tails for which
docs/spec/README.md, decisions 13 and 34, permit a refusal, and ``crash.tails`` recognises them from
their bytes. The load changes no topic, so every other refusal is a failure here.
Nothing excuses a wrong byte in what the broker serves.
"""

import json
import os
import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from urllib.request import ProxyHandler, build_opener

from server.running import free_port
from support.warm_commands import warm_commands

from campaigns.crash.memory import Leaf, Tree
from campaigns.crash.tails import (
    RefusedTail,
    list_changed_records,
    list_false_alarms,
    list_refused_tails,
)
from campaigns.incidents.service import systemctl
from campaigns.server.extents import Unwritten, find_unwritten, mark_unwritten
from campaigns.server.image import run_on_host
from campaigns.server.ledger import Ledger, check_ledger, parse_ledger
from cursus.broker.machine import this_machine
from cursus.layout import INTERNAL_TOPIC, JOURNAL
from cursus.replay import startup
from cursus.replay.losses import is_unsynced_tail
from cursus.replay.plan import Plan

#: The outcome of a permitted refusal begins with this, and ends with its kind.
REFUSED = "refused as permitted, and recovered: "
#: The endings of the files whose appends the broker syncs before it acknowledges them.
APPENDED_FILES = (".log", ".journal", "_snapshots.dat")
_LEDGER, _UNWRITTEN = "acknowledged.txt", "unwritten.json"


def save_state(state: Path, log_dir: Path, ledger: str) -> None:
    state.mkdir()
    (state / _LEDGER).write_text(ledger)
    (state / _UNWRITTEN).write_text(json.dumps(find_unwritten(log_dir)))
    run_on_host("cp", "-a", "--no-preserve=ownership", log_dir, state / "log_dir")


def read_ledger(state: Path) -> Ledger:
    return parse_ledger((state / _LEDGER).read_text())


def read_unwritten(state: Path) -> Unwritten:
    return json.loads((state / _UNWRITTEN).read_text())


def find_unwritten_tails(state: Path) -> dict[str, int]:
    """Return where the unwritten blocks begin that end a log, the journal or a snapshot file."""
    return {
        name: start
        for name, (*_, (start, end)) in read_unwritten(state).items()
        if name.endswith(APPENDED_FILES)
        if end == (state / "log_dir" / name).stat().st_size
    }


def check_state(state: Path) -> str:
    """Return how a broker comes back on a copy of ``state``, or raise ``AssertionError``."""
    tree, ledger = _read_written_bytes(state), read_ledger(state)
    with _copy_to_server(state) as server:
        with this_machine().evidence(str(server.log_dir)) as evidence:
            plan = startup.plan(evidence)
        changed = list_changed_records(plan)
        assert not changed, f"a false alarm: {changed[0].message}"
        if tails := _list_permitted_refusals(state, tree, plan):
            _check_refusal(state, tails, ledger)
            return REFUSED + "; ".join(sorted(set(map(_describe_tail, tails))))
        refusals = {it.code for it in plan.findings if it.effect == "refuses"}
        assert not refusals, f"the broker refuses without permission: {sorted(refusals)}"
        server.run("systemctl start cursus")
        check_ledger(server.address, ledger)
        losses = server.list_losses()
    if losses == {"snapshot_zeroed"} and not list_false_alarms(plan, tree):
        return "started, with the permitted warning of zeros in snapshots"
    assert not losses, f"the broker reports a loss: {losses}"
    if find_unwritten_tails(state):
        return "started, and removed unwritten blocks"
    if any(map(is_unsynced_tail, plan.findings)):
        return "started, and removed zeros or a torn commit"
    if plan.verdict == "starts_with_repairs":
        return "started, and removed a torn tail"
    return "started"


def list_loss_codes(metrics: str) -> set[str]:
    """Include the changed records that a read has met since the start."""
    codes = set(re.findall(r'(?m)^cursus_startup_loss_findings\S*code="(\w+)"', metrics))
    is_changed = re.search(r"(?m)^cursus_partition_changed_records\S* [1-9]", metrics)
    return codes | {"record_changed"} if is_changed else codes


def _list_permitted_refusals(state: Path, tree: Tree, plan: Plan) -> list[RefusedTail]:
    """A log with an unwritten tail needs no checkpoint, because the mark is the proof."""
    marked = find_unwritten_tails(state)
    return [
        tail
        for tail in list_refused_tails(tree, plan)
        if not (tail.path in marked and tail.reason.endswith("without a checkpoint"))
    ]


def _describe_tail(tail: RefusedTail) -> str:
    owners = {JOURNAL: "the journal", INTERNAL_TOPIC: "the offsets topic"}
    return f"{tail.reason}, in {owners.get(Path(tail.path).parts[0], 'a log')}"


def _check_refusal(state: Path, tails: list[RefusedTail], ledger: Ledger) -> None:
    with _copy_to_server(state) as server:
        server.run("systemctl start cursus", expected=1)
        server.run("systemctl stop cursus")
        verdict = server.run("inspect-db verdict logs --config cursus.json --json", expected=5)
        for step in json.loads(verdict)["way_out"]:
            if step["command"]:
                server.run(step["command"])
        server.require_all_data(ledger)
    # A permitted refusal must not hide another one.
    with _copy_to_server(state) as server:
        for tail in tails:
            os.truncate(server.log_dir / tail.path, tail.position)
        server.run("systemctl start cursus")
        server.require_all_data(ledger)


def _read_written_bytes(state: Path) -> Tree:
    """Read each file as if it ended before its unwritten tail, which thus permits no refusal.

    This omits the offset indexes, which are large and prove nothing about a tail.
    """
    log_dir, ends = state / "log_dir", find_unwritten_tails(state)
    paths = [it for it in log_dir.rglob("*") if it.is_file() and ".index" not in it.name]
    files = {str(path.relative_to(log_dir)): path.read_bytes() for path in paths}
    return {name: Leaf(data[: ends.get(name)]) for name, data in files.items()}


class Server:
    """A shell in which ``systemctl`` controls a broker on ``logs`` in the folder ``work``."""

    def __init__(self, work: Path) -> None:
        self.work, self.log_dir = work, work / "logs"
        ports = {f"{name}_port": free_port() for name in ("broker", "health_check", "exporter")}
        self.address = f"127.0.0.1:{ports['broker_port']}"
        self._metrics_url = f"http://127.0.0.1:{ports['exporter_port']}/metrics"
        settings = {"log_dir": str(self.log_dir), "host": "127.0.0.1", **ports}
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

    def read_log(self) -> str:
        """Return what the broker has logged since its last start."""
        return (self.work / "cursus.json.log").read_text()

    def read_metrics(self) -> str:
        with build_opener(ProxyHandler({})).open(self._metrics_url, timeout=60) as response:
            return response.read().decode()

    def list_losses(self) -> set[str]:
        return list_loss_codes(self.read_metrics())

    def require_all_data(self, ledger: Ledger) -> None:
        check_ledger(self.address, ledger)
        losses = self.list_losses()
        assert not losses, f"the broker reports a loss: {losses}"


@contextmanager
def _copy_to_server(state: Path) -> Iterator[Server]:
    with TemporaryDirectory(prefix="cursus-state-") as work:
        server = Server(Path(work))
        run_on_host("cp", "-a", state / "log_dir", server.log_dir)
        mark_unwritten(server.log_dir, read_unwritten(state))
        try:
            yield server
        finally:
            server.run("systemctl stop cursus")
