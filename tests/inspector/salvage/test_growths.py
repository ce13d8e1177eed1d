"""A growth of a group does not separate it from its backups or from the journal's commits."""

import os
import shutil
from pathlib import Path

import pytest
from support.growing_stores import Store
from support.repairs import change, open_storage, repair, send
from support.store_help import plan_of

from cursus import layout
from cursus.formats.consumer_offsets.keys import group_key, offset_key, partition_of
from inspect_db.salvage import salvage_with_report

#: The registrations and the commits of this group are in different logs.
GROUP = "mail"
REGISTRATIONS, COMMITS = (
    Path("log", layout.INTERNAL_TOPIC, layout.segment_log(partition_of(key, 4), 0))
    for key in (group_key(GROUP), offset_key(GROUP, "orders"))
)


@pytest.fixture
def grown(tmp_path, monkeypatch):
    """The group is at 5 in the backup, commits 7, and grows. Returns the logs before the growth."""
    assert REGISTRATIONS != COMMITS
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(os, "fsync", lambda _: None)
    with open_storage() as storage:
        storage.create_topic("orders", {"partitions": 1})
        storage.register_group(GROUP, "orders", 1)
        send(storage, range(15))
        storage.commit_offsets(GROUP, "orders", {0: 5})
    shutil.copytree("log", "backup")
    with open_storage() as storage:
        storage.commit_offsets(GROUP, "orders", {0: 7})
        sizes = {path: path.stat().st_size for path in (REGISTRATIONS, COMMITS)}
        storage.alter_topic("orders", {"partitions": 2})
    return sizes


def commit(offset):
    with open_storage() as storage:
        storage.commit_offsets(GROUP, "orders", {0: offset})


def overwrite_from(path, start):
    data = path.read_bytes()
    path.write_bytes(data[:start] + b"\xff" * (len(data) - start))


def salvage_offsets(*backups):
    """Return the exact offsets of partition 0, and the ones that are only safe."""
    report = salvage_with_report("log", "saved", fill_from=backups)
    safe = report.fallback_positions.groups if report.fallback_positions else ()
    return tuple(
        [it.offsets["orders"][0] for it in groups if it.offsets]
        for groups in (report.groups_with_exact_offsets, safe)
    )


def test_a_lost_commit_falls_back_to_the_offsets_of_the_growth(grown):
    commit(9)
    overwrite_from(COMMITS, grown[COMMITS])
    assert salvage_offsets("backup") == ([], [7])


def test_a_backup_from_before_the_growth_supplies_a_lost_log(grown):
    """No record is left to compare, so only the group shows that the topic is still the same."""
    shutil.rmtree("log/orders")
    report = salvage_with_report("log", "saved", fill_from=["backup"])
    assert sum(it.records for it in report.partitions if it.topic == "orders") == 15


def test_the_commits_after_a_lost_growth_are_not_taken_for_an_earlier_life(grown):
    commit(9)
    overwrite_from(REGISTRATIONS, grown[REGISTRATIONS])
    exact, safe = salvage_offsets("backup")
    assert [*exact, *safe] == [9]


def test_a_repair_knows_what_the_group_had_read_before_it_grew(grown):
    change(Path("log/orders", layout.segment_log(0, 0)), 2)
    status, output = repair("--log-dir log --from backup")
    assert status == 0, output
    assert "already past" not in output


def test_a_repair_does_not_warn_of_records_before_the_start_of_a_group(grown):
    with open_storage() as storage:
        storage.run(storage.inner.lifecycle.register_group("late", "orders", at_latest=True))
    change(Path("log/orders", layout.segment_log(0, 0)), 6)
    status, output = repair("--log-dir log --from backup")
    assert status == 0, output
    assert 'come back: "mail" (offset 6 of orders/0).' in output


@pytest.mark.parametrize(
    ("was_deleted", "effects"), [(False, ["data_missing"]), (True, [])], ids=["grown", "deleted"]
)
def test_a_commit_in_the_journal_still_counts_after_a_growth(was_deleted, effects, tmp_path):
    store = Store()
    store.add_topic("orders", 2, 10)
    store.register("billing", "orders", 1)
    store.commit("billing", "orders", [1])
    if was_deleted:
        store.delete("billing", "orders")
        store.register("billing", "orders", 2)
    else:
        store.register("billing", "orders", 2, [1], revision=1)
    store.run_transaction("worker", 0, [0], offset=4)
    log = layout.INTERNAL_TOPIC, partition_of(offset_key("billing", "orders"), 4)
    store.logs[log].pop()  # the snapshot of that commit
    store.write(tmp_path)
    findings = plan_of(tmp_path).findings
    assert [it.effect for it in findings if it.code == "committed_offset_behind_journal"] == effects
