"""A series goes on after `cursus repair`, but not after a restore that only looks like one."""

import os
from pathlib import Path

import pytest
from support.broker_process import BrokerProcess
from support.repairs import (
    ACTIVE,
    SECOND,
    change,
    here,
    made,
    open_storage,
    overwrite,
    repair,
    send,
)

from backup.series.nights import Nights, spare_processes
from cursus.backup.live.update import LiveCopy
from cursus.backup.replace import replacement
from inspect_db.cli.program import run

__all__ = ["here", "made"]  # fixtures

pytestmark = pytest.mark.slow


@pytest.fixture
def nights(here, monkeypatch):
    """The first night is good."""
    spare_processes(monkeypatch)
    nights = Nights(here)
    nights.log_dir = here / "log"
    assert nights.run() == "good"
    return nights


def send_more(*numbers):
    with open_storage() as storage:
        send(storage, numbers)


@pytest.mark.parametrize("damage", [lambda: change(SECOND, 12), lambda: os.truncate(SECOND, 0)])
def test_the_night_after_the_printed_repair_is_good(nights, damage):
    damage()
    assert [nights.run(), nights.run()] == ["suspect", "suspect"]
    nights.repair()
    send_more(30)
    assert nights.run() == "good", nights.output
    assert "The damage in 2.suspect, 3.suspect is repaired." in nights.output
    assert [nights.run(), nights.run()] == ["good", "good"]
    assert nights.names() == "5 6"


def test_a_restore_of_the_last_good_backup_is_no_repair(nights):
    """Only the suspect backup has the order of the second day."""
    send_more(30)
    change(SECOND, 12)
    assert nights.run() == "suspect"
    with replacement("log", "backups/2030-01-01T030000Z", "archive") as checked:
        checked.execute()
    assert [nights.run() for _ in range(3)] == ["suspect"] * 3
    assert "2.suspect" in nights.names()


def test_a_repair_in_part_leaves_the_series_failing(nights):
    with open_storage() as storage:
        storage.partition("orders", 0).roll()
        send(storage, [30])
        storage.partition("orders", 0).roll()
        send(storage, [31])
    change(SECOND, 12)
    os.truncate(ACTIVE.with_name(ACTIVE.name.replace("20.", "30.")), 0)
    assert nights.run() == "suspect"
    assert repair("--log-dir log --from backups --archive archive --execute")[0] == 3
    assert nights.run() == "suspect"


def test_the_advice_passes_the_live_copy_which_alone_has_the_original(nights):
    send_more(30)
    Path("backups/live").mkdir()
    with BrokerProcess(nights.log_dir):
        LiveCopy("log", "backups/live").update()
    before = ACTIVE.read_bytes()
    change(ACTIVE, 30)
    assert nights.run() == "suspect"
    nights.repair()
    assert (ACTIVE.read_bytes(), nights.run()) == (before, "good")


def test_the_series_goes_on_after_the_repair_of_a_deleted_log(nights):
    with BrokerProcess(nights.log_dir):
        SECOND.unlink()
        assert nights.run() == "suspect"
    nights.repair()
    assert nights.run() == "good", nights.output


def test_the_history_from_backups_goes_on_after_a_repair(nights, capsys):
    """Only the first backup has the commit that compaction removes later."""
    offsets_log = max(Path("log/__consumer_offsets").glob("*.log"), key=os.path.getsize)
    overwrite(offsets_log, offsets_log.stat().st_size // 2, bytes(8))
    assert nights.run() == "suspect"
    nights.repair()
    with open_storage() as storage:
        storage.commit_offsets("billing", "orders", {0: 9})
        for (topic, number), log in storage.partitions.items():
            if topic == "__consumer_offsets":
                log.roll()
                storage.compact(topic, number)
    assert nights.run() == "good", nights.output
    assert run(["build", "log", "-o", "log.db", "--history", "backups"]) == 0
    capsys.readouterr()
    sql = "select committed_offset, backup is null from offset_revisions order by revision"
    run(["query", "log.db", "--sql", sql, "--csv"])
    assert capsys.readouterr().out.split()[-2:] == ["8,0", "9,1"]
