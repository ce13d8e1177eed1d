"""Only an update changes a live copy, and it never writes through a hard link."""

import json
import re
import shutil
import signal
from pathlib import Path

import pytest
from server.running import free_port

from backup.live.conftest import read_numbers
from cursus import layout
from cursus.backup.live.spare import Spare
from cursus.broker.blocking import BlockingRuntime
from cursus.evidence.errors import LogDirectoryError

pytestmark = pytest.mark.slow


def read_tree(root):
    return {it: it.is_file() and it.read_bytes() for it in root.rglob("*")}


def test_a_broker_refuses_a_live_copy_and_its_advice_restores_it(shop):
    shop.stop(signal.SIGKILL)
    before = read_tree(shop.folder)
    (shop.root / "alias").symlink_to(shop.backup)
    inside = ["", "current", "current/backup", "a", "a/backup", "b/backup", "b/backup/new/logs"]
    commands = set()
    for path in [shop.root / "alias", *(shop.folder / it for it in inside)]:
        with pytest.raises(LogDirectoryError, match="is a live copy") as error:
            BlockingRuntime.start(str(path))
        commands.update(re.findall("`(.*)`", str(error.value)))
    assert read_tree(shop.folder) == before
    (command,) = commands
    shop.run(f"mkdir LOG_DIR; {command}")
    assert read_numbers(shop.root / "LOG_DIR") == shop.sent["orders"]


def test_the_server_the_verdict_and_the_commands_refuse_it_alike(shop):
    config = {"log_dir": str(shop.backup), "host": "127.0.0.1"}
    config |= {it: free_port() for it in ("broker_port", "health_check_port", "exporter_port")}
    (shop.root / "broker.json").write_text(json.dumps(config))
    shutil.copytree(shop.backup / "prices", shop.backup / "old")
    before = read_tree(shop.folder)
    archive = f"cursus-storage orphan archive --log-dir {shop.backup} --topic old --archive-dir old"
    for command in (
        "cursus serve --config broker.json",
        f"inspect-db verdict {shop.backup} --config broker.json",
        archive,
        f"{archive} --dry-run",
        f"cursus-storage links separate --log-dir {shop.backup}",
        f"cursus keep-record {shop.backup} --unmatched",
    ):
        said = shop.run(command, allowed=[1])
        assert "is a live copy, which only its updates may change" in " ".join(said.split())
    assert read_tree(shop.folder) == before
    shutil.rmtree(shop.backup / "old")
    shop.copy.update()


def test_a_broker_refuses_a_copy_during_its_first_update(shop, monkeypatch):
    (shop.root / "new").mkdir()
    copy = type(shop.copy)(str(shop.logs), str(shop.root / "new"))
    finish = Spare.finish

    def start_and_finish(*arguments):
        with pytest.raises(LogDirectoryError, match="first update has not finished"):
            BlockingRuntime.start(str(shop.root / "new/a/backup"))
        monkeypatch.undo()
        finish(*arguments)

    monkeypatch.setattr(Spare, "finish", start_and_finish)
    copy.update()
    assert Spare.finish is finish


def test_a_broker_starts_on_a_backup_of_a_live_copy_whatever_its_name(shop):
    shop.run("mkdir a; cursus backup --log-dir live/current/backup -o a/backup")
    assert read_numbers(shop.root / "a/backup") == shop.sent["orders"]


def test_updates_leave_a_linked_copy_of_the_live_copy_alone(shop):
    shop.run("cp -al live linked")
    before = read_tree(shop.root / "linked")
    for _ in range(2):
        shop.send("orders")
        shop.copy.update()
    assert read_tree(shop.root / "linked") == before
    shop.read_copy()


def test_the_updates_go_on_after_hard_links_were_separated(shop):
    shop.stop()
    shop.run("cp -al logs linked")
    shop.start()
    written = shop.list_logs("orders")[-1], shop.logs / layout.JOURNAL
    assert [file.stat().st_nlink for file in written] == [2, 2]  # only a change copies a file
    shop.send("orders", 2)
    shop.transact()
    assert [file.stat().st_nlink for file in written] == [1, 1]
    shop.copy.update()
    shop.run_frozen("cp -al logs linked-while-open")
    shop.send("orders", 2)
    shop.copy.update()
    assert shop.restore() == shop.sent["orders"]


def test_no_update_overwrites_the_side_of_a_first_update_that_a_broker_has_used(shop):
    shop.run(f"rm -rf live/current live/b; touch live/a/backup/{layout.LOG_DIR_LOCK}")
    assert "a broker or a repair has used" in shop.run(
        "cursus backup --log-dir logs --update live", [1]
    )


def test_a_side_that_an_earlier_release_has_used_opens_and_the_manual_moves_it(shop):
    shop.stop()
    (shop.backup / layout.LOG_DIR_LOCK).touch()
    own_dir, shop.logs = shop.logs, shop.backup
    shop.start()
    shop.send("orders", 2)
    shop.stop()
    manual = Path(__file__).parents[3].joinpath("docs/rare-repairs.md").read_text()
    section = manual.partition("## A broker has started on a live copy")[2].partition("\n## ")[0]
    commands = "\n".join(re.findall("^    (.*)", section, re.MULTILINE))
    (shop.backup / layout.CHECKSUM_LIST).unlink()
    shop.run(f"rm -rf {own_dir}; mkdir logs; copy=live dir=logs\n{commands}")
    assert read_numbers(own_dir) == shop.sent["orders"]
