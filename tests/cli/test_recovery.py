"""From a damaged directory and a tarball to a running application, by the printed commands."""

import json
import shlex
import shutil
import subprocess
import tarfile
from concurrent.futures import ThreadPoolExecutor

import pytest
from server.running import wait_for
from support.broker_process import BrokerProcess
from support.warm_commands import warm_commands

from cursus import layout
from cursus.client import sync

pytestmark = pytest.mark.slow

CARTS = [f"cart-{number}" for number in range(12)]


def ride(client, numbers):
    with sync.Producer(client) as producer:
        for number in numbers:
            producer.put("rides", f"ride {number} " + "x" * 200, key=f"k{number}")


def bill(client, count=None):
    with sync.Consumer(client, "rides", group="billing", commit=None, until="end") as rides:
        for done, record in enumerate(rides, 1):
            with client.transaction("billing-1", consumer=rides) as transaction:
                transaction.put("payments", record.value, key=record.key)
            if done == count:
                break


def read(client, topic, group=None):
    with sync.Consumer(client, topic, group=group, until="end") as records:
        return sorted(int(record.value.split()[1]) for record in records)


def test_eight_commands_recover_what_the_backup_covers(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(warm_commands()), prepend=":")
    broker = BrokerProcess(logs := tmp_path / "logs")
    with broker, sync.Client(broker.address) as client:
        client.create_topic("rides", 2)
        client.create_topic("payments", 1)
        client.create_topic("carts", 2, event_sourcing=True)
        store = sync.EventStore(client, "carts")
        for key in CARTS:
            store.append(key, "opened", version=1)
            store.save_snapshot(key, key.upper(), version=1)
        client.create_topic("carts", 5)
        ride(client, range(30))
        bill(client)
        # An idle broker can still rename a checkpoint.
        copy = shutil.copytree(logs, "idle", ignore=shutil.ignore_patterns("*.tmp"))
        with tarfile.open("backup.tar.gz", "w:gz") as archive:
            archive.add(copy, "logs")
        ride(client, range(30, 40))
        bill(client, 4)
        assert read(client, "rides", "notify") == list(range(40))
        ride(client, range(40, 45))
    for topic in ("rides", "payments"):
        with (logs / topic / layout.segment_log(0, 0)).open("r+b") as file:
            file.seek(1024)
            file.write(bytes(1024))
    ports = {"broker_port": broker.port, "health_check_port": broker.health_port}
    config = {"host": "127.0.0.1", "log_dir": str(logs), "exporter_port": broker.metrics_port}
    (tmp_path / "broker.json").write_text(json.dumps({"broker": config | ports}))

    first = "inspect-db bootstrap-plan logs --config broker.json --expect expected.json --json"
    plan = json.loads(shell(first := f"{first} --fill-from backup.tar.gz"))
    lines = [line for _, commands in plan["steps"] for line in commands]
    lines.append(plan["owner_step"]["command"])
    words = shlex.split(" ".join([first, *lines]))
    programs = [
        it
        for at, it in enumerate(words)
        if it in {"cursus", "inspect-db"} and "systemctl" not in words[at - 2 : at]
    ]
    assert len(programs) == 8
    *before, check, restart, owner = lines
    assert restart == "systemctl restart cursus"
    assert all(broker.address in line for line in (before[-1], check, owner))
    assert all(f":{port}/" in check for port in (broker.health_port, broker.metrics_port))
    try:
        for line in before:
            if line == "systemctl start cursus":
                broker.start()
            elif line != "systemctl stop cursus":
                shell(line, 5 if " verdict " in line else 0)
        with ThreadPoolExecutor() as pool:
            checking = pool.submit(shell, f"{check} --wait 60 2>said")
            said = tmp_path / "said"
            wait_for(lambda: checking.done() or (said.exists() and "restart" in said.read_text()))
            broker.kill()
            broker.start()
            checking.result()
        shell(owner)
        with sync.Client(broker.address) as client:
            bill(client)
            assert read(client, "payments") == read(client, "rides") == list(range(45))
            assert read(client, "rides", "notify") == list(range(40, 45))
            store = sync.EventStore(client, "carts")
            assert [store.snapshot(key).value.decode().lower() for key in CARTS] == CARTS
    finally:
        broker.kill()


def shell(line, status=0):
    done = subprocess.run(line, shell=True, capture_output=True, text=True, check=False)
    assert done.returncode == status, (line, done.stdout, done.stderr)
    return done.stdout
