"""The verdict on a backup leads to a restore."""

import json
import os
import re
import subprocess
from pathlib import Path

import pytest
from support.repairs import ACTIVE, SECOND, change, here, made, open_storage
from support.rides import copy, kinds, verdict_document

from cursus.backup.staging import back_up
from inspect_db.cli.program import run

__all__ = ["here", "made"]  # fixtures

MONDAY = "series/2030-01-28T030000Z"


@pytest.fixture
def show(capsys):
    def run_verdict(words):
        status = run(["verdict", *words.split()])
        text = "".join(capsys.readouterr())
        return status, " ".join(text.split()).replace(f"{os.getcwd()}/", "")

    return run_verdict


def configure(log_dir="log"):
    paths = {"log_dir": log_dir, "backup_series_dir": "series"}
    Path("broker.json").write_text(json.dumps({k: os.path.abspath(v) for k, v in paths.items()}))


def make_busy_backup():
    """The checkpoint of a busy broker lags behind its log."""
    Path("log/orders/partition_0.hwm").write_text("22\n")
    back_up("log", "busy")


def make_live_copy(site, path):
    site.run(f"mkdir {path} && systemctl start cursus")
    site.run(f"cursus backup --log-dir logs --update {path} && systemctl stop cursus")


def list_offers(document):
    return [(item["kind"], item["command"]) for item in document["offers"]]


def find_command(screen, program):
    (command,) = re.findall(rf"^ +({program} .*)$", screen, re.M)
    return command


# -- a backup ------------------------------------------------------------------------------


@pytest.mark.parametrize("backup", ["fresh", "busy"])
def test_a_healthy_backup_is_named_and_no_script_restores_it(show, backup):
    make_busy_backup()
    assert kinds(verdict_document("log")) == ["crash"]
    status, text = show(backup)
    assert (status, text[:13]) == (0, "STARTS CLEAN:")
    assert "This is a backup, so do not start a broker on it" in text
    assert text.endswith(f"cursus replace --log-dir LOG_DIR --with {backup} --archive ARCHIVE")
    assert not re.search("crashed|systemctl", text)
    document = verdict_document(backup)
    assert (document["incidents"], document["way_out"]) == ([], [])
    assert list_offers(document) == [("is_backup", None)]


@pytest.mark.slow
def test_a_live_copy_is_named_with_its_lasting_path(site, show):
    site.send("first", ["a"])
    make_live_copy(site, "live")
    _, text = show("live/current/backup --config cursus.json")
    assert "STARTS CLEAN: a broker starts on a restore of this live copy." in text
    assert "This is a live copy, so a broker refuses to start on it" in text
    assert "--log-dir logs --with live/current/backup --archive ARCHIVE --config cursus.j" in text
    assert not re.search("crashed|systemctl|If you have copied", text)


def test_an_archive_of_a_backup_must_be_unpacked(show):
    make_busy_backup()
    subprocess.run(["tar", "-czf", "busy.tgz", "busy"], check=True)
    _, text = show("busy.tgz")
    assert "This is a backup" in text
    assert "--with UNPACKED" in text
    assert "crashed" not in text


def test_the_database_of_a_backup_tells_of_no_crash(show):
    make_busy_backup()
    assert run(["build", "busy", "-o", "busy.db"]) == 0
    assert not re.search("crashed|systemctl", show("busy.db")[1])


def test_a_torn_tail_in_a_backup_still_shows_a_crash(show):
    with ACTIVE.open("ab") as log:
        log.write(b"\0\0")
    back_up("log", "torn")
    status, text = show("torn")
    assert (status, "crashed" in text, "systemctl" in text) == (3, True, False)
    assert "--with torn" in text


def test_a_suspect_backup_points_to_a_good_one(show):
    os.mkdir("series")
    os.rename("fresh", f"{MONDAY}.suspect")
    _, text = show(f"{MONDAY}.suspect")
    assert "has marked it as suspect, so prefer" in text
    assert "--config" not in text  # its name shows that it is no broker's log directory


@pytest.mark.parametrize("path", [SECOND, Path("log/orders/partition_0.hwm")])
def test_a_changed_backup_is_not_offered_for_a_restore(show, path):
    path = "fresh" / path.relative_to("log")
    if path.suffix == ".log":
        change(path, 12)
    else:
        path.write_text("22\n")
    _, text = show("fresh")
    assert "This is a backup" in text
    assert "Prefer an intact backup" in text
    assert "--with fresh " not in text


def test_a_restored_directory_is_no_backup(show):
    make_busy_backup()
    copy("busy", "restored")
    assert "If you have copied it to the broker's log directory" in show("restored")[1]
    configure("restored")
    _, text = show("restored --config broker.json")
    assert ("This is a backup" in text, "systemctl start" in text) == (False, True)
    with open_storage("restored"):
        pass
    assert "This is a backup" not in show("restored")[1]


@pytest.mark.slow
def test_a_recovered_directory_is_no_backup(show):
    assert run(["recover", "log", "-o", "new"]) == 0
    assert "This is a backup" not in show("new")[1]


@pytest.mark.slow
def test_the_printed_command_restores_the_backup(site):
    site.send("first", ["a", "b"])
    site.run("cursus backup --log-dir logs -o monday")
    site.send("first", ["c"])
    screen = site.run("inspect-db verdict monday --config cursus.json")
    assert len(screen.splitlines()) <= 30
    command = find_command(screen, "cursus replace")
    assert "Nothing was changed" in site.run(command)
    site.run(f"{command} --execute")
    assert site.ask()["offers"] == []
    site.run("systemctl start cursus")
    assert site.read("first") == ["a", "b"]


# -- an empty directory --------------------------------------------------------------------
