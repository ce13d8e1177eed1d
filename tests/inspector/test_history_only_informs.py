"""Every directory has a history of operations, which may change at any time and decides nothing."""

import json
import os
import shutil
from datetime import UTC, datetime
from pathlib import Path

import pytest
from support.database_help import rows
from support.replaced_directories import SETTINGS, files, here, made

from cursus import layout
from cursus.backup.staging import back_up
from cursus.broker.blocking import BlockingRuntime
from cursus.cli import storage
from cursus.evidence.directory import LogDirectory
from cursus.evidence.fs import listing
from cursus.evidence.refusal import find_standing_losses
from cursus.formats.history import Actor, Operation, encode
from cursus.formats.recovery import restore_history
from cursus.formats.recovery.restore_history import Restore
from inspect_db.cli.program import run
from inspect_db.load import pipeline

__all__ = ["here", "made"]  # fixtures

HISTORY, TEMPORARY = Path("log", layout.RESTORE_HISTORY), Path("log", layout.RESTORE_HISTORY_TEMP)
LINE = encode(
    [
        Operation(
            datetime(2026, 3, 2, tzinfo=UTC),
            "topic_deleted",
            topic="payroll",
            old={"partitions": 1, "read_acl": ["auditor-7"]},
            by=Actor(principal="lovelace", address="10.9.8.7"),
        ),
        Operation(
            datetime(2026, 3, 3, tzinfo=UTC),
            "orphan_archived",
            details={"archive": "/srv/shelf-seven"},
            by=Actor(account="storekeeper", sudo_user="babbage"),
        ),
    ]
)
PRIVATE = ("auditor-7", "lovelace", "10.9.8.7", "/srv/shelf-seven", "storekeeper", "babbage")
RESTORE = restore_history.append(b"", Restore(datetime(2026, 1, 2, tzinfo=UTC), None, "/a", None))


@pytest.mark.parametrize(
    ("copied", "present", "is_forgotten"),
    [
        (b"", LINE, False),
        (RESTORE, RESTORE + LINE, False),
        (RESTORE, RESTORE[:-9], False),
        (b"", LINE.replace(b'"archive"', b'"restored_at"'), False),
        (b"", None, False),
        (LINE, LINE + RESTORE, True),
    ],
    ids=["operations", "old restore", "damaged", "like a restore", "unreadable", "new restore"],
)
def test_only_a_new_restore_settles_a_loss_of_a_live_copy(copied, present, is_forgotten):
    shutil.copytree("log", "live/current/backup")
    Path("live/current/backup", HISTORY.name).write_bytes(copied)
    Path("live/refusal.json").write_text('{"mails/": "is gone"}')
    shutil.rmtree("log/mails")
    HISTORY.unlink(missing_ok=True)
    HISTORY.mkdir() if present is None else HISTORY.write_bytes(present)
    with LogDirectory.at("log") as evidence:
        losses = find_standing_losses(Path("live"), evidence)
    assert losses == ({} if is_forgotten else {"mails/": "is gone"})


@pytest.mark.slow
def test_a_recorded_deletion_does_not_excuse_an_empty_volume():
    os.mkdir("series")
    back_up("log", "series/2020-01-01T030000Z")
    shutil.rmtree("log")
    BlockingRuntime.start("log", SETTINGS).close()
    HISTORY.write_bytes(b"".join(LINE.replace(b"payroll", it) for it in (b"orders", b"mails")))
    assert run(["verdict", "log", "--fill-from", "series"]) == 4


@pytest.mark.slow
def test_an_update_beside_a_broker_waits_for_the_end_of_a_line(capsys):
    with BlockingRuntime.start("log", SETTINGS):
        for content, count in ((b"", 0), (LINE[:-9], 1), (LINE, 2)):
            HISTORY.write_bytes(content)
            assert not run(["build", "log", "-o", "a.db", "--update"])
            assert rows(Path("a.db"), "select count(*) from operations") == [(count,)]
            assert HISTORY.name not in capsys.readouterr().err
        HISTORY.write_bytes(b"\0\n" + LINE[:-9])
        assert not run(["build", "log", "-o", "a.db", "--update"])
        warning = " ".join(capsys.readouterr().err.split())
        assert f"warning: {HISTORY.name} is damaged in line 1," in warning
        assert "Delete such lines while no broker runs" in warning


def test_a_rewrite_during_a_build_is_no_finding_even_if_no_file_can_be_held(monkeypatch, capsys):
    def rewrite(_entries):
        TEMPORARY.write_bytes(LINE * 2)
        TEMPORARY.rename(HISTORY)

    monkeypatch.setattr(listing, "_count_free_slots", lambda: 0)
    monkeypatch.setattr(pipeline, "_wait_for_clock_tick", rewrite)
    with BlockingRuntime.start("log", SETTINGS):
        HISTORY.write_bytes(LINE)
        TEMPORARY.touch()
        assert not run(["build", "log", "-o", "a.db"])
    assert rows(Path("a.db"), "select code from findings where path like 'restores%'") == []
    assert rows(Path("a.db"), "select count(*) from operations") == [(4,)]
    assert HISTORY.name not in capsys.readouterr().err


def test_the_history_is_a_file_of_the_broker(capsys):
    HISTORY.write_bytes(LINE)
    assert not run(["query", "log", "files_to_back_up", "--csv"])
    assert f"{HISTORY.name},restore_history,0," in capsys.readouterr().out
    assert run(["dump", str(HISTORY)])
    assert "each line is JSON" in " ".join(capsys.readouterr().err.split())


def test_a_leftover_of_a_rewrite_spoils_no_backup():
    back_up("log", "later")
    Path("later", TEMPORARY.name).write_bytes(LINE)
    assert storage.main(["backup", "validate", "--log-dir", "later"]) == 0
    assert not run(["diff", "log", "later"])


@pytest.mark.slow
@pytest.mark.parametrize(
    "options", [[], ["--reduce", "--keep-sql=select count(*) > 0 from records"]]
)
def test_a_redacted_case_has_nothing_of_the_history(options, capsys):
    HISTORY.write_bytes(LINE)
    TEMPORARY.write_bytes(LINE)
    assert not run(["fixture", "new", "log", "case", "--into", "cases", *options])
    assert "no broker" not in capsys.readouterr().err
    text = Path("cases/case/case.json").read_text()
    assert json.loads(text)["redaction"]["entries_left_out"] == 0
    assert "restores+" not in text
    stored = b"".join(data for data, _ in files("cases").values())
    assert [it for it in (*PRIVATE, "payroll") if it.encode() in stored] == []


@pytest.mark.slow
def test_a_kept_statement_brings_nothing_of_the_history_into_a_redacted_case(capsys):
    def refuse(*statements):
        words = (f"--keep-sql={it}" for it in statements)
        assert run(["fixture", "new", "log", "case", "--into", "cases", *words])
        return " ".join(capsys.readouterr().err.split())

    HISTORY.write_bytes(LINE)
    for value in PRIVATE:
        assert f"has the literal '{value}'" in refuse(f"select 1 where '{value}' <> ''")
    assert "omits the history of operations" in refuse("select principal from operations")
    assert not run(["fixture", "new", "log", "case", "--into", "cases", "--no-redact"])
    assert "accounts, addresses and paths" in " ".join(capsys.readouterr().err.split())
