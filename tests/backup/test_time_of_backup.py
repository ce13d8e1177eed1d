"""The content of a backup dates it, and shows which records ``cursus replace`` would lose."""

import json
import os
import shutil
from datetime import UTC, datetime

import apsw
import pytest
from support.archives import unpack_tar
from support.database_help import rows
from support.replaced_directories import replace
from support.replaced_logs import Story, recover, write_expiring, write_story
from support.stored_databases import STORED
from support.timed_stores import START, TimedStore

import inspect_db
from cursus import layout
from cursus.backup import restore_line
from cursus.evidence.directory import LogDirectory
from cursus.replay.startup import plan
from inspect_db.db.database import read_connection
from inspect_db.salvage.backups.copies import Backup


def write_store(folder, record, commit, *, checksums=True):
    """The last record and the last commit are so many seconds after 2026-09-08T08:00:00Z."""
    store = TimedStore(folder)
    with store.running(times=checksums) as storage:
        store.write(0)
        store.write(record, partition=1)
        if commit is not None:
            store.second = commit
            storage.register_group("billing", "orders", 2)
            storage.commit_offsets("billing", "orders", {0: 1})
    return folder


def set_file_times(folder, times):
    for name, second in times.items():
        for path in folder.glob(f"{name}/*"):
            os.utime(path, (second, second))


KEPT = {"orders": START + 90, layout.INTERNAL_TOPIC: START + 60}


@pytest.mark.parametrize(
    ("record", "commit", "checksums", "file_times", "expected"),
    [
        pytest.param(90, 60, True, {}, "2026-09-08T08:01:30Z", id="cp -r, a record is last"),
        pytest.param(30, 60.25, True, {"*": 0}, "2026-09-08T08:01:00.250000Z", id="1970"),
        pytest.param(90, 60, False, KEPT, "2026-09-08T08:01:30Z", id="only files date the record"),
        pytest.param(90, 60, False, {}, "2026-09-08T08:01:00Z", id="cp -r, untimed records"),
        pytest.param(90, None, False, {}, None, id="cp -r, no time at all"),
        pytest.param(90, None, False, {"*": 0}, None, id="1970, no time at all"),
        pytest.param(10**7, None, True, {}, None, id="in the future"),
    ],
)
def test_a_restore_goes_back_to_the_last_record_or_commit(
    record, commit, checksums, file_times, expected, tmp_path, monkeypatch
):
    monkeypatch.setattr(restore_line, "read_clock", lambda: datetime(2026, 9, 9, tzinfo=UTC))
    # A float has too few digits for nanoseconds, so the fraction is a multiple of a quarter.
    monkeypatch.setattr(
        TimedStore, "_read_clock", lambda it: int((START + it.second) * 4) * 25 * 10**7
    )
    backup = write_store(tmp_path / "backup", record, commit, checksums=checksums)
    set_file_times(backup, file_times)
    log_dir = tmp_path / "logs"
    log_dir.mkdir()
    words = f"--log-dir={log_dir}", f"--with={backup}", f"--archive={tmp_path}/old", "--execute"
    status, said = replace(*words)
    assert status == 0, said
    lines = (log_dir / layout.RESTORE_HISTORY).read_text().splitlines()
    (line,) = (json.loads(it) for it in lines if "restored_at" in it)
    assert (line["went_back_to"], line["kind"]) == (expected, "restore")


def test_impossible_times_of_an_earlier_release_are_unknown(tmp_path):
    """Both in its lines, and in the databases that it has built from them."""
    unpack_tar(STORED.parent / "0.33.0/restore.tar.xz", tmp_path)
    folder = tmp_path / "restore"
    history, old = folder / "logs" / layout.RESTORE_HISTORY, folder / "restored.db"
    line = json.loads(history.read_text())
    sql = "select kind, went_back_to from restores"
    for time, expected in (
        ("1970-01-01T00:00:01.000000000Z", ("restore", None)),
        ("2040-01-01T00:00:00.000000000Z", ("restore", None)),
        ("2026-01-01T00:00:00.000000000Z", ("restore", "2026-01-01T00:00:00.000000000Z")),
        (None, ("recovery", None)),
    ):
        history.write_text(json.dumps(line | {"went_back_to": time}) + "\n")
        inspect_db.build(folder / "logs", folder / "new.db", jobs=1)
        assert rows(folder / "new.db", sql) == [expected]
        copy = shutil.copyfile(old, tmp_path / f"{time}.db")
        apsw.Connection(str(copy)).execute("update restores set went_back_to = ?", (time,))
        with read_connection(str(copy)) as migrated:
            assert migrated.execute(sql).fetchall() == [expected]


def test_the_verdict_dates_and_sorts_backups_by_their_content(tmp_path):
    found = []
    for name, second, copied_at in (("old", 0, 2 * 10**9), ("new", 86_400, 0)):
        set_file_times(write_store(tmp_path / name, second, None), {"*": copied_at})
        with LogDirectory.at(str(tmp_path / name)) as evidence:
            backup = Backup(name, evidence, plan(evidence))
            found.append((backup.recency, backup.label))
    assert [label for _, label in sorted(found)] == ["old (2026-09-08)", "new (2026-09-09)"]


def test_a_backup_is_newer_although_the_topic_of_the_last_record_is_deleted(tmp_path):
    store = TimedStore(tmp_path / "new")
    with store.running():
        store.write(0)
        store.write(100, topic="personal")
    set_file_times(store.log_dir, {".": START, "*": START, "personal": START + 100})
    shutil.copytree(store.log_dir, tmp_path / "old")
    with store.running() as storage:
        storage.delete_topic("personal")
    set_file_times(store.log_dir, {".": START + 200, "*": START})
    recency = {}
    for name in ("old", "new"):
        with LogDirectory.at(str(tmp_path / name)) as evidence:
            recency[name] = Backup(name, evidence, plan(evidence)).recency
    assert sorted(recency, key=recency.get) == ["old", "new"]


def preview(log_dir, source):
    words = f"--log-dir={log_dir}", f"--with={source}", f"--archive={log_dir}-old"
    return [line.strip() for line in replace(*words)[1].splitlines() if "afterwards" in line]


def test_the_preview_shows_a_loss_that_expired_records_outnumber(tmp_path):
    assert preview(*write_expiring(tmp_path))[1:] == [
        "orders: 30 now, 35 afterwards, but without the newest"
    ]


@pytest.mark.slow
def test_the_preview_shows_no_loss_if_a_recovery_has_renumbered_the_records(tmp_path):
    log_dir, _ = write_expiring(tmp_path)
    assert preview(log_dir, recover(log_dir)) == ["Readable records: 30 now, 30 afterwards."]


def test_the_preview_takes_a_lost_marker_for_no_truncation(tmp_path):
    log_dir, _ = write_story(tmp_path, Story("truncate"))
    backup = shutil.copytree(log_dir, tmp_path / "later")
    (log_dir / "orders" / layout.LIFECYCLE_EPOCH).unlink()
    assert preview(log_dir, backup) == ["Readable records: 40 now, 40 afterwards."]


@pytest.mark.parametrize(
    ("story", "text"),
    [
        (
            Story("truncate", checksums=False),
            "40 now, 100 afterwards, but other records replace all 40",
        ),
        (Story("recreate", pause=0), "40 now, 100 afterwards, but other records replace all 40"),
        (
            Story("recreate", 100, same_payloads=True),
            "100 afterwards, but other records replace all",
        ),
        (Story("restore"), "60 now, 100 afterwards, but other records replace the newest"),
    ],
)
def test_the_preview_shows_a_loss_that_the_counts_hide(story, text, tmp_path):
    log_dir, backup = write_story(tmp_path, story)
    _, said = replace(f"--log-dir={log_dir}", f"--with={backup}", f"--archive={tmp_path}/old")
    assert text in said
    assert 'Groups whose consumer offsets will change or be removed: "billing".' in said
