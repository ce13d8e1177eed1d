"""The figures in the plan of ``cursus replace``, compared with a ledger and with a broker."""

import json
import os
import random
import re
import shutil
import time
from collections import Counter
from pathlib import Path

import pytest
from click.testing import CliRunner
from server.running import RunningBroker
from support.upkeep_help import MINUTE, ManualMachine, store

from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.cli.main import main
from cursus.client import sync
from cursus.server.network.socket_server import build_storage_settings
from cursus.settings.load import load
from inspect_db.cli.program import run as inspect_db

TOPICS = ("invoices", "orders", "small", "events")
DAY = 86_400


@pytest.fixture(scope="module")
def made(tmp_path_factory):
    """A directory, and the topic, partition and offset of each record that consumers get."""
    log = tmp_path_factory.mktemp("made") / "log"
    with (
        RunningBroker(log, log_segment_bytes=2048) as broker,
        sync.Client(f"127.0.0.1:{broker.port}") as client,
    ):
        for topic in TOPICS:
            client.create_topic(topic, 1 + (topic == "orders"), event_sourcing=topic == "events")
        for _ in range(20):
            with client.transaction("billing") as transaction:
                transaction.put("invoices", "x" * 100)
        with sync.Producer(client) as producer:
            for number in range(30):
                producer.put("orders", "x" * 300, partition=number % 2)
                producer.flush()
            producer.put("small", "x")
        ledger = []
        for topic in TOPICS:
            with sync.Consumer(client, topic, until="end") as records:
                ledger += [(topic, item.partition, item.offset) for item in records]
    assert len(ledger) == 51
    return log, ledger


@pytest.fixture(autouse=True)
def here(made, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(os, "fsync", lambda _: None)
    for name in ("log", "backup"):
        shutil.copytree(made[0], name, ignore=shutil.ignore_patterns("*.index"))
    yield
    for folder, _, _ in os.walk(tmp_path):
        os.chmod(folder, 0o700)


def replace(*words, source="backup", status=0):
    given = ["replace", "--log-dir=log", f"--with={source}", "--archive=archive", *words]
    result = CliRunner().invoke(main, given, catch_exceptions=False)
    assert result.exit_code == status, result.output
    return result.output


def segments(folder):
    return sorted(Path(folder).glob("[!_]*/*.log"))


def forecast(said):
    rows = said.partition("RETENTION DELETES")[2]
    return {topic: int(count) for topic, count in re.findall(r"(?m)^  (\w+): (\d+)$", rows)}


@pytest.mark.slow
def test_a_backup_of_eight_days_loses_its_last_segments_too():
    assert "Retention deletes nothing within 5 minutes" in replace()
    for path in segments("backup"):
        os.utime(path, (time.time() - 8 * DAY,) * 2)
    assert "deletes nothing" in replace()
    Path("broker.yaml").write_text("log_retention_hours: 168\n")
    said = replace("--config=broker.yaml")
    assert forecast(said) == {"invoices": 20, "orders": 30, "small": 1}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_the_forecast_is_what_a_broker_deletes(made, seed):
    pick = random.Random(seed).choice
    with BlockingRuntime.start("backup") as runtime:
        for topic in TOPICS[:3]:
            own = [{}, {}, {"retention_hours": 30}, {"retention_bytes": 3000}]
            runtime.storage.alter_topic(topic, pick([*own, {"cleanup_policy": "compact"}]))
    if pick([False, False, True]):
        with segments("backup")[-1].open("ab") as torn:
            torn.write(b"\0\0")
    for path in segments("backup"):
        # 420 seconds are 2 minutes more than the first pass needs, and 120 are 3 minutes fewer.
        age = pick([0, 2 * DAY, 7 * DAY - 420, 7 * DAY - 120, *[8 * DAY] * 6])
        os.utime(path, (time.time() - age,) * 2)
    settings = {
        "log_retention_hours": pick([168, 168, 24, -1]),
        "log_retention_bytes": pick([-1, -1, 100, 5000]),
        "log_segment_roll_ms": pick([0, 1000, DAY * 1000, 3 * DAY * 1000, 30 * DAY * 1000]),
        "storage_min_free_bytes": 0,
        "storage_min_free_percent": 0,
    }
    Path("broker.json").write_text(json.dumps(settings))
    said = replace("--config=broker.json", "--execute")
    with store(
        Path("log"), ManualMachine(), build_storage_settings(load(file="broker.json").config)
    ) as broker:
        for _ in range(11):
            broker.after(MINUTE // 2)
        starts = {key: log.segments[0] for key, log in broker.storage.partitions.items()}
    deleted = Counter(topic for topic, n, offset in made[1] if offset < starts[topic, n])
    assert forecast(said) == deleted, said


def test_the_configuration_is_read_as_the_inspector_reads_it():
    assert "does not exist" in replace("--config=absent.yaml", "--execute", status=1)
    Path("broker.yaml").write_text("use_tls: true\nlog_retention_bytes: 1\n")
    said = replace("--config=broker.yaml")
    assert ("only its valid settings are used" in said, "orders" in forecast(said)) == (True, True)
    Path("broker.yaml").write_text("max_topics: 2\n")
    assert "would refuse" in replace("--config=broker.yaml", "--execute", status=1)
    assert not os.path.exists("archive")


@pytest.mark.slow
def test_markers_after_damage_are_no_records():
    with open(f"log/invoices/{layout.segment_log(0, 0)}", "r+b") as log:
        log.write(bytes(60))  # the beginning of the first record
    assert inspect_db(["recover", "log", "-o", "new", "--fill-from=backup"]) == 0
    said = replace(source="new")
    assert "Readable records: 50 now, 51 afterwards." in said
    assert said.count(" now, ") == 1  # no topic shrinks


def test_markers_are_no_records_without_a_manifest():
    os.unlink(f"log/{layout.MANIFEST}")
    assert "Readable records: 51 now, 51 afterwards." in replace()


@pytest.mark.parametrize(("topic", "number"), [("orders", 1), ("invoices", 0), ("invoices", 1)])
def test_the_records_of_overlapping_segments_count_once(topic, number):
    """A merge of two segments has ended before it removed the second."""
    first, second = sorted(Path("log", topic).glob("partition_0_*.log"))[number : number + 2]
    first.write_bytes(first.read_bytes() + second.read_bytes())
    assert "Readable records: 51 now, 51 afterwards." in replace()


@pytest.mark.slow
@pytest.mark.parametrize("manifest", [True, False])
@pytest.mark.parametrize(
    ("topic", "change"),
    [
        ("orders", os.rename),
        (layout.INTERNAL_TOPIC, os.rename),
        (layout.INTERNAL_TOPIC, shutil.copytree),
    ],
)
def test_a_folder_counts_as_the_topic_that_its_records_name(topic, change, manifest):
    with BlockingRuntime.start("log") as runtime:
        runtime.storage.register_group("audit", "orders", 2)
        runtime.storage.commit_offsets("audit", "orders", {0: 3})
    change(f"log/{topic}", f"log/{topic}-backup")
    if not manifest:
        os.unlink(f"log/{layout.MANIFEST}")
    said = replace()
    assert "Readable records: 51 now, 51 afterwards." in said
    assert said.count(" now, ") == 1  # no topic shrinks


def test_a_copied_folder_is_named_but_not_added_to_its_topic():
    shutil.copytree("log/orders", "log/orders.bak")
    said = replace()
    assert "Readable records: 51 now, 51 afterwards." in said
    assert "orders.bak, a copy of orders: 30 now, this directory moves to the archive" in said
