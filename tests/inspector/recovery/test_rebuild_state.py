"""What a rebuild makes of the topics, the groups and the journal.

In ``support.rides``, each of 15 transactions of the ID ``bill`` has written one payment and its
marker, and has committed the next ride for ``billing``. ``notify`` has committed 8 and 13.
"""

import os
import shutil
import time
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest
from support.repairs import open_storage, repair
from support.rides import FIRST, PAYMENTS, copy, history, logs, swap, zero

from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.broker.machine import this_machine
from cursus.evidence.backup_validation import validate_backup
from cursus.evidence.directory import LogDirectory
from cursus.formats.consumer_offsets import keys
from cursus.formats.metadata.access_risks import is_closed
from cursus.formats.metadata.journal import Message, StagedOffset, StagedRecord
from cursus.formats.record import Record
from cursus.formats.recovery.expectations import Expectations, ExpectedGroup, ExpectedTopic
from cursus.replay import startup
from inspect_db.failure import Failure
from inspect_db.recovery.rebuild import plan_rebuild
from inspect_db.salvage.run import open_salvage

__all__ = ["history", "logs"]  # fixtures

NEW = Path("new")


@contextmanager
def engine(log_dir):
    with BlockingRuntime.start(str(log_dir)) as runtime:
        yield runtime.storage


def check(log_dir):
    with LogDirectory.at(str(log_dir)) as directory:
        return startup.plan(directory)


def rebuild(log_dir, *backups, expected=None):
    """Return the plan and the startup check of its result, which must have no warning."""
    NEW.mkdir()
    with open_salvage(str(log_dir), fill_from=[*map(str, backups)], may_rebuild=True) as salvage:
        saved = salvage.directory.save_left_out(None)
        planned = plan_rebuild(salvage.directory, saved, expected, {})
        planned.write(NEW)
    planned.verify(result := check(NEW))
    with LogDirectory.at(str(NEW)) as directory:
        assert validate_backup(directory, result).problem is None
    assert [it.message for it in result.findings if it.severity != "info"] == []
    assert "committed_offset_behind_journal" not in {it.code for it in result.findings}
    return planned, result


def describe_group(planned, result, name):
    """Return the epoch, the offset and revision in ``rides``, and whether the group repeats."""
    state = result.consumers.groups[name]
    repeats = next(it.repeats for it in planned.groups if it.name == name)
    offset = state.offsets.get("rides", {}).get(0, 0)
    return state.epoch, offset, state.revisions.get("rides", 0), bool(repeats)


def destroy_last_record(log_dir, key):
    path = log_dir / layout.INTERNAL_TOPIC / layout.segment_log(keys.partition_of(key, 4), 0)
    data = path.read_bytes()
    zero(path, *[data[: data.rindex(key.encode())].count(b"cursus.consumer.")] * 2)


def begin(log_dir, *states, commit=("rides", "notify", 14)):
    """Stage the payment ``late`` for the ID ``late``, and a group's offset in a topic."""
    now = this_machine().moment()
    state = {"id": "late", "producer": "txn-late", "created_at": now, "updated_at": now}
    state["messages"] = [StagedRecord("payments", 0, Message("txn-late", 1, payload="late"))]
    state["offsets"] = [StagedOffset(*commit[:2], "m", 1, 0, commit[2], 1)]
    with engine(log_dir) as storage:
        for revision, name in enumerate(states, 1):
            storage.journal_append(state | {"state": name, "revision": revision})


def test_damage_elsewhere_changes_neither_the_manifest_nor_the_groups_nor_the_journal(logs):
    begin(logs, "open")
    zero(logs / FIRST, 3, 4)
    planned, _ = rebuild(logs)
    names = [it.relative_to(logs) for it in logs.glob(f"{layout.INTERNAL_TOPIC}/*.log")]
    for name in (layout.MANIFEST, layout.JOURNAL, *names):
        assert (NEW / name).read_bytes() == (logs / name).read_bytes(), name
    assert [it.repeats for it in planned.groups] == [None, None]


def test_a_group_whose_last_commit_is_lost_keeps_its_epoch_and_repeats(logs):
    destroy_last_record(logs, keys.offset_key("notify", "rides"))
    assert describe_group(*rebuild(logs), "notify") == (1, 8, 1, True)


def test_the_journal_supplies_a_lost_commit_of_a_transaction(logs):
    destroy_last_record(logs, keys.offset_key("billing", "rides"))
    assert describe_group(*rebuild(logs), "billing")[:3] == (1, 15, 15)


def test_a_lost_registration_comes_back_with_its_epoch(logs):
    destroy_last_record(logs, keys.group_key("notify"))
    assert describe_group(*rebuild(logs), "notify")[:3] == (1, 13, 2)


def test_groups_that_only_a_backup_has_come_back(logs, history):
    shutil.rmtree(logs / layout.INTERNAL_TOPIC)
    _, offset, _, repeats = describe_group(*rebuild(logs, history / "old"), "notify")
    assert (offset, repeats) == (8, True)


def test_a_pattern_group_drops_the_offsets_of_a_topic_that_is_gone(logs):
    with engine(logs) as storage:
        storage.register_group("all", "r*", 1)
        storage.register_group("early", "refunds", 1)
        storage.commit_offsets("all", "rides", {0: 7})
        storage.commit_offsets("all", "refunds", {0: 9})
    planned, result = rebuild(logs)
    assert result.consumers.groups["all"].offsets == {"rides": {0: 7}}
    assert planned.left_out == ("group early, because its topic refunds is gone",)


@pytest.mark.parametrize("evidence", ["file times", "checksums", "backup", "none"])
@pytest.mark.parametrize("new_records", [0, 2])
def test_a_group_beyond_an_older_log_skips_no_new_record(logs, history, new_records, evidence):
    later = time.time_ns() + 5 * 10**9  # the checksums have only whole seconds
    with open_storage(logs, lambda: later) as storage:
        storage.commit_offsets("notify", "rides", {0: 28})
    swap(logs, history, "rides")
    if new_records:
        with open_storage(logs, lambda: later + 10**9) as storage:
            storage.publish("rides", 0, [Record(payload=b"new")] * new_records)
    for path in logs.glob("rides/*.log") if new_records or evidence != "file times" else ():
        os.utime(path, ns=(later + 10**9,) * 2)
    for path in logs.glob("rides/*.crc") if evidence != "checksums" else ():
        path.unlink()
    planned, result = rebuild(logs, *[history / "old"] * (evidence == "backup"))
    if evidence == "none" or (new_records and evidence == "file times"):
        expected = 3, 0, 0, True
    else:
        expected = (3, 20, 1, True) if new_records else (1, 28, 3, False)
    assert describe_group(planned, result, "notify") == expected
    assert describe_group(planned, result, "billing") == (1, 15, 15, False)
    assert result.partitions["rides", 0].log.next_offset > 10_000_000


def test_records_that_a_backup_brings_back_below_an_offset_are_named(logs, history):
    zero(logs / FIRST, 8, 9)
    planned, _ = rebuild(logs, history / "old")
    assert [(it.group, it.first, it.last) for it in planned.passed_records] == [("notify", 8, 9)]


def test_only_a_commit_that_has_lost_a_record_leaves_the_journal(logs):
    with engine(logs) as storage:
        storage.compact_journal()  # so nothing can put the early payments back
    begin(logs, "open", "committing")
    zero(logs / PAYMENTS, 2, 2)
    _, result = rebuild(logs)
    bill, late = result.journal.transactions.values()
    assert (bill.epoch, bill.state, bill.messages[0].message.payload) == (14, "committed", "pay-14")
    assert (late.state, result.consumers.groups["notify"].offsets) == (
        "committed",
        {"rides": {0: 14}},
    )


def test_a_decided_commit_drops_an_offset_that_its_group_must_not_get(logs):
    with engine(logs) as storage:
        storage.register_group("audit", "payments", 1)
        storage.commit_offsets("audit", "payments", {0: 30})  # the end of the log
    begin(logs, "open", "committing", commit=("payments", "audit", 31))
    _, result = rebuild(logs)
    assert result.journal.transactions["late"].state == "committed"
    assert result.consumers.groups["audit"].offsets == {"payments": {0: 30}}


def test_commits_that_a_log_has_lost_are_not_reported_for_ever(logs, history):
    swap(logs, history, "payments")
    with engine(logs) as storage:
        storage.publish("payments", 0, [Record(payload=b"new")])
    _, result = rebuild(logs)
    bill = result.journal.transactions["bill"]
    assert (bill.epoch, bill.state, len(bill.offsets)) == (14, "committed", 1)
    assert [it.epoch for it in result.journal.superseded][:10] == [*range(10)]


@pytest.mark.parametrize("accident", ["deleted", "older", "zeroed"])
def test_a_retried_commit_gets_the_true_answer_although_frames_are_lost(logs, history, accident):
    begin(logs, "open")
    path = logs / layout.JOURNAL
    data = path.read_bytes()
    if accident == "deleted":
        path.unlink()
    elif accident == "older":
        shutil.copy(history / "old" / layout.JOURNAL, path)
    else:
        first = data.index(b'"epoch":14')
        last = data.rindex(b'"epoch":14') + 1
        path.write_bytes(data[:first] + bytes(last - first) + data[last:])
    _, result = rebuild(logs)
    states = {name: (it.epoch, it.state) for name, it in result.journal.transactions.items()}
    late = {"late": (0, "aborted")} if accident == "zeroed" else {}
    assert states == {"bill": (14, "committed"), **late}


def test_an_open_transaction_is_aborted_if_a_backup_shows_that_it_had_staged_more(logs):
    backup = copy(logs, Path("backup"))
    begin(logs, "open")
    begin(backup, "open", "open")
    assert rebuild(logs, backup)[1].journal.transactions["late"].state == "aborted"


@pytest.mark.parametrize("has_backup", [False, True])
def test_files_without_their_epoch_get_a_new_one_unless_a_backup_proves_it(logs, has_backup):
    with engine(logs) as storage:
        storage.truncate_topic("rides", 1)
        storage.publish("rides", 0, [Record(payload=b"after")] * 5)
        storage.register_group("notify", "rides", 1)
        storage.commit_offsets("notify", "rides", {0: 4})
    backups = [copy(logs, Path("backup"))] * has_backup
    (logs / "rides" / layout.LIFECYCLE_EPOCH).unlink()
    planned, result = rebuild(logs, *backups)
    epoch = result.manifest.by_name["rides"].lifecycle_epoch
    offset = describe_group(planned, result, "notify")[1]
    expected = (2, 4, ()) if has_backup else (3, 0, ("rides",))
    assert (epoch, offset, planned.renewed_topics) == expected


def test_an_unfinished_truncation_is_finished(logs):
    after = copy(logs, Path("after"))
    with engine(after) as storage:
        storage.truncate_topic("rides", 1)
    shutil.copy(after / layout.MANIFEST, logs)
    shutil.copy(
        after / "rides" / layout.LIFECYCLE_EPOCH, logs / "rides" / layout.LIFECYCLE_EPOCH_TEMP
    )
    planned, result = rebuild(logs)
    assert result.manifest.by_name == check(after).manifest.by_name
    assert (result.partitions["rides", 0].log.next_offset, planned.groups) == (0, ())


def test_an_outdated_manifest_takes_the_epoch_of_the_files_and_orphans_are_closed(logs):
    manifest = (logs / layout.MANIFEST).read_bytes()
    with engine(logs) as storage:
        storage.truncate_topic("rides", 1)
        storage.create_topic("later", {"partitions": 2, "event_sourcing": True})
        storage.append_event("later", 1, Record(key=b"a", payload=b"e", aggregate_version=1))
    (logs / layout.MANIFEST).write_bytes(manifest)
    for folder in (it for it in (logs / "later").iterdir() if it.is_dir()):
        shutil.rmtree(folder)
    planned, result = rebuild(logs)
    later, rides = (result.manifest.by_name[it] for it in ("later", "rides"))
    assert (rides.lifecycle_epoch, planned.renewed_topics) == (2, ())
    assert (later.partitions, later.event_sourcing, is_closed(later.policy)) == (2, True, True)


def test_expectations_change_and_add_but_drop_no_record(logs):
    topics = (ExpectedTopic("rides", 1, idempotent=True), ExpectedTopic("news", 2))
    _, result = rebuild(logs, expected=Expectations(topics, (ExpectedGroup("reader", "news"),)))
    revisions = {name: it.revision for name, it in result.manifest.by_name.items()}
    assert [revisions[it] for it in ("rides", "payments", "news")] == [2, 1, 1]
    assert result.consumers.groups["reader"].partition_count == 2
    shutil.rmtree(NEW)
    with pytest.raises(Failure, match="carts holds events"):
        rebuild(logs, expected=Expectations((ExpectedTopic("carts", 1),)))


def test_a_store_without_topics_is_rebuilt(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with engine("empty"):
        Path("empty", layout.JOURNAL).write_bytes(b"x" * 99)
    assert repair("--log-dir empty --archive archive --execute --accept-loss")[0] == 0
    assert [*check("empty").manifest.by_name] == [layout.INTERNAL_TOPIC]


def test_a_result_that_differs_from_the_plan_is_refused(logs):
    planned, result = rebuild(logs)
    begin(logs, "open")
    with engine(logs) as storage:
        storage.alter_topic("rides", {"retention_hours": 1})
        storage.commit_offsets("notify", "rides", {0: 14})
    other = check(logs)
    for part, text in (
        ("manifest", "the planned definition of rides"),
        ("consumers", "the group notify does not have its offsets"),
        ("journal", 'the transaction "late"'),
    ):
        with pytest.raises(Failure, match=text):
            planned.verify(replace(result, **{part: getattr(other, part)}))
