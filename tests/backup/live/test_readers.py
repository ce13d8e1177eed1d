"""Commands read one state of a live copy, while its updates go on."""

import os
import re
import sqlite3
from contextlib import closing, suppress

import pytest

from backup.live.conftest import read_numbers
from cursus.backup.live import directory
from cursus.backup.live.directory import CopyInUseError
from cursus.cli import storage
from cursus.cli.main import main as cursus
from cursus.client.sync import Client, Consumer
from cursus.evidence.directory import LogDirectory
from inspect_db.cli.program import run as inspect_db
from inspect_db.load import BuildOptions
from inspect_db.load.watch import watch

pytestmark = pytest.mark.slow
COPY = "live/current/backup"


def run_cursus(words):
    return cursus(words, standalone_mode=False) or 0


@pytest.fixture
def updates(shop, monkeypatch):
    """Try three updates whenever a command opens the first files of the copy."""
    monkeypatch.chdir(shop.root)
    monkeypatch.setattr(directory, "LOCK_SECONDS", 0)
    results, real_open = [], LogDirectory.open

    def open_slowly(self, path):
        if "/live/" in self.log_dir and not results:
            for _ in range(3):
                results.append(False)
                shop.send("orders", 5)
                with suppress(CopyInUseError):
                    shop.copy.update()
                    results[-1] = True
        return real_open(self, path)

    monkeypatch.setattr(LogDirectory, "open", open_slowly)
    return results


@pytest.mark.parametrize(
    ("program", "command"),
    [
        (storage.main, f"backup validate --log-dir {COPY}"),
        (run_cursus, f"replace --log-dir new --with {COPY} --archive old --execute"),
        (run_cursus, f"backup --log-dir {COPY} -o new"),
        (inspect_db, f"verdict {COPY} --strict"),
        (inspect_db, f"verdict logs --strict --fill-from {COPY}"),
        (inspect_db, f"recover {COPY} -o new"),
        (inspect_db, f"build logs --history {COPY} -o new.db"),
    ],
)
def test_a_command_outlasts_three_updates(shop, updates, capsys, program, command):
    sent = list(shop.sent["orders"])
    if "replace" in command:
        os.mkdir("new")
    assert program(command.split()) == 0
    assert (updates, "warning" in capsys.readouterr().err) == ([True, False, False], False)
    if os.path.exists("new"):
        assert read_numbers(shop.root / "new") == sent
    shop.copy.update()
    assert shop.restore() == shop.sent["orders"]


@pytest.mark.parametrize(
    "command",
    [
        f"verdict logs --strict --fill-from {COPY}",
        f"build logs --history {COPY} -o new.db",
    ],
)
def test_the_copy_does_not_overtake_the_directory_it_is_compared_with(
    shop, monkeypatch, capsys, command
):
    monkeypatch.chdir(shop.root)
    real_walk, walks = LogDirectory._walk, []

    def walk_and_update(self):
        real_walk(self)
        if self.log_dir == str(shop.logs) and not walks:
            walks.append(self)
            shop.send("orders", 5)
            with (
                Client(shop.broker.address) as client,
                Consumer(client, "orders", group="late", until="end") as orders,
            ):
                list(orders)
            shop.copy.update()

    monkeypatch.setattr(LogDirectory, "_walk", walk_and_update)
    assert inspect_db(command.split()) == 0
    assert not re.search("left out|newer backup", "".join(capsys.readouterr()))


def test_no_command_replaces_the_copy(shop):
    before = shop.read_copy()
    steps = shop.run(f"inspect-db recover {COPY} -o new")
    assert "cursus replace --log-dir BROKERS_LOG_DIR" in steps
    command = f"cursus replace --log-dir {COPY} --with new --archive old --execute"
    assert "is a live copy" in shop.run(command, allowed=(1,))
    assert shop.read_copy() == before


def test_watch_follows_the_copy_and_lets_its_updates_finish(shop, monkeypatch):
    monkeypatch.setattr(directory, "LOCK_SECONDS", 0)
    counts, database = [], shop.root / "watch.db"

    def wait():
        with closing(sqlite3.connect(database)) as connection:
            query = "select sum(records) from segments where topic = 'prices'"
            counts.append(connection.execute(query).fetchone()[0])
        for _ in range(len(counts)):
            shop.send("prices")
            shop.copy.update()
        if len(counts) == 4:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        watch(str(shop.backup), str(database), BuildOptions(0), print, wait)
    assert counts == [0, 1, 3, 6]


def test_a_half_updated_side_is_not_read(shop):
    shop.run("mv live/a/state.json live/a/unfinished.json; mkdir new")
    for command in (
        "inspect-db verdict logs --fill-from live/a/backup",
        "cursus replace --log-dir new --with live/a/backup --archive old",
        "cursus backup --log-dir live/a/backup -o second",
    ):
        assert "is half updated. Use current/backup" in shop.run(command, allowed=(1,))


def test_the_directory_of_the_copy_leads_to_its_current_backup(shop):
    said = shop.run("inspect-db verdict logs --fill-from live", allowed=(1,))
    assert f"The log directory is {shop.backup}" in " ".join(said.split())
    shop.run("ln -s live link")
    for path in ("link", "live/current"):
        assert f"link to {shop.backup};" in shop.run(f"inspect-db verdict {path}", allowed=(1,))
