"""The journal supplies and names only what belongs to this history, this life and this hole."""

import json
import os
import shutil
from pathlib import Path

import pytest
from msgspec.structs import replace
from support.archives import unpack_tar
from support.rides import copy, figures, verdict_document
from support.tellers import Teller, cut_unnoticed, list_frames, run_teller, zero_frames

from cursus import layout
from cursus.broker.coordinator.transaction_coordinator import Owner, StageRequest
from cursus.formats.record import Record, encode_frame
from cursus.formats.recovery.salvage_report import RESTORE_PRODUCER
from inspect_db.cli.program import run
from inspect_db.salvage import salvage_with_report


@pytest.fixture
def logs(tmp_path):
    return tmp_path / "logs"


def salvage(logs):
    """Return the report, and the values of the debits by subdirectory."""
    saved = logs.with_name("saved")
    report = salvage_with_report(str(logs), str(saved))
    values = {
        "" if path.parent == saved else path.parent.name: [
            json.loads(line)["value"].rstrip("_") for line in path.read_text().splitlines()
        ]
        for path in saved.rglob("debits-0.jsonl")
    }
    return report, values


def list_named(report, certainty):
    entries = report.incomplete_transactions
    return [(it.transactional_id, it.epoch) for it in entries if it.certainty == certainty]


def pad_like(frames):
    """Return plain values whose frames have the sizes of these."""
    overhead = len(encode_frame(Record(b"debits")))
    return ["new".ljust(stop - start - overhead, "_") for start, stop, _ in frames]


@pytest.mark.parametrize("renew", [Teller.truncate, Teller.recreate])
@pytest.mark.parametrize("has_same_size", [True, False])
@pytest.mark.parametrize("later_transfers", [[], [7]])
def test_an_earlier_life_fills_no_hole(renew, has_same_size, later_transfers, logs):
    with run_teller(logs) as teller:
        teller.commit("teller", debits="wrong1 wrong2", credits="right")
        teller.commit("teller", audit="the import was wrong")
        _, frames = list_frames(logs, "debits")
        renew(teller, "debits")
        teller.publish("debits", ["a", *(pad_like(frames) if has_same_size else "xyz"), "b"])
        teller.transfer(later_transfers)
    zero_frames(logs, "debits", range(1, 4), spared=4)
    report, values = salvage(logs)
    assert values[""] == ["a", "b", *("7=-17" for _ in later_transfers)]
    assert (report.complete, list_named(report, "certain")) == (False, [])
    # Only a topic that may always have had transactions gets the copies, as doubtful ones.
    is_doubtful = has_same_size and bool(renew is Teller.recreate or later_transfers)
    assert ("doubtful" in values, bool(list_named(report, "possible"))) == (is_doubtful,) * 2


@pytest.mark.parametrize("renew", [Teller.truncate, Teller.recreate])
@pytest.mark.parametrize(("lost", "later_transfers"), [([1], []), ([1], [7]), ([0, 1, 2], [7])])
def test_the_markers_of_an_earlier_life_do_not_lower_a_loss(renew, lost, later_transfers, logs):
    """The journal's records and markers add up to the end of the log, but only by chance."""
    with run_teller(logs) as teller:
        teller.commit("teller", debits="wrong1 wrong2", credits="right")
        teller.commit("teller", audit="the import was wrong")
        _, frames = list_frames(logs, "debits")
        renew(teller, "debits")
        teller.publish("debits", pad_like(frames))
        teller.transfer(later_transfers)
    zero_frames(logs, "debits", lost, spared=4)
    assert figures(verdict_document(logs)).get(("debits", "destroyed")) == ("at_most", len(lost))


@pytest.mark.parametrize("renew", [Teller.truncate, Teller.recreate])
def test_the_present_life_is_filled_beside_an_earlier_one(renew, logs):
    with run_teller(logs) as teller:
        teller.commit("teller", debits="wrong")
        teller.commit("teller", audit="the import was wrong")
        renew(teller, "debits")
        teller.transfer([0], "other")
        teller.transfer([1, 2], "other")
    zero_frames(logs, "debits", range(2, 4))
    report, values = salvage(logs)
    assert (report.complete, values) == (True, {"": ["0=-10", "1=-11", "2=-12"]})


def test_an_intact_sibling_partition_shows_that_a_commit_is_from_an_earlier_life(logs):
    with run_teller(logs) as teller:
        teller.storage.alter_topic("debits", {"partitions": 2})
        teller.commit("teller", debits="wrong", debits_1="wrong")
        teller.commit("teller", audit="the import was wrong")
        teller.truncate("debits")
        teller.publish("debits", ["a" * 200] * 5)
        teller.transfer([7])
    zero_frames(logs, "debits", range(1, 4), spared=4)
    report, values = salvage(logs)
    assert (list(values), list_named(report, "possible")) == ([""], [])


def test_a_journal_from_before_a_truncation_fills_no_hole(logs, tmp_path):
    with run_teller(logs) as teller:
        teller.commit("teller", debits="wrong1 wrong2", credits="right")
        shutil.copy(logs / layout.JOURNAL, tmp_path)
        _, frames = list_frames(logs, "debits")
        teller.truncate("debits")
        teller.publish("debits", ["a", *pad_like(frames), "b"])
    shutil.copy(tmp_path / layout.JOURNAL, logs)
    zero_frames(logs, "debits", range(1, 4), spared=4)
    report, values = salvage(logs)
    assert (values[""], list_named(report, "certain")) == (["a", "b"], [])


@pytest.mark.parametrize("has_same_size", [True, False])
def test_a_commit_that_a_restored_topic_lacks_fills_no_later_hole(has_same_size, logs, tmp_path):
    with run_teller(logs) as teller:
        teller.transfer([0])
    copy(logs / "debits", tmp_path / "debits")
    with run_teller(logs) as teller:
        teller.transfer([1])
    _, frames = list_frames(logs, "debits")
    shutil.rmtree(logs / "debits")
    copy(tmp_path / "debits", logs / "debits")
    with run_teller(logs) as teller:
        teller.publish("debits", pad_like(frames[2:]) if has_same_size else "xy")
        teller.transfer([2])
    # With the same size, only the remains of the first record tell the two apart.
    zero_frames(logs, "debits", range(2, 4), spared=60 if has_same_size else 4)
    report, values = salvage(logs)
    assert (values[""], report.complete) == (["0=-10", "2=-12"], False)
    assert list_named(report, "certain") == [("teller", 1)]


def test_a_sibling_partition_shows_that_a_lost_segment_had_other_records(logs, tmp_path):
    with run_teller(logs) as teller:
        teller.storage.alter_topic("debits", {"partitions": 2})
        teller.commit("teller", debits="first", debits_1="first")
    copy(logs / "debits", tmp_path / "debits")
    with run_teller(logs) as teller:
        teller.commit("teller", debits="undone", debits_1="undone")
    shutil.rmtree(logs / "debits")
    copy(tmp_path / "debits", logs / "debits")
    with run_teller(logs) as teller:
        for values in ("xy", "z"):
            teller.storage.partition("debits", 0).roll()
            teller.publish("debits", values)
    (logs / "debits" / layout.segment_log(0, 2)).unlink()
    assert salvage(logs)[1][""] == ["first", "z"]


@pytest.mark.parametrize(
    ("shared", "certainty"),
    [("later", "certain"), ("after a compaction", "certain"), ("earlier", "possible")],
)
def test_a_shared_commit_can_rule_out_a_branch(shared, certainty, logs):
    with run_teller(logs) as teller:
        teller.commit("worker", debits="kept")
        teller.commit("worker", audit="replaces that state")
        teller.storage.compact_journal()
        teller.commit("auditor", audit="earlier")
        teller.commit("worker", debits="lost")
        if shared == "later":
            teller.commit("auditor", audit="later")
        if shared != "after a compaction":
            teller.storage.compact_journal()
    cut_unnoticed(logs, "debits", 2)
    assert list_named(salvage(logs)[0], certainty) == [("worker", 2)]


def test_the_copies_are_saved_if_the_logs_are_wholly_gone(logs):
    with run_teller(logs) as teller:
        teller.commit("teller", debits="only")
    shutil.rmtree(logs / "debits")
    report, values = salvage(logs)
    assert (values, list_named(report, "possible")) == ({"doubtful": ["only"]}, [("teller", 0)])


def test_a_journal_whose_commits_have_all_expired_is_not_called_foreign(logs):
    with run_teller(logs) as teller:
        teller.commit("weekly", debits="expired")
        for values in ("a", "b", "c"):
            teller.storage.partition("debits", 0).roll()
            teller.publish("debits", [values] * 2)
        os.utime(logs / "debits" / layout.segment_log(0, 0), (1, 1))
        teller.storage.alter_topic("debits", {"retention_hours": 24})
        assert teller.storage.retain("debits", 0).removed == (0,)
    (logs / "debits" / layout.segment_log(0, 4)).unlink()
    (logs / "debits" / layout.producers_file_name(0)).unlink()  # as if it had forgotten the ID
    assert "another history" not in str(verdict_document(logs)["incidents"])


def test_a_journal_from_before_a_recovery_names_and_offers_nothing(logs, tmp_path):
    with run_teller(tmp_path / "earlier") as teller:
        teller.transfer(range(3))
    with run_teller(logs) as teller:
        teller.publish("debits", ["0=-10", "1=-11", "2=-12"])
        teller.publish("credits", ["0=10", "1=11", "2=12"])
    shutil.copy(tmp_path / "earlier" / layout.JOURNAL, logs)
    report, values = salvage(logs)
    assert (list(values), report.complete) == ([""], False)
    assert {it.certainty for it in report.incomplete_transactions} == {"unknown"}
    document = verdict_document(logs)
    assert {it["certainty"] for it in document["incomplete_transactions"]} == {"unknown"}
    assert "may be from another history" in document["incidents"][0]["text"]
    assert document["remedy"] == "rebuild"


def test_logs_without_any_commit_of_the_journal_may_be_older_copies(logs, tmp_path):
    with run_teller(logs) as teller:
        teller.publish("debits", ["before"])
        teller.publish("audit", ["whole"])
    shutil.copytree(logs / "debits", tmp_path / "debits")
    with run_teller(logs) as teller:
        teller.commit("teller", debits="lost1 lost2")
    shutil.rmtree(logs / "debits")
    shutil.copytree(tmp_path / "debits", logs / "debits")
    document = verdict_document(logs)
    assert "may be from another history" in document["incidents"][0]["text"]
    assert figures(document) == {("debits", "possibly_missing"): ("unknown", None)}


def test_a_commit_after_the_recovery_does_not_make_the_earlier_journal_true(logs, tmp_path):
    with run_teller(tmp_path / "earlier") as teller:
        teller.transfer(range(3))
    with run_teller(logs) as teller:
        for topic, sign in (("debits", -1), ("credits", 1)):
            restored = Record(producer_id=RESTORE_PRODUCER.encode(), key=b"key")
            records = [
                replace(restored, sequence=n + 1, payload=b"%d=%d" % (n, sign * (10 + n)))
                for n in range(3)
            ]
            teller.storage.publish(topic, 0, records)
    shutil.copy(tmp_path / "earlier" / layout.JOURNAL, logs)
    with run_teller(logs) as teller:
        teller.transfer([3])
    report, values = salvage(logs)
    assert values == {"": ["0=-10", "1=-11", "2=-12", "3=-13"]}
    assert {it.certainty for it in report.incomplete_transactions} == {"unknown"}


@pytest.mark.slow
@pytest.mark.parametrize("name", ["teller", "teller{}"])
def test_a_running_broker_does_not_hide_a_lost_marker(name, logs):
    with run_teller(logs) as teller:
        teller.transfer(range(2), name)
        teller.commit(name.format(1), audit="so that no last state has the debit")
    cut_unnoticed(logs, "debits", 3)
    with run_teller(logs) as teller:
        teller.transfer([2], name)
        document = verdict_document(logs)
    assert document["data_may_be_missing"]
    assert document["remedy"] == "rebuild"


@pytest.mark.parametrize(("offset", "is_warned"), [(2, False), (4, True)])
def test_the_steps_name_a_group_that_is_past_reused_offsets(offset, is_warned, logs):
    with run_teller(logs) as teller:
        teller.transfer(range(2))
        teller.storage.register_group("notify", "debits", 1)
        teller.storage.commit_offsets("notify", "debits", {0: offset})
    cut_unnoticed(logs, "debits", 2)
    with run_teller(logs) as teller:
        teller.transfer([2])
    steps = " ".join(step["text"] for step in verdict_document(logs)["way_out"])
    assert ('If "notify" had already read the lost records' in steps) == is_warned
    assert "you have already repaired" in steps


@pytest.mark.parametrize("name", ["teller", "teller{}"])
@pytest.mark.parametrize("abandoned", [range(1, 3), range(1, 5)])
def test_the_journal_of_an_abandoned_branch_changes_nothing(name, abandoned, logs, tmp_path):
    with run_teller(logs) as teller:
        teller.transfer([0], name)
    with run_teller(copy(logs, tmp_path / "branch")) as teller:
        teller.transfer(abandoned, name)
    with run_teller(logs) as teller:
        teller.transfer([7, 8], name)
    shutil.copy(tmp_path / "branch" / layout.JOURNAL, logs)
    zero_frames(logs, "credits", [1], spared=4)
    report, values = salvage(logs)
    assert values == {"": ["0=-10", "7=-17", "8=-18"]}
    assert {it.certainty for it in report.incomplete_transactions} <= {"unknown"}


async def abort(engine, name, debits):
    state = engine.coordinator.initialise(name)
    owner = Owner(name, state.producer, state.epoch)
    engine.coordinator.begin(owner)
    for number, value in enumerate(debits, 1):
        engine.coordinator.stage_record(owner, StageRequest(number, "debits", 0, "key", value), 0)
    engine.coordinator.abort(owner)


def is_journal_disowned(logs):
    return "another history" in str(verdict_document(logs)["incidents"])


@pytest.mark.parametrize("aborted", [[], ["ours"], ["theirs"]])
def test_an_abort_in_another_history_drops_no_committed_record(aborted, logs, tmp_path):
    with run_teller(tmp_path / "other") as teller:
        teller.storage.run(abort(teller.storage.inner, "teller", aborted))
    with run_teller(logs) as teller:
        teller.commit("teller", debits="ours")
    shutil.copy(tmp_path / "other" / layout.JOURNAL, logs)
    assert salvage(logs)[1] == {"": ["ours"]}
    assert is_journal_disowned(logs)


@pytest.mark.parametrize("shared", [[], ["shared"]])
def test_one_differing_record_does_not_excuse_a_journal_of_another_history(shared, logs, tmp_path):
    """Without a shared commit it is another store's journal, and with one an abandoned branch's."""
    with run_teller(logs) as teller:
        for value in shared:
            teller.commit("first", debits=value, credits=value)
    with run_teller(copy(logs, tmp_path / "other")) as teller:
        teller.commit("teller", debits="theirs")
        teller.commit("worker", credits="theirs")
    with run_teller(logs) as teller:
        teller.commit("teller", debits="ours")
        teller.commit("teller", debits="later")
    shutil.copy(tmp_path / "other" / layout.JOURNAL, logs)
    assert salvage(logs)[1] == {"": [*shared, "ours", "later"]}
    assert is_journal_disowned(logs)


@pytest.mark.parametrize("proof", ["equal record", "checkpoint"])
def test_a_changed_record_and_a_loss_do_not_disown_the_true_journal(proof, logs):
    with run_teller(logs) as teller:
        teller.commit("teller", debits="right", credits="kept lost")
    path, _ = list_frames(logs, "debits")
    path.write_bytes(path.read_bytes().replace(b"right", b"sight"))
    for checksums in logs.glob("*/*.crc"):
        checksums.unlink()
    if proof == "checkpoint":
        zero_frames(logs, "credits", [0, 1])
    else:
        cut_unnoticed(logs, "credits", 1)
    assert salvage(logs)[1]["doubtful"] == ["sight", "right"]
    assert not is_journal_disowned(logs)


@pytest.fixture
def started_by_0_9_0(tmp_path):
    """Five transfers were made, and debits/0 was cut. Then 0.9.0 started, and made one more."""
    unpack_tar(Path(__file__).parents[2] / "stored/0.9.0/restarted.tar.xz", tmp_path)
    return tmp_path


def test_a_debit_stays_although_the_offset_of_its_marker_was_reused(started_by_0_9_0):
    report, values = salvage(started_by_0_9_0 / "lost-marker")
    assert values == {"": [f"{n}={-10 - n}" for n in range(6)]}
    assert {it.certainty for it in report.incomplete_transactions} == {"unknown"}
    assert not report.complete  # other records may have followed the marker


def test_another_partition_proves_that_debit_without_the_journal(started_by_0_9_0):
    with run_teller(started_by_0_9_0 / "lost-marker") as teller:
        teller.storage.compact_journal()
    report, values = salvage(started_by_0_9_0 / "lost-marker")
    assert values == {"": [f"{n}={-10 - n}" for n in range(6)]}
    assert list_named(report, "possible") == [("teller", 4)]


def test_commits_whose_offsets_were_reused_are_named(started_by_0_9_0):
    logs = started_by_0_9_0 / "lost-commits"
    assert run(["verdict", str(logs), "--strict"]) == 4
    report, values = salvage(logs)
    assert list_named(report, "certain") == [("teller", 3), ("teller", 4)]
    assert values["doubtful"] == ["3=-13", "4=-14"]
    entries = verdict_document(logs)["incomplete_transactions"]
    assert [it["epoch"] for it in entries if it["certainty"] == "certain"] == [3, 4]
