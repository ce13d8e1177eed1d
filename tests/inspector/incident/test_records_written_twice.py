"""A start writes an interrupted commit again if the log with its records is away.

When that log comes back, by a repair or by hand, no consumer may get the records twice.
"""

import json
import os
import shutil
import subprocess

import pytest
from support.operator_site import site
from support.rides import copy, zero

from cursus import layout
from cursus.broker.machine import this_machine
from cursus.evidence.directory import LogDirectory
from cursus.formats.metadata.journal import Message, StagedRecord
from cursus.formats.record import Record
from cursus.replay.startup import plan
from inspect_db.salvage import salvage

__all__ = ["site"]  # a fixture

CODE = "records_repeated"
LOST = f"first/{layout.segment_log(0, 1)}"
LEDGER = ["before", "plain", "pay-1", "pay-2", "pay-3", "after"]


def publish(storage, value, **fields):
    storage.publish("first", 0, [Record(payload=value.encode(), **fields)])


def decide(storage, values):
    epoch, now = storage.next_transaction_epoch("pay"), this_machine().moment()
    state = {"id": "pay", "producer": "txn-pay", "epoch": epoch}
    state |= {"created_at": now, "updated_at": now}
    state["messages"] = [
        StagedRecord("first", 0, Message("txn-pay", epoch=epoch, sequence=number, payload=value))
        for number, value in enumerate(values, 1)
    ]
    for number, name in enumerate(("open", "committing"), 1):
        storage.journal_append(state | {"state": name, "revision": 3 * epoch + number})


def kill_inside_commit(site, frames=4):
    """Leave the journal at ``committing``, and ``frames`` of the commit in a closed segment.

    The commit has three records and a marker. ``backup`` is a copy of the result.
    """
    site.send("first", ["before"], roll=True)
    site.commit("audit", "first", 1)
    with site.storage() as storage:
        publish(storage, "plain")
        decide(storage, ["pay-1", "pay-2", "pay-3"])
        killed = copy(site.logs, site.work / "killed")
        storage.finish_transaction("pay")
    data, end = (site.logs / LOST).read_bytes(), 0
    for _ in range(1 + frames):
        end += 4 + int.from_bytes(data[end : end + 4])
    (killed / LOST).write_bytes(data[:end])
    slots = (site.logs / LOST).with_suffix(".crc").read_bytes()
    (killed / LOST).with_suffix(".crc").write_bytes(slots[: 12 * (1 + frames)])
    active = killed / "first" / layout.segment_log(0, 2 + frames)
    active.touch()
    active.with_suffix(".index").touch()
    shutil.rmtree(site.logs)
    killed.rename(site.logs)
    copy(site.logs, site.work / "backup")


def start_without_log(site):
    (site.logs / LOST).rename(site.work / "moved")
    site.send("first", ["after"])


def list_findings(site):
    with LogDirectory.at(str(site.logs)) as directory:
        return [it for it in plan(directory).findings if it.severity != "info"]


def recover(site, ledger=LEDGER):
    """Follow the verdict's steps, which must be a rebuild, and compare with the ledger."""
    verdict = site.ask()
    assert verdict["remedy"] == "rebuild"
    site.take(verdict)
    assert site.read("first") == ledger
    assert site.read("first", "audit") == ledger[1:]
    site.run("systemctl stop cursus")
    assert list_findings(site) == []
    return verdict


@pytest.mark.slow
@pytest.mark.parametrize(
    ("frames", "records"), [(1, "1 record"), (3, "3 records"), (4, "3 records")]
)
def test_the_startup_check_finds_the_records_when_the_log_is_back(site, frames, records):
    kill_inside_commit(site, frames)
    start_without_log(site)
    (site.work / "moved").rename(site.logs / LOST)
    (found,) = list_findings(site)
    assert (found.code, found.path, found.detail["offset"]) == (CODE, LOST, 2)
    assert f'{records} twice: offset 2, of transaction "pay"' in found.message


@pytest.mark.slow
@pytest.mark.parametrize(("frames", "others"), [(1, 1), (4, 70)])
def test_a_broker_warns_and_serves_only_the_later_copy(site, caplog, frames, others):
    kill_inside_commit(site, frames)
    start_without_log(site)
    with site.storage() as storage:  # many records of transactions are read as columns
        decide(storage, ["other"] * others)
        storage.finish_transaction("pay")
    (site.work / "moved").rename(site.logs / LOST)
    site.send("first", ["last"])
    assert f"the log has {min(frames, 3)} record" in caplog.text
    site.run("systemctl start cursus")
    assert site.read("first") == [*LEDGER, *["other"] * others, "last"]


@pytest.mark.parametrize("lost", ["plain", "pay-2"])
def test_a_salvage_finds_the_copy_that_follows_damage(site, lost):
    kill_inside_commit(site)
    start_without_log(site)
    (site.work / "moved").rename(site.logs / LOST)
    zero(site.logs / LOST, *[LEDGER.index(lost) - 1] * 2)
    salvage(str(site.logs), str(site.work / "saved"))
    lines = (site.work / "saved" / "first-0.jsonl").read_text().splitlines()
    expected = [it for it in LEDGER if (it, lost) != ("plain", "plain")]
    assert [json.loads(it)["value"] for it in lines] == expected


def test_other_records_with_the_same_epoch_and_sequences_are_no_repeats(site):
    """A start cannot know the epochs of a log that is away, if the journal has forgotten them."""
    kill_inside_commit(site)
    (site.logs / layout.JOURNAL).write_bytes(b"")
    start_without_log(site)
    with site.storage() as storage:
        decide(storage, ["new-1", "new-2"])
        assert storage.finish_transaction("pay").epoch == 0
    (site.work / "moved").rename(site.logs / LOST)
    assert CODE not in {it.code for it in list_findings(site)}


def test_the_finding_outlasts_the_journal_entry_of_the_commit(site):
    kill_inside_commit(site)
    start_without_log(site)
    with site.storage() as storage:
        decide(storage, ["pay-1"])  # an equal record of another transaction
        storage.finish_transaction("pay")
    (site.work / "moved").rename(site.logs / LOST)
    (site.logs / layout.JOURNAL).write_bytes(b"")
    (found,) = (it for it in list_findings(site) if it.code == CODE)
    assert "3 records" in found.message


@pytest.mark.slow
@pytest.mark.parametrize("frames", [2, 4])
def test_a_backup_is_not_put_back_and_the_rebuild_serves_each_record_once(site, frames):
    kill_inside_commit(site, frames)
    start_without_log(site)
    site.backups.append(site.work / "backup")
    recover(site)


@pytest.mark.slow
@pytest.mark.parametrize("way", ["moved back", "moved back, with a backup", "still compressed"])
def test_a_returned_log_leads_to_a_rebuild_that_serves_each_record_once(site, way):
    kill_inside_commit(site)
    start_without_log(site)
    (site.work / "moved").rename(site.logs / LOST)
    if way == "still compressed":
        subprocess.run(["gzip", site.logs / LOST], check=True)
    if way == "moved back, with a backup":
        site.backups.append(site.work / "backup")
    verdict = recover(site)
    assert "written its records again" in verdict["incidents"][-1]["text"]
    assert "possibly_missing" not in {it["measure"] for it in verdict["impact"]}


@pytest.mark.slow
def test_a_closed_log_that_was_cut_before_the_commit_is_rebuilt_too(site):
    kill_inside_commit(site)
    os.truncate(site.logs / LOST, 4 + int.from_bytes((site.logs / LOST).read_bytes()[:4]))
    site.send("first", ["after"])
    site.backups.append(site.work / "backup")
    recover(site)


@pytest.mark.slow
def test_a_commit_that_was_finished_before_the_loss_is_repaired(site):
    kill_inside_commit(site)
    site.send("first", ["after"])
    (site.logs / LOST).unlink()
    site.send("first", ["last"])
    site.backups.append(site.work / "backup")
    verdict = site.ask()
    assert any((it["command"] or "").startswith("cursus repair") for it in verdict["way_out"])
    site.take(verdict)
    assert site.read("first") == [*LEDGER, "last"]


@pytest.mark.slow
@pytest.mark.parametrize("value", ["sent", "other"])
def test_a_record_that_its_producer_has_sent_again_is_served_once(site, value):
    """After a kill, only the lost log shows that the broker has taken this sequence."""
    sender = {"producer_id": b"shop", "sequence": 1}
    site.send("first", ["before"], roll=True)
    site.commit("audit", "first", 1)
    with site.storage() as storage:
        publish(storage, "plain")
        publish(storage, "sent", **sender)
        storage.partition("first", 0).roll()
    (site.logs / "first" / layout.producers_file_name(0)).unlink(missing_ok=True)
    site.back_up("backup")
    (site.logs / LOST).unlink()
    with site.storage() as storage:
        publish(storage, value, **sender)
    if value == "sent":
        recover(site, ["before", "plain", "sent"])
    else:
        assert site.ask()["remedy"] == "in_place"


def test_no_record_counts_as_repeated_where_segments_overlap(site):
    """A recovery leaves repeated records out by their offsets, which would hit other records."""
    kill_inside_commit(site)
    for path in site.logs.glob("first/*0006.*"):  # so the start reuses the offsets of the lost log
        path.unlink()
    start_without_log(site)
    (site.work / "moved").rename(site.logs / LOST)
    codes = {it.code for it in list_findings(site)}
    assert (CODE in codes, "segment_offsets_overlap" in codes) == (False, True)
