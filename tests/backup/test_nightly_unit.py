"""The commands of ``deploy/cursus-backup.service``, and the advice of its page, night by night.

Most tests replace the three programs with scripts that exit as told. The slow ones use the real
programs and a real broker.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import signal
import subprocess
import textwrap
from collections.abc import Iterator
from pathlib import Path

import pytest
from server.running import wait_for
from support.broker_process import BrokerProcess
from support.warm_commands import warm_commands

from cursus import layout
from cursus.client.sync import Client, Consumer, Producer

DEPLOY = Path(__file__).parents[2] / "deploy"
UNIT = (DEPLOY / "cursus-backup.service").read_text("utf-8")
LOG = f"bills/{layout.segment_log(0, 0)}"
#: ``kill`` ends the shell of the unit, as a power cut would.
STAND_INS = {
    "cursus": 'case $BACKUP in 0 | 3) mkdir "$5";; esac; exit $BACKUP',
    "inspect-db": 'echo "$*" >> "$CALLS"; [ $VERDICT != kill ] || kill -9 $PPID; exit $VERDICT',
    "cursus-storage": "[ $VALIDATE != kill ] || kill -9 $PPID; exit $VALIDATE",
}


def full_name(name: str) -> str:
    """The tests write ``3.suspect`` for the backup ``2030-01-03T030000Z.suspect``."""
    return re.sub(r"^\d+", lambda day: f"2030-01-{int(day[0]):02}T030000Z", name)


class Server:
    """The directories of the unit, and a clock that advances by one day each night."""

    def __init__(self, folder: Path, programs: Path) -> None:
        self.log_dir, self.backups = folder / "data", folder / "backups"
        self.config, self.calls = folder / "cursus.yaml", folder / "calls"
        self.programs, self.tools = programs, folder / "tools"
        self.paths = {
            "/opt/cursus/bin": programs,
            "/var/lib/cursus": self.log_dir,
            "/var/backups/cursus": self.backups,
            "/etc/cursus/cursus.yaml": self.config,
        }
        self.day, self.output = 0, ""
        self.backups.mkdir()
        self.config.write_text(f"log_dir: {self.log_dir}\n")
        # The real ``sync`` would wait for the files of all other tests.
        date = f'exec {shutil.which("date")} -d "$NOW" "$@"'
        write_scripts(self.tools, {"date": date, "sync": ""})

    def has(self, names: str) -> None:
        for name in names.split():
            (self.backups / full_name(name) / "bills").mkdir(parents=True)

    def names(self) -> str:
        names = " ".join(sorted(os.listdir(self.backups)))
        return re.sub(r"2030-01-0?(\d+)T030000Z", r"\1", names)

    def run(self, words: list[str], **variables: object) -> int:
        variables["now"] = f"2030-01-{self.day:02} 03:00Z"
        for shipped, own in self.paths.items():
            words = [word.replace(shipped, str(own)) for word in words]
        env = os.environ | {name.upper(): str(value) for name, value in variables.items()}
        env["PATH"] = f"{self.tools}:{env['PATH']}"
        done = subprocess.run(
            words, env=env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False
        )
        self.output = done.stdout
        return done.returncode

    def night(self, keep: object = 2, day: int = 0, **exits: object) -> int:
        """Run the unit as systemd does, and return its exit code."""
        self.day = day or self.day + 1
        variables = {"backup": 0, "verdict": 0, "validate": 0, "calls": self.calls} | exits
        variables["keep_backups"] = keep
        commands = re.findall(r"^ExecStart\w*=(-?)(.*)", UNIT.replace("\\\n", " "), re.MULTILINE)
        for may_fail, line in commands:
            assert not re.search(r"[$%\\]", re.sub(r"\$\$|%%", "", line)), "systemd would expand it"
            status = self.run(shlex.split(re.sub(r"([$%])\1", r"\1", line)), **variables)
            if status and not may_fail:
                return status
        return 0

    def begin_new_series(self) -> int:
        """Run the commands of the page, and return the exit code of the unit."""
        section = (DEPLOY / "README.md").read_text("utf-8").split("### Begin a new series\n")[1]
        lines = re.findall(r"^    (\S.*)", section.partition("\n#")[0], re.MULTILINE)
        *script, last = lines
        assert last == "systemctl start cursus-backup.service"
        assert self.run(["sh", "-ec", "\n".join(script)]) == 0, self.output
        return self.night()


def write_scripts(folder: Path, scripts: dict[str, str]) -> None:
    folder.mkdir(exist_ok=True)
    for name, text in scripts.items():
        (folder / name).write_text(f"#!/bin/sh\n{text}\n")
        (folder / name).chmod(0o755)


@pytest.fixture
def server(tmp_path: Path) -> Server:
    write_scripts(tmp_path / "bin", STAND_INS)
    return Server(tmp_path, tmp_path / "bin")


def test_the_unit_deletes_nothing_unless_it_is_told_to():
    assert not re.search(r"^Environment=", UNIT, re.MULTILINE)


@pytest.mark.parametrize(
    ("before", "tonight", "status", "after"),
    [
        ("", {}, 0, "9"),
        ("1 2 3", {}, 0, "3 9"),
        ("1 2 3", {"keep": 1}, 0, "9"),
        ("1 2 3", {"keep": ""}, 0, "1 2 3 9"),
        ("1 2 3", {"keep": 0}, 2, "1 2 3 9"),
        ("1 2 3", {"keep": "2 days"}, 2, "1 2 3 9"),
        ("1 2 3", {"verdict": 3}, 0, "3 9"),
        # Damage
        ("", {"verdict": 4}, 1, "9.suspect"),
        ("1 2 3", {"verdict": 4}, 1, "1 2 3 9.suspect"),
        ("1 2 3", {"verdict": 4, "keep": ""}, 1, "1 2 3 9.suspect"),
        ("1 2 3", {"verdict": 5}, 1, "1 2 3 9.suspect"),
        ("1 2 3", {"validate": 1}, 1, "1 2 3 9.suspect"),
        ("1 2 3", {"verdict": 6, "validate": 1}, 1, "1 2 3 9.suspect"),
        ("1 2 3", {"verdict": 4, "validate": 137}, 1, "1 2 3 9.suspect"),
        ("1 2 3", {"verdict": 4, "backup": 3}, 1, "1 2 3 9.suspect"),
        # The nights after damage
        ("1 2 3.suspect", {}, 1, "1 2 3.suspect 9.suspect"),
        ("1 2 3.suspect", {"verdict": 6}, 1, "1 2 3.suspect 9.suspect"),
        ("1 2 3.suspect", {"keep": 1}, 1, "1 2 9.suspect"),
        ("1 2.suspect 3.suspect 4.suspect", {"keep": 3}, 1, "1 2.suspect 4.suspect 9.suspect"),
        ("1 2.unchecked 3.suspect 4.suspect", {}, 1, "1 2.unchecked 3.suspect 9.suspect"),
        # No result
        ("1 2 3", {"backup": 1}, 1, "1 2 3"),
        ("1 2 3", {"backup": 3}, 1, "1 2 3 9.unchecked"),
        ("1 2 3", {"verdict": 6}, 1, "1 2 3 9.unchecked"),
        ("1 2 3", {"verdict": 1}, 1, "1 2 3 9.unchecked"),
        ("1 2 3", {"validate": 137}, 1, "1 2 3 9.unchecked"),
        ("1 2 3", {"verdict": 3, "validate": 1}, 1, "1 2 3 9.unchecked"),
        ("1 2 3", {"verdict": "kill"}, -9, "1 2 3 9.unchecked"),
        ("1 2 3", {"validate": "kill"}, -9, "1 2 3 9.unchecked"),
        ("1 2.unchecked 3.unchecked", {"verdict": 6}, 1, "1 3.unchecked 9.unchecked"),
        # The nights after that
        ("1 2.unchecked 3 4.unchecked", {}, 0, "3 4.unchecked 9"),
        ("1 being-deleted", {"backup": 1}, 1, "1"),
        # The clock was once ahead
        ("1 20 21", {}, 0, "9 21"),
    ],
    ids=str,
)
def test_one_night(server, before, tonight, status, after):
    server.has(before)
    assert (server.night(day=9, **tonight), server.names()) == (status, after), server.output


@pytest.mark.parametrize(
    ("before", "compared"),
    [
        ("", ""),
        ("1 2", "2"),
        ("1 2.unchecked 3.suspect 4.keep monday", "1"),
        ("1 2 20", "2"),
        ("20 21", "20"),
    ],
)
def test_the_verdict_gets_the_configuration_and_the_last_good_backup(server, before, compared):
    server.has(before)
    server.night(day=9)
    backup = f" --fill-from {server.backups / full_name(compared)}" if compared else ""
    expected = f"verdict {server.log_dir} --strict --config {server.config}{backup}\n"
    assert server.calls.read_text() == expected


def test_the_unit_neither_deletes_nor_trusts_what_is_not_its_own(server, tmp_path):
    server.has("1 2 3.keep monday")
    (server.backups / full_name("2") / layout.LOG_DIR_LOCK).touch()
    (server.backups / full_name("4")).symlink_to(tmp_path / "bin")
    (server.backups / full_name("5")).touch()
    assert (server.night(keep=1, day=9), server.names()) == (0, "2 3.keep 4 5 9 monday")
    assert server.calls.read_text().endswith(f"{full_name('1')}\n")


def test_a_broker_on_the_only_suspect_backup_does_not_end_the_failure(server):
    server.has("1 2.suspect")
    (server.backups / full_name("2.suspect") / layout.LOG_DIR_LOCK).touch()
    assert (server.night(keep=1, day=9), server.names()) == (1, "1 2.suspect 9.suspect")


def test_a_half_deleted_backup_does_not_keep_its_name(server):
    server.has("1 2")
    write_scripts(server.tools, {"rm": "exit 1"})
    assert (server.night(day=9), server.names()) == (1, "2 9 being-deleted")


def test_the_message_names_the_first_suspect_backup_and_the_last_good_one(server):
    server.has("1 2 3.suspect 4.suspect")
    server.night(keep="", day=9)
    assert server.output.startswith("FAILED: the backup 2030-01-09T030000Z.suspect may contain")
    assert "The oldest suspect backup is 2030-01-03T030000Z.suspect." in server.output
    assert "The last good backup is 2030-01-02T030000Z." in server.output


def test_the_page_shows_the_real_message(server):
    server.has("30")
    server.night(day=31, verdict=4)
    for shipped, own in server.paths.items():
        server.output = server.output.replace(str(own), shipped)
    assert textwrap.indent(server.output, "    ") in (DEPLOY / "README.md").read_text("utf-8")


def test_a_new_series_keeps_the_old_one_and_can_begin_twice(server):
    server.has("1 2.unchecked 3.suspect monday")
    server.day = 3
    assert server.begin_new_series() == 0
    assert "--fill-from" not in server.calls.read_text()
    assert server.begin_new_series() == 0
    assert [server.night(), server.night()] == [0, 0]
    assert re.fullmatch(r"6 7 monday series-\S+ series-\S+", server.names())
    kept = sorted(it.name for it in server.backups.glob("series-*/*"))
    assert kept == [full_name(it) for it in ("1", "2.unchecked", "3.suspect", "4")]


# -- with the real programs ------------------------------------------------------------------


@pytest.fixture
def real(tmp_path: Path) -> Server:
    return Server(tmp_path, warm_commands())


@pytest.fixture
def broker(real: Server) -> Iterator[BrokerProcess]:
    """A broker with 50 bills in several segments, after its first night."""
    settings = {"log_index_size_bytes": 1 << 20, "log_segment_bytes": 1024}
    with BrokerProcess(real.log_dir, log_retention_check_interval_ms=50, **settings) as running:
        with Client(running.address) as client:
            client.create_topic("bills", 1)
            with Producer(client) as producer:
                for amount in range(100, 150):
                    producer.put("bills", f"pay {amount} EUR")
                    producer.flush()
        assert real.night() == 0, real.output
        yield running


def change_a_payload(directory: Path) -> None:
    (directory / LOG).chmod(0o644)
    (directory / LOG).write_bytes((directory / LOG).read_bytes().replace(b"pay 103", b"pay 903"))


@pytest.mark.slow
def test_from_a_changed_payload_through_the_recovery_to_a_new_series(real, broker):
    broker.kill(signal.SIGTERM)
    change_a_payload(real.log_dir)
    assert [real.night(keep=1), real.night(keep=1)] == [1, 1]
    assert real.names() == "1 3.suspect"

    command = re.search(r"^Check the log directory with: (.*)", real.output, re.MULTILINE)[1]
    shell = f"cd {real.backups}; PATH={real.programs}:$PATH; "
    assert real.run(["sh", "-c", shell + command]) == 4
    steps = re.findall(r"^ {9}((?:inspect-db recover|cursus replace) .*)", real.output, re.M)
    assert len(steps) == 2, real.output
    for step in steps:
        assert real.run(["sh", "-c", shell + step]) == 0, real.output
    broker.start()
    with Client(broker.address) as client, Consumer(client, "bills", until="end") as consumer:
        assert [it.value for it in consumer] == [b"pay %d EUR" % it for it in range(100, 150)]

    assert real.night() == 1
    assert [real.begin_new_series(), real.night()] == [0, 0], real.output


@pytest.mark.slow
def test_a_gap_fails_the_unit_even_after_retention_has_removed_it(real, broker):
    broker.kill(signal.SIGTERM)
    logs = sorted(real.log_dir.glob("bills/*.log"))
    for file in real.log_dir.glob(f"bills/{logs[1].stem}.*"):
        file.unlink()
    assert (real.night(), real.names()) == (1, "1 2.suspect")
    assert real.begin_new_series() == 1

    os.utime(logs[0], (0, 0))
    broker.start()
    wait_for(lambda: not logs[0].exists())
    assert real.night() == 1
    assert "STARTS CLEAN" in real.output
    assert real.begin_new_series() == 0, real.output


@pytest.mark.slow
def test_a_damaged_last_backup_needs_a_new_series(real, broker):
    assert real.night() == 0
    change_a_payload(real.backups / full_name("2"))
    assert (real.night(), real.names()) == (1, "1 2 3.suspect")
    assert "differs from its checksum list" in " ".join(real.output.split())
    assert real.begin_new_series() == 0, real.output


@pytest.mark.slow
def test_a_torn_tail_fails_only_until_the_broker_has_started(real, broker):
    broker.kill(signal.SIGTERM)
    with max(real.log_dir.glob("bills/*.log")).open("ab") as log:
        log.write(b"\0\0\1")
    assert (real.night(), real.names()) == (1, "1 2.unchecked")
    broker.start()
    assert (real.night(), real.names()) == (0, "1 2.unchecked 3")


@pytest.mark.slow
def test_a_truncated_or_deleted_topic_passes_unless_it_looks_restored(real, broker):
    with Client(broker.address) as client:
        client.truncate_topic("bills", 1)
        with Producer(client) as producer:
            producer.put("bills", "pay 150 EUR")
        assert real.night() == 0, real.output
        client.delete_topic("bills")
        client.create_topic("bills", 1)
        assert real.night() == 1, real.output
        assert real.begin_new_series() == 0, real.output
        client.delete_topic("bills")
        assert real.night() == 0, real.output


@pytest.mark.slow
def test_a_retention_that_was_raised_after_it_deleted_records_needs_a_new_series(real, broker):
    broker.kill(signal.SIGTERM)
    with BrokerProcess(real.log_dir, log_retention_bytes=2000, log_retention_check_interval_ms=50):
        wait_for(lambda: not (real.log_dir / LOG).exists())
    broker.start()
    assert (real.night(), real.names()) == (1, "1 2.suspect"), real.output
    assert real.begin_new_series() == 0, real.output
