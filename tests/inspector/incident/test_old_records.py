"""The verdict names records that will soon expire, and asks nothing about those that have."""

import json
import os
import re
import shlex
import sqlite3
import time
from contextlib import closing

import pytest
from server.running import RunningBroker
from support.rides import copy, verdict_document
from support.upkeep_help import MINUTE, ManualMachine, store

from cursus.broker.blocking import BlockingRuntime
from cursus.broker.settings import Settings, UpkeepSettings
from cursus.cli.main import main
from cursus.formats.record import Record
from cursus.host.birth import read_birth_ns
from cursus.storage.log_settings import LogSettings
from inspect_db.cli.program import run

TOPICS = {
    "orders": {},
    "yearly": {"retention_hours": 8760},
    "small": {"retention_hours": 8760, "retention_bytes": 10},
    "prices": {"cleanup_policy": "compact"},
    "carts": {"event_sourcing": True},
}
DAY = 86_400
KEEPS_A_WEEK = Settings(LogSettings(log_retention_hours=168))
WITH_A_WEEK = ("--config", "week.yaml")


def send(storage, topic, count=1, partition=0):
    for _ in range(count):
        storage.publish(topic, partition, [Record(key=b"k", payload=os.urandom(8))])


def make_older(days, *folders):
    for path in (it for folder in folders for it in folder.glob("*/*.log")):
        os.utime(path, (path.stat().st_mtime - days * DAY,) * 2)


@pytest.fixture
def shop(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(os, "fsync", lambda _: None)
    (tmp_path / "week.yaml").write_text("log_retention_hours: 168")
    with BlockingRuntime.start("shop") as runtime:
        for name, settings in TOPICS.items():
            runtime.storage.create_topic(name, {"partitions": 2, **settings})
            send(runtime.storage, name, 3)
        runtime.storage.register_group("billing", "orders", 2)
    return tmp_path / "shop"


def notes(capsys, *words):
    assert run(["verdict", "--strict", "--json", *map(str, words)]) == 0
    document = json.loads(capsys.readouterr().out)
    assert document["verdict"] == "starts_clean"
    assert {it["kind"] for it in document["offers"]} <= {"overdue_segment"}
    return {it["topic"]: it["text"].partition("ago. ")[2] for it in document["offers"]}


def test_the_verdict_names_the_topics_that_will_lose_records(shop, capsys):
    make_older(13, shop)
    assert notes(capsys, shop, *WITH_A_WEEK) == {}
    make_older(17, shop)
    assert list(notes(capsys, shop)) == ["prices", "small"]
    assert notes(capsys, shop, *WITH_A_WEEK) == {
        "orders": "Retention deletes its records at the first check after the start.",
        "prices": "From its first check, compaction may remove the older values of its keys.",
        "small": "Retention deletes its records at the first check after the start.",
    }
    assert run(["verdict", "--strict", str(shop), *WITH_A_WEEK]) == 0
    assert 'Topic "orders" has a segment that began 30 days ago' in capsys.readouterr().out
    for line, left in [("log_retention_hours: -1", 2), ("log_segment_roll_ms: 0", 0)]:
        (config := shop.parent / "broker.yaml").write_text(line)
        found = notes(capsys, shop, "--config", config)
        assert (len(found), "orders" in found) == (left, False)


def test_a_segment_that_was_written_today_can_be_overdue(shop, capsys):
    if read_birth_ns(str(shop)) is None:
        pytest.skip("this file system has no birth times")
    make_older(-30, shop)
    then = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() + 30 * DAY + 60))
    written = next(shop.glob("orders/partition_0*.log")).stat().st_mtime
    due = time.strftime("%Y-%m-%d %H:%M", time.gmtime(written + 7 * DAY))
    found = notes(capsys, shop, "--as-of", then, *WITH_A_WEEK)
    assert list(found) == ["prices", "small", "orders"]  # the most urgent first
    assert found["orders"] == f"Retention deletes its records from {due} UTC."


def test_the_advice_keeps_the_records(shop, capsys):
    make_older(30, shop)
    unkept = copy(shop, shop.parent / "unkept")
    with RunningBroker(shop, log_segment_roll_ms=0, log_retention_check_interval_ms=1) as broker:
        address = f"--broker=127.0.0.1:{broker.port}"
        main(["topic", "alter", "orders", "--retention-hours=8760", address], standalone_mode=False)
        both = ["--retention-hours=3650d", "--cleanup-policy=delete"]
        main(["topic", "alter", "prices", *both, address], standalone_mode=False)
    capsys.readouterr()
    assert list(notes(capsys, shop, *WITH_A_WEEK)) == ["small"]
    for place, left in [(shop, 3), (unkept, 0)]:
        with store(place, ManualMachine(), KEEPS_A_WEEK) as later:
            later.after(6 * MINUTE)
            assert len(list(later.storage.partition("orders", 0).records())) == left
            if left:
                assert len(list(later.storage.partition("prices", 0).records())) == left


@pytest.mark.slow
def test_the_advice_of_a_broker_keeps_the_records_and_the_commits(shop, capsys, caplog):
    with BlockingRuntime.start("shop") as runtime:
        for offset in (1, 2, 3):
            runtime.storage.commit_offsets("billing", "orders", {0: offset})
    make_older(30, shop)
    earlier = "From its first check, compaction may remove the earlier commits of groups."
    assert notes(capsys, shop)["__consumer_offsets"] == earlier
    assert run(["verdict", str(shop)]) == 0
    assert "build a database first" in " ".join(capsys.readouterr().out.split())
    with store(shop, ManualMachine(), KEEPS_A_WEEK) as first:
        first.after(2 * MINUTE)  # the segments are closed now
    assert earlier in caplog.text
    unkept = copy(shop, shop.parent / "unkept")
    alter, *settings, build = re.findall("`(.*?)`", caplog.text)
    delays = {name: int(value) for name, value in (it.split(": ") for it in settings)}
    # This roll time spares the last commits for only a minute.
    log = LogSettings(log_segment_roll_ms=60_000, log_retention_hours=168)
    with store(shop, ManualMachine(), Settings(log=log, upkeep=UpkeepSettings(**delays))) as second:
        second.after(60 * MINUTE)
    assert run(shlex.split(build.replace("LOG_DIR", "shop"))[1:]) == 0
    with RunningBroker(shop, **delays) as broker:
        for topic, more in [("orders", ""), ("prices", ""), ("small", " --retention-bytes 9999")]:
            words = shlex.split(alter.replace("TOPIC", topic) + more)[1:]
            main([*words, f"--broker=127.0.0.1:{broker.port}"], standalone_mode=False)
    for place, left in [(shop, [3, 3, 3]), (unkept, [0, 1, 0])]:
        with store(place, ManualMachine(), Settings(log=log)) as later:
            later.after(6 * MINUTE)
            logs = [later.storage.partition(name, 0) for name in ("orders", "prices", "small")]
            assert [len(list(log.records())) for log in logs] == left
    assert run(["build", "shop", "-o", "later.db"]) == 0
    for name, commits in [("history.db", [(1,), (2,), (3,)]), ("later.db", [(3,)])]:
        with closing(sqlite3.connect(name)) as database:
            found = database.execute("select committed_offset from offset_history order by 1")
            assert found.fetchall() == commits


@pytest.mark.slow
@pytest.mark.parametrize("shares_a_partition", [False, True])
def test_records_that_have_expired_since_a_backup_need_no_decision(shop, shares_a_partition):
    with BlockingRuntime.start(str(shop)) as runtime:
        runtime.storage.alter_topic("orders", {"retention_hours": 24})
        send(runtime.storage, "orders", int(shares_a_partition), partition=1)
    backup = copy(shop, shop.parent / "backup")
    with BlockingRuntime.start(str(shop)) as runtime:
        storage = runtime.storage
        for topic in ("orders", "prices"):
            send(storage, topic)
            storage.partition(topic, 0).roll()
        make_older(7, shop)
        assert storage.retain("orders", 0).removed == (0,)
        assert storage.compact("prices", 0).records_removed == 3
        send(storage, "orders")
    document = verdict_document(shop, backup)
    assert (document["offers"], document["data_may_be_missing"]) == ([], False)


@pytest.mark.slow
def test_a_backup_is_still_the_past_when_its_groups_were_compacted_away(shop):
    backup = copy(shop, shop.parent / "backup")
    with BlockingRuntime.start(str(shop)) as runtime:
        storage = runtime.storage
        for _ in range(2):
            storage.delete_group("billing")
            storage.register_group("billing", "orders", 2)
        for key, log in storage.partitions.items():
            if key[0] == "__consumer_offsets" and log.roll():
                assert storage.compact(*key).records_removed
        storage.delete_topic("small")
    document = verdict_document(shop, backup)
    assert [it["kind"] for it in document["offers"]] == ["absent"]
    assert not document["data_may_be_missing"]
