"""The printed plan, carried out on the storage of older releases."""

import json
import os
import shlex
import signal
import subprocess
from collections import Counter

import pytest
from support.broker_process import BrokerProcess
from support.older_storage import NAMES, read_truth, unpack_log_dir
from support.saved_records import value_of
from support.warm_commands import warm_commands

from cursus import layout
from cursus.client import sync
from inspect_db.bootstrap import plan
from inspect_db.cli.program import run


@pytest.mark.parametrize("name", NAMES)
def test_the_plan_recognises_every_topic(name, tmp_path):
    found = plan(str(unpack_log_dir(name, tmp_path)), backup_dir=str(tmp_path))
    assert (found.dangers, found.other_entries) == ((), ())
    counts = {item.topic: item.partitions for item in found.expectations.topics}
    for topic, arguments in read_truth(name)["topics"].items():
        assert f"partitions={counts[topic]}" in arguments.split()
    assert {item.group for item in found.expectations.groups} >= set(read_truth(name)["commits"])


def test_the_plan_says_what_was_never_stored_before_the_deletion(tmp_path, capsys):
    assert run(["bootstrap-plan", str(unpack_log_dir("apr-clean", tmp_path))]) == 0
    before = capsys.readouterr().out.partition("\n1. ")[0]
    for words in ("older release", "keys of records", "version of events", "deletion of a topic"):
        assert words in before


@pytest.mark.parametrize(
    ("name", "path", "data"),
    [
        ("v010-clean", "orders/partition_0_segment_01.log", b""),
        ("v010-clean", "orders/partition_manager.log", b"started"),
        ("v010-clean", "other/partition_0_segment_0.log", b"a log of another program"),
        ("v010-clean", "orders/partition_0_00000.log", b"\0\0\0\3old"),
        ("mar-clean", f"unused/{layout.segment_index(0, 0)}", bytes(100_000) + b"not zeros"),
    ],
    ids=["padded", "foreign name", "foreign content", "undecoded", "index"],
)
def test_a_similar_file_is_not_deleted(name, path, data, tmp_path):
    logs = unpack_log_dir(name, tmp_path)
    (logs / path).parent.mkdir(exist_ok=True)
    (logs / path).write_bytes(data)
    (danger,) = plan(str(logs), backup_dir=str(tmp_path)).dangers
    assert danger.startswith(path.partition("/")[0])


def follow(steps, number):
    """Run the commands of a step. Returns their exit codes."""
    lines = [line for line in steps[number - 1][1] if not line.startswith("systemctl")]
    return [subprocess.run(["sh", "-c", line], check=False).returncode for line in lines]


@pytest.mark.parametrize(
    "name",
    [
        name if name == "v010-clean" else pytest.param(name, marks=pytest.mark.full_size)
        for name in NAMES
    ],
)
def test_the_whole_runbook(name, tmp_path, monkeypatch, request):
    logs, ledger = unpack_log_dir(name, tmp_path), read_truth(name)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(warm_commands()), prepend=":")
    broker = BrokerProcess(logs, enable_exporter="true")
    request.addfinalizer(broker.kill)
    request.addfinalizer(lambda: subprocess.run(["chmod", "-R", "u+w", tmp_path], check=True))
    ports = {"health_check_port": broker.health_port, "exporter_port": broker.metrics_port}
    steps = plan(str(logs), {"host": "127.0.0.1", "broker_port": broker.port, **ports}).steps
    closed = [] if (logs / layout.MANIFEST).exists() else list(ledger["topics"])
    assert ("closed topics only after step 8" in steps[6][0]) == bool(closed)

    assert follow(steps, 2) == [5]
    assert follow(steps, 4) + follow(steps, 5) == [0, 0, 0]
    assert os.listdir(logs) == [".cursus.lock"]
    broker.start()
    # The snapshot of April has no events with a version, so it is left out.
    assert follow(steps, 6) == [3 * (name == "apr-clean")]
    with subprocess.Popen(shlex.split(steps[6][1][0]), stderr=subprocess.PIPE, text=True) as check:
        request.addfinalizer(check.kill)
        assert any("restart" in line.lower() for line in check.stderr)
        broker.kill(signal.SIGTERM)
        broker.start()
        check.communicate(timeout=120)
        assert check.returncode == (3 if closed else 0)
    for topic in closed:
        words = ["cursus", "topic", "alter", "--broker", broker.address, "--auth-policy", "open"]
        subprocess.run([*words, topic], check=True)

    positions = tmp_path / "logs-saved/positions.json"
    assert positions.exists() == (name == "aug18-clean")
    if positions.exists():
        found = {}
        for item in json.loads(positions.read_bytes())["positions"]:
            place = f"{item['topic']}/{item['partition']}"
            found.setdefault(item["group"], {})[place] = item["offset"]
        assert found == ledger["commits"]

    with sync.Client(broker.address) as client:
        hidden = {"secrets"} if name.startswith("aug") else set()  # by its access list
        assert set(ledger["topics"]).difference(client.topics()) == hidden & set(ledger["topics"])
        for topic, items in ledger["written"].items():
            with sync.Consumer(client, topic, until="end") as consumer:
                records = list(consumer)
            if name != "aug18-roll":  # retention and compaction had removed records
                assert Counter(it.value for it in records) == Counter(map(value_of, items))
            for place, served in ledger["served_before_stop"].items():
                if place.startswith(f"{topic}/"):
                    got = [
                        (it.key, it.value) for it in records if f"{topic}/{it.partition}" == place
                    ]
                    old = {it["offset"]: (it["key"].encode(), value_of(it)) for it in served}
                    # Some of the old brokers did not serve all of their records.
                    assert [it for it in got if it in old.values()] == [old[n] for n in sorted(old)]
