"""Commands read one state of a live copy, while its updates go on."""

import os
import re
import signal
import sqlite3
import subprocess
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import pytest

from backup.live.conftest import read_numbers
from cursus.backup.live import directory
from cursus.backup.live.directory import CopyInUseError
from cursus.cli import storage
from cursus.cli.main import main as cursus
from cursus.client.sync import Client, Consumer
from cursus.evidence.directory import LogDirectory
from cursus.evidence.fs.directory_lock import lock_folder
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


def test_diff_compares_the_records_of_one_update(shop, updates, capsys):
    shop.run(f"cursus backup --log-dir {COPY} -o earlier")
    shop.send("orders", 3)
    updates.append(None)  # an update opens files of the copy too
    shop.copy.update()
    updates.clear()
    inspect_db(["diff", "earlier", COPY])
    assert (updates[0], "gains 3 records" in capsys.readouterr().out) == (True, True)


@contextmanager
def running_reader(side):
    """It has locked the side, and ends after a line of input."""
    words = ["flock", "--shared", side, "sh", "-c", "echo; read -r line", "a\nb"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(words, start_new_session=True, **pipes) as reader:
        try:
            reader.stdout.readline()
            yield reader
        finally:
            with suppress(ProcessLookupError):
                os.killpg(reader.pid, signal.SIGKILL)


def read_complaint(side):
    with pytest.raises(CopyInUseError) as error, directory.wait_for_lock(side):
        pass
    return str(error.value)


def test_a_reader_that_holds_up_the_updates_is_named(tmp_path, monkeypatch):
    monkeypatch.setattr(directory, "LOCK_SECONDS", 0)
    with running_reader(tmp_path) as reader:
        running = read_complaint(tmp_path)
        assert f"process {reader.pid}, `flock --shared {tmp_path} sh -c 'echo; " in running
        assert ("stopped" in running, running.isprintable()) == (False, True)
        os.killpg(reader.pid, signal.SIGSTOP)
        os.waitpid(reader.pid, os.WUNTRACED)
        advice = re.search("is stopped.*`(kill .*)`", read_complaint(tmp_path))[1]
        subprocess.run(["sh", "-c", advice], check=True)
        reader.communicate(b"\n", timeout=60)
    with directory.wait_for_lock(tmp_path):
        pass


def test_an_update_that_waits_for_a_reader_is_not_blamed(tmp_path, monkeypatch):
    monkeypatch.setattr(directory, "LOCK_SECONDS", 0)
    (tmp_path / "a").mkdir()
    with lock_folder(tmp_path), running_reader(tmp_path / "a") as reader:
        assert f"process {reader.pid}," in read_complaint(tmp_path)
        (tmp_path / "current").symlink_to("a")  # a reader of this side holds up nothing
        assert f"process {os.getpid()}," in read_complaint(tmp_path)


def test_a_reader_whose_process_cannot_be_read_is_not_guessed(tmp_path, monkeypatch):
    """The kernel lists the process that has taken a lock, even if only its child has it now."""
    monkeypatch.setattr(directory, "LOCK_SECONDS", 0)
    with running_reader(tmp_path) as reader:
        reader.kill()
        reader.wait()
        assert "`fuser -v" in read_complaint(tmp_path)
    (other := tmp_path / "other").mkdir()
    monkeypatch.setattr("cursus.evidence.fs.lock_probe._PROC_LOCKS", os.devnull)
    with lock_folder(other):
        assert "in another container" in read_complaint(other)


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
    assert f"records with {shop.backup}," in shop.run("inspect-db verdict logs --fill-from live")
    shop.run("ln -s live link")
    for path in ("link", "live/current"):
        assert f"link to {shop.backup};" in shop.run(f"inspect-db verdict {path}", allowed=(1,))


@pytest.mark.parametrize("group", [b"0", b"1"])
def test_the_advice_for_a_reader_in_a_container_signals_only_it(tmp_path, monkeypatch, group):
    """For `kill`, 0 is the operator's own process group, and -1 is every process."""
    read_bytes = Path.read_bytes

    def read_as_stopped(path):
        return b"7 (flock) T 1 " + group if path.name == "stat" else read_bytes(path)

    monkeypatch.setattr(directory, "LOCK_SECONDS", 0)
    monkeypatch.setattr(Path, "read_bytes", read_as_stopped)
    with running_reader(tmp_path) as reader:
        assert f"`kill -s CONT -- {reader.pid}`" in read_complaint(tmp_path)
