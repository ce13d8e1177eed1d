"""Backups from before a renumbering recovery, which operators pass together with newer ones."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest
from support.rides import FIRST, bill, copy, figures, translating, verdict_document, zero

from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.formats.record import Record
from inspect_db.cli.program import run
from inspect_db.salvage import salvage_with_report

pytestmark = pytest.mark.slow


def publish(logs, *values):
    with BlockingRuntime.start(str(logs)) as runtime:
        runtime.storage.publish("rides", 0, [Record(payload=value) for value in values])


def recover(source, target):
    with translating():
        assert run(["recover", str(source), "-o", str(target), "--no-commit-offsets"]) == 0
    (target / layout.CHECKSUM_LIST).unlink()
    return target


@pytest.fixture(scope="module")
def backups(history, tmp_path_factory):
    """``old`` and ``new`` precede a recovery, ``first`` follows it, and ``second`` another one."""
    root = tmp_path_factory.mktemp("backups")
    for name in ("old", "new"):
        copy(history / name, root / name)
    publish(copy(root / "old", root / "abandoned"), b"on a branch")
    with BlockingRuntime.start(str(root / "other cluster")) as runtime:
        runtime.storage.create_topic("rides", {"partitions": 1})
        runtime.storage.register_group("billing", "rides", 1)
    publish(root / "other cluster", b"ride-0", b"elsewhere")
    publish(recover(root / "new", root / "first"), b"after the first")
    publish(recover(root / "first", root / "second"), b"after the second")
    return root


@pytest.fixture
def recovered(backups, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    publish(logs := copy(backups / "first", tmp_path / "logs"), b"after the backup")
    return logs


def forget_times(backup):
    subprocess.run(["cp", "-r", backup, "without times"], check=True)
    return Path("without times").resolve()


def pack(backup):
    subprocess.run(["tar", "czSf", "old.tar.gz", "-C", backup.parent, backup.name], check=True)
    return Path("old.tar.gz").resolve()


def judge(logs, *backups):
    document = verdict_document(logs, *backups)
    return document["data_may_be_missing"], [item["kind"] for item in document["offers"]]


@pytest.mark.parametrize("transport", [Path, forget_times, pack])
def test_an_old_backup_beside_a_newer_one_is_not_used(recovered, backups, transport):
    old = transport(backups / "old")
    assert judge(recovered, old, backups / "first") == (False, ["unused_backup"])


def test_one_line_names_all_old_backups_and_the_recovery_is_complete(recovered, backups, capsys):
    zero(recovered / FIRST, 3, 4)
    paths = [backups / name for name in ("old", "abandoned", "first")]
    sentence = f"{paths[0]}, {paths[1]} were not used, because they predate an earlier recovery"
    document = verdict_document(recovered, *paths)
    (unused,) = document["offers"]
    assert (unused["text"], unused["command"]) == (f"{sentence}.", None)
    assert figures(document) == {("rides", "recoverable"): ("exact", 2)}
    options = [f"--fill-from={path}" for path in paths]
    assert run(["recover", str(recovered), "-o", "again", *options]) == 0
    assert "RECOVERED COMPLETELY" in capsys.readouterr().out
    assert sentence in Path("again-report.json").read_text()


def test_an_old_backup_alone_still_fails_the_strict_verdict(recovered, backups):
    assert run(["verdict", "--strict", str(recovered), f"--fill-from={backups / 'old'}"]) == 4


def test_backups_from_before_each_of_two_recoveries_are_not_used(recovered, backups):
    paths = [backups / name for name in ("old", "first", "second")]
    assert judge(copy(backups / "second", Path("later")), *paths) == (False, ["unused_backup"])


def test_a_backup_of_a_later_recovery_still_warns_after_a_rollback(recovered, backups):
    warns, kinds = judge(recovered, backups / "first", backups / "second")
    assert (warns, "unused_backup" in kinds) == (True, False)


def test_a_backup_of_another_cluster_still_warns(recovered, backups):
    assert judge(recovered, backups / "other cluster", backups / "first") == (
        True,
        ["other_history"],
    )


@pytest.mark.parametrize("work", ["publish", "bill", "new topic"])
@pytest.mark.parametrize("has_times", [True, False])
def test_a_broker_that_went_on_beside_the_recovered_one_still_warns(
    recovered, backups, work, has_times
):
    with BlockingRuntime.start(str(other := copy(backups / "new", Path("other")))) as runtime:
        if work == "bill":
            bill(runtime.storage, 15)
        else:
            topic = "rides" if work == "publish" else "tips"
            runtime.storage.create_topic(topic, {"partitions": 1})
            runtime.storage.publish(topic, 0, [Record(payload=b"only here")])
    for path in () if has_times else other.rglob("*"):
        os.utime(path, (1, 1))
    assert judge(recovered, other, backups / "first") == (True, ["other_history"])


def test_an_old_backup_supplies_no_groups_or_settings(recovered, backups):
    old = copy(backups / "old", Path("old").resolve())
    (recovered / layout.MANIFEST).unlink()
    shutil.rmtree(recovered / layout.INTERNAL_TOPIC)
    alone = salvage_with_report(str(recovered), "alone", fill_from=[str(backups / "first")])
    both = salvage_with_report(str(recovered), "both", fill_from=[str(old), str(backups / "first")])
    assert both.notes == (
        *alone.notes,
        f"{old} was not used, because it predates an earlier recovery",
    )
    for field in (
        "groups",
        "fallback_positions",
        "topics",
        "access",
        "other_policies",
        "partitions",
    ):
        assert getattr(both, field) == getattr(alone, field)


def test_an_empty_directory_gets_the_newer_backup_although_the_old_one_looks_newer(
    recovered, backups
):
    Path("empty").mkdir()
    document = verdict_document("empty", backups / "first", forget_times(backups / "old"))
    assert any(str(backups / "first") in (it["command"] or "") for it in document["way_out"])
    assert [it["kind"] for it in document["offers"]] == ["unused_backup"]


def test_an_empty_disk_gets_the_later_history_whatever_the_file_times(recovered, backups):
    old = forget_times(backups / "abandoned")
    Path("empty").mkdir()
    steps = verdict_document(Path("empty").resolve(), old, recovered)["way_out"]
    assert f" --with {recovered} " in " ".join(step["command"] or "" for step in steps)
