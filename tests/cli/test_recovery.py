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


def produce_rides(client, numbers):
    with sync.Producer(client) as producer:
        for number in numbers:
            producer.put("rides", f"ride {number} " + "x" * 200, key=f"k{number}")


def consume_as_billing(client, count=None):
    with sync.Consumer(client, "rides", group="billing", commit=None, until="end") as rides:
        for billed, record in enumerate(rides, 1):
            with client.transaction("billing-1", consumer=rides) as transaction:
                transaction.put("payments", record.value, key=record.key)
            if billed == count:
                break


def read_ride_numbers(client, topic, group=None):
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
        client.alter_topic("carts", 5)
        produce_rides(client, range(30))
        consume_as_billing(client)
        # An idle broker can still rename a checkpoint.
        copy = shutil.copytree(logs, "idle", ignore=shutil.ignore_patterns("*.tmp"))
        with tarfile.open("backup.tar.gz", "w:gz") as archive:
            archive.add(copy, "logs")
        produce_rides(client, range(30, 40))
        consume_as_billing(client, 4)
        assert read_ride_numbers(client, "rides", "notify") == list(range(40))
        produce_rides(client, range(40, 45))
    for topic in ("rides", "payments"):
        with (logs / topic / layout.segment_log(0, 0)).open("r+b") as file:
            file.seek(1024)
            file.write(bytes(1024))
    ports = {"broker_port": broker.port, "health_check_port": broker.health_port}
    config = {"host": "127.0.0.1", "log_dir": str(logs), "exporter_port": broker.metrics_port}
    (tmp_path / "broker.json").write_text(json.dumps({"broker": config | ports}))

    plan_command = (
        "inspect-db bootstrap-plan logs --config broker.json --expect expected.json --json"
    )
    plan = json.loads(run_shell(plan_command := f"{plan_command} --fill-from backup.tar.gz"))
    lines = [line for _, commands in plan["steps"] for line in commands]
    lines.append(plan["owner_step"]["command"])
    words = shlex.split(" ".join([plan_command, *lines]))
    programs = [
        word
        for index, word in enumerate(words)
        if word in {"cursus", "inspect-db"} and "systemctl" not in words[index - 2 : index]
    ]
    assert len(programs) == 8
    *steps_before_check, check, restart, restore_offsets = lines
    assert restart == "systemctl restart cursus"
    assert all(broker.address in line for line in (steps_before_check[-1], check, restore_offsets))
    assert all(f":{port}/" in check for port in (broker.health_port, broker.metrics_port))
    try:
        for line in steps_before_check:
            if line == "systemctl start cursus":
                broker.start()
            elif line != "systemctl stop cursus":
                run_shell(line, 5 if " verdict " in line else 0)
        with ThreadPoolExecutor() as pool:
            checking = pool.submit(run_shell, f"{check} --wait 60 2>check.err")
            check_stderr = tmp_path / "check.err"
            wait_for(
                lambda: (
                    checking.done()
                    or (check_stderr.exists() and "restart" in check_stderr.read_text())
                )
            )
            broker.kill()
            broker.start()
            checking.result()
        run_shell(restore_offsets)
        with sync.Client(broker.address) as client:
            consume_as_billing(client)
            assert (
                read_ride_numbers(client, "payments")
                == read_ride_numbers(client, "rides")
                == list(range(45))
            )
            assert read_ride_numbers(client, "rides", "notify") == list(range(40, 45))
            store = sync.EventStore(client, "carts")
            assert [store.snapshot(key).value.decode().lower() for key in CARTS] == CARTS
    finally:
        broker.kill()


def run_shell(line, status=0):
    result = subprocess.run(line, shell=True, capture_output=True, text=True, check=False)
    assert result.returncode == status, (line, result.stdout, result.stderr)
    return result.stdout
