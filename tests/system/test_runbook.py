"""The runbook, carried out: an August directory becomes a running broker of today."""

import json
import os
import shlex
import shutil
import signal
import subprocess
import threading
import time
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest
from client.help import BrokerProcess
from support.database_help import log_dir
from support.warm_commands import warm_commands

from inspect_db.bootstrap import plan
from inspect_db.failure import Failure


def run(program: str, *words: str, status: int = 0, **options: object) -> str:
    """Run a command as an operator does; its stdout."""
    found = subprocess.run(
        [warm_commands() / program, *words],
        capture_output=True,
        text=True,
        check=False,
        **options,  # type: ignore[call-overload]
    )
    assert found.returncode == status, found.stderr
    return str(found.stdout)


def contents(directory: Path) -> dict[str, bytes]:
    return {
        str(path.relative_to(directory)): path.read_bytes()
        for path in directory.rglob("*")
        if path.is_file() and path.name != ".cursus.lock"
    }


def ready(broker: BrokerProcess) -> int:
    until = time.monotonic() + 120
    while time.monotonic() < until:
        try:
            with urlopen(f"http://127.0.0.1:{broker.health_port}/ready") as answer:
                return int(answer.status)
        except HTTPError as error:
            return error.code
        except OSError:
            time.sleep(0.05)
    raise AssertionError("nobody answers on the health port")


def test_the_eight_steps(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    monkeypatch.chdir(tmp_path)
    old = tmp_path / "logs"
    shutil.copytree(log_dir("legacy-august"), old)
    before = contents(old)
    broker = BrokerProcess(old, enable_exporter="true")
    request.addfinalizer(broker.kill)
    monkeypatch.setenv("CURSUS_BROKER", broker.address)

    # The broker refuses, says why, and changes nothing.
    broker.start(wait=False)
    assert ready(broker) == 503
    broker.kill(signal.SIGTERM)
    assert contents(old) == before
    assert "An older release" in run("inspect-db", "verdict", str(old), status=5)

    Path("broker.yaml").write_text(
        f"log_dir: {old}\nhost: 127.0.0.1\nbroker_port: {broker.port}\n"
        f"health_check_port: {broker.health_port}\nexporter_port: {broker.metrics_port}\n"
    )
    monkeypatch.setenv("PATH", str(warm_commands()), prepend=":")
    options = ("--config", "broker.yaml", "--expect", "my topics.json", "--json")
    steps = json.loads(run("inspect-db", "bootstrap-plan", str(old), *options))["steps"]

    def follow(step: int) -> None:
        for line in steps[step - 1][1]:
            if not line.startswith("systemctl"):
                subprocess.run(["sh", "-c", line], check=True)

    follow(4)
    subprocess.run(["chmod", "-R", "u+w", "logs-archive"], check=True)  # so that it can be removed
    assert contents(old) == contents(Path("logs-archive")) == before
    follow(5)
    assert os.listdir(old) == [".cursus.lock"]
    broker.start()
    follow(6)

    # Steps 7 and 8: the check asks for a restart, and gets it.
    command = shlex.split(steps[6][1][0])
    results: list[str] = []
    checking = threading.Thread(
        target=lambda: results.append(run(*command, "--json", "--report", "report.json"))
    )
    checking.start()
    until = time.monotonic() + 60
    while "bootstrap-check" not in run("cursus", "group", "list"):
        assert time.monotonic() < until
    time.sleep(1)
    broker.kill(signal.SIGTERM)
    broker.start()
    checking.join(60)
    found = json.loads(results[0])
    assert [item["result"] for item in found] == ["ok"] * len(found), found
    assert found == json.loads(Path("report.json").read_bytes())
    assert "bootstrap-check" not in run("cursus", "topic", "list"), "it removes its own topic"

    # What was saved is in the new broker.
    lines = [line for path in sorted(Path("logs-saved").glob("*.jsonl")) for line in path.open()]
    shown = run("cursus", "consume", "orders", "--until", "end", "--jsonl")
    assert len(shown.splitlines()) == sum('"orders"' in line for line in lines)
    broker.kill()


def test_a_target_is_not_safe_because_it_looks_empty(tmp_path: Path) -> None:
    shop = tmp_path / "logs"
    shutil.copytree(log_dir("shop-healthy"), shop)
    assert plan(str(shop)).safe
    (shop / "holiday.jpg").touch()
    found = plan(str(shop), {"log_dir": "/somewhere/else"})
    assert not found.safe
    assert any("holiday.jpg" in danger for danger in found.dangers)
    assert any("/somewhere/else" in danger for danger in found.dangers)
    assert "find" not in str(found.steps[4])
    (tmp_path / "empty").mkdir()
    assert not plan(str(tmp_path / "empty")).safe
    for place in ("/", str(Path.home()), "/data/$NAME", "/data/*"):
        with pytest.raises(Failure):
            plan(place)


def test_a_directory_in_use_is_not_safe(tmp_path: Path) -> None:
    with BrokerProcess(tmp_path / "logs"):
        found = plan(str(tmp_path / "logs"))
        assert any("a broker is using" in danger for danger in found.dangers)
