"""Follow the printed steps after another program has deleted files under a broker."""

import os
import re
import shutil
import signal
from collections import Counter
from contextlib import closing
from http.client import HTTPConnection

import pytest
from support.broker_process import BrokerProcess, frozen
from support.rides import figures, follow, verdict_document

from cursus.client import CursusError
from cursus.client.sync import Client, Consumer
from cursus.evidence.fs.lock_probe import find_lock_holder, is_path_in_use
from cursus.formats.record import Record
from inspect_db.incident import rescue

FIRST = "first/partition_0_segment_00000000000000000000.log"
JOURNAL = "__transaction_state.journal"
START, STOP = "systemctl start cursus", "systemctl stop cursus"


def connect(site, timeout=60):
    return Client(site.environment["CURSUS_BROKER"], timeout=timeout, reconnect_timeout=0)


def transfer(site, *amounts, timeout=60):
    with connect(site, timeout) as client:
        for amount in amounts:
            with client.transaction("teller") as transaction:
                transaction.put("first", str(-amount), key="alice")
                transaction.put("second", str(amount), key="bob")


def read_balances(site):
    balances = Counter()
    with connect(site) as client:
        for topic in ("first", "second"):
            with Consumer(client, topic, until="end") as records:
                for record in records:
                    balances[record.key.decode()] += int(record.value)
    return balances


def read_page(site, port, path):
    with closing(HTTPConnection("127.0.0.1", site.ports[port])) as connection:
        connection.request("GET", path)
        return connection.getresponse().read().decode()


def delete_under_broker(site, command):
    with frozen(find_lock_holder((site.logs / ".cursus.lock").stat())):
        site.run(command)


def lose(site, name):
    """Delete a file or directory under an engine that has written "last" to the topic "first"."""
    with site.storage() as storage:
        storage.publish("first", 0, [Record(payload=b"last")])
        (shutil.rmtree if (site.logs / name).is_dir() else os.unlink)(site.logs / name)


@pytest.fixture
def bank(site):
    site.create("second")
    site.run(START)
    if not is_path_in_use(str(site.logs)):
        pytest.skip("the locks of other processes are hidden")
    transfer(site, 1, 2, 4)
    return site


@pytest.mark.slow
def test_the_steps_bring_back_every_open_file_even_if_they_are_interrupted(bank):
    assert bank.read("first", "audit --commit") == ["-1", "-2", "-4"]
    delete_under_broker(bank, "find logs -name '*.log' -delete -o -name '*.journal' -delete")
    with pytest.raises(CursusError):
        transfer(bank, 8, timeout=2)
    assert "another program has deleted" in read_page(bank, "health_check", "/ready")
    assert "\ncursus_broker_ready 0" in read_page(bank, "exporter", "/metrics")
    bank.take(bank.ask())
    first_move, _, _ = bank.ask()["way_out"][1]["command"].partition(" && ")
    bank.run(first_move)
    bank.take(bank.ask())
    transfer(bank, 16)
    assert read_balances(bank) == {"alice": -23, "bob": 23}
    assert bank.read("first", "audit") == ["-16"]
    bank.run(f"{STOP} && inspect-db verdict logs --strict")


@pytest.mark.slow
def test_the_steps_copy_what_the_broker_has_no_room_for(bank):
    bank.run(STOP)
    with BrokerProcess(bank.logs, storage_min_free_bytes=1 << 60) as full:
        bank.run(f"cursus consume first --broker {full.address} --from earliest --until end")
        delete_under_broker(bank, "rm -r logs/first logs/*.journal")
        copy, _stop, add, _rerun = bank.ask()["way_out"]
        bank.run(copy["command"])
        full.kill(signal.SIGTERM)
    assert [path.stat().st_size for path in bank.logs.rglob("*.rescued*")] == [0, 0]
    for _ in range(2):
        bank.run(add["command"])
    bank.take(bank.ask())
    assert read_balances(bank) == {"alice": -7, "bob": 7}


@pytest.mark.slow
def test_an_emptied_directory_is_refilled_only_by_choice(bank):
    bank.run(STOP)
    bank.back_up("backup")
    bank.run(START)
    transfer(bank, 8)
    delete_under_broker(bank, "rm -r logs/*")
    document = bank.ask()
    bank.take(document)
    assert os.listdir(bank.logs) == [".cursus.lock"]
    bank.run(re.search("`(.*)`", document["way_out"][2]["text"])[1])
    bank.take(bank.ask())
    assert read_balances(bank) == {"alice": -15, "bob": 15}


@pytest.mark.slow
def test_a_start_before_the_steps_loses_and_repeats_nothing(bank):
    bank.run(STOP)
    with bank.storage() as storage:
        for topic in ("first", "second"):
            storage.partition(topic, 0).roll()
    bank.run(START)
    transfer(bank, 8)
    max(bank.logs.glob("first/*.log")).unlink()
    with connect(bank) as client:  # only "second" gets the record of this commit
        while client.transaction_status("teller").state != "committing":
            with pytest.raises(CursusError):
                transfer(bank, 16, timeout=1)
    assert "_unwritable_partitions 1" in read_page(bank, "exporter", "/metrics")
    max(bank.logs.glob("second/*.log")).unlink()
    bank.run(f"{STOP} && {START}")
    transfer(bank, 32)
    bank.run(STOP)
    bank.take(bank.ask())
    assert read_balances(bank) == {"alice": -63, "bob": 63}


def test_lost_closed_segments_are_reported(site):
    site.send("first", ["a", "b"], roll=True)
    lose(site, "first")
    document = verdict_document(site.logs)
    assert figures(document)["first", "destroyed"] == ("exact", 2)
    follow(document)
    with site.storage() as storage:
        assert [it.payload for it in storage.partition("first", 0).read(2)] == [b"last"]
    assert verdict_document(site.logs)["verdict"] == "starts_clean"


def test_a_copy_replaces_an_older_version_of_its_file(site):
    site.send("first", ["a"])
    older = (site.logs / FIRST).read_bytes()
    lose(site, FIRST)
    (site.logs / FIRST).write_bytes(older)
    follow(verdict_document(site.logs))
    assert b"last" in (site.logs / FIRST).read_bytes()


def test_a_spare_copy_raises_no_alarm(site):
    lose(site, FIRST)
    shutil.copy(site.logs / f"{FIRST}.epoch-1.rescued", site.logs / FIRST)
    site.send("first", ["later"])
    assert verdict_document(site.logs)["incidents"] == []


@pytest.mark.parametrize("obstacle", ["another life", "other contents"])
@pytest.mark.slow
def test_a_copy_that_does_not_fit_is_named_and_never_put_back(site, obstacle):
    site.back_up("empty")
    lose(site, FIRST)
    copy = site.logs / f"{FIRST}.epoch-1.rescued"
    data = copy.read_bytes()
    site.put_back("empty", "first")
    site.truncate("first") if obstacle == "another life" else site.send("first", ["new"])
    copy.write_bytes(data)
    document = site.ask()
    assert obstacle in document["incidents"][0]["text"]
    follow(document)
    assert b"last" not in (site.logs / FIRST).read_bytes()
    assert (site.work / "logs-rescued" / FIRST).read_bytes() == data
    assert verdict_document(site.logs)["incidents"] == []


@pytest.mark.slow
def test_a_journal_does_not_return_after_topics_have_changed(site):
    site.create("second")
    site.run(START)
    transfer(site, 1)
    site.run(f"rm logs/{JOURNAL} && {STOP}")
    site.truncate("first")
    site.take(site.ask())
    assert (site.logs / JOURNAL).read_bytes() == b""
    assert b"teller" in (site.work / "logs-rescued" / JOURNAL).read_bytes()


def test_a_copy_from_the_logs_advice_is_asked_for(site):
    lose(site, FIRST)
    (site.logs / f"{FIRST}.epoch-1.rescued").rename(site.work / "COPY")
    (site.logs / f"{FIRST}.epoch-1.rescued.tmp").touch()
    steps = " ".join(step["text"] for step in verdict_document(site.logs)["way_out"])
    site.run(re.search("`(dd .*?)`", steps)[1])
    follow(verdict_document(site.logs))
    assert b"last" in (site.logs / FIRST).read_bytes()


@pytest.mark.slow
def test_a_hidden_broker_is_not_stopped_without_a_warning(bank, monkeypatch):
    monkeypatch.setattr(rescue, "list_deleted_files", lambda _: None)
    (bank.logs / FIRST).unlink()
    stop, _ = verdict_document(bank.logs)["way_out"]
    assert stop["text"].startswith("A running broker may have the last copy")


def test_a_backup_that_ends_before_the_rescued_segment_still_fills_the_log(site):
    site.send("first", ["a", "b"])
    site.back_up("night")
    site.send("first", ["lost"], roll=True)
    lose(site, "first")
    found = figures(verdict_document(site.logs, *site.backups))
    assert (found["first", "destroyed"][1], found["first", "recoverable"][1]) == (1, 3)


@pytest.mark.slow
def test_a_journal_replaces_one_from_before_its_compaction(site):
    site.create("second")
    site.run(START)
    transfer(site, 1)
    site.run(f"{STOP} && cp logs/{JOURNAL} older")
    with site.storage() as storage:
        storage.compact_journal()
        latest = (site.logs / JOURNAL).read_bytes()
        site.run(f"mv older logs/{JOURNAL}")
    follow(verdict_document(site.logs))
    assert (site.logs / JOURNAL).read_bytes() == latest


@pytest.mark.slow
def test_an_outdated_journal_neither_returns_nor_keeps_a_log_from_returning(site):
    site.create("second")
    for amounts, then in (([1], f"rm logs/{JOURNAL}"), ([2, 4], f"rm logs/{FIRST}")):
        site.run(START)
        transfer(site, *amounts)
        site.run(f"{then} && {STOP}")
    (site.logs / f"{JOURNAL}.rescued").touch()  # as by `cp -r`
    latest = (site.logs / JOURNAL).read_bytes()
    site.take(site.ask())
    assert (site.logs / JOURNAL).read_bytes() == latest
    site.take(site.ask())
    assert read_balances(site) == {"alice": -7, "bob": 7}
