"""``cursus backup --update`` as an operator uses it."""

import os
import re
import signal
import socket
import subprocess
import sys
import time
from contextlib import contextmanager
from types import SimpleNamespace

import pytest
from click.testing import CliRunner
from server.running import wait_for
from support.late_imports import build_watched_program, read_late_imports

from backup.live.conftest import COMPACTING, wait_for_compaction
from cursus import layout
from cursus.backup.live import directory
from cursus.backup.live.rules import RefusedError
from cursus.backup.series import live_losses
from cursus.backup.series.request import Request
from cursus.cli import live_copy
from cursus.cli.main import main

UPDATE = "cursus backup --log-dir logs --update"
NIGHTLY = "cursus backup --log-dir logs --series series"
WATCH_UPDATES = """
from cursus.backup.live.update import LiveCopy
LiveCopy.update = watch_from(LiveCopy.update)
"""


@contextmanager
def running_service(shop, every="50ms", **variables):
    """Yield a function that waits for the next line with some words, and returns all lines.

    The service must import nothing after its first update has begun.
    """
    output, imports = shop.root / "output", shop.root / "imports"
    imports.unlink(missing_ok=True)
    program = build_watched_program(imports, WATCH_UPDATES)
    words = [sys.executable, *program, *UPDATE.split()[1:], "live", "--every", every]
    env = os.environ | variables

    def wait_for_line(text):
        wait_for(lambda: text in "".join(output.read_text().splitlines()[-6:]))
        return output.read_text().splitlines()

    with (
        output.open("w") as file,
        subprocess.Popen(words, cwd=shop.root, env=env, stdout=file, stderr=file) as process,
    ):
        try:
            yield wait_for_line
        finally:
            process.kill()
    assert read_late_imports(imports) == []


def wait_for_updates(shop):
    for _ in range(2):
        side = shop.backup.resolve()
        wait_for(lambda side=side: shop.backup.resolve() != side)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--every 5 -o x", "--every needs --update"),
        ("--update x --series y", "--series and --update cannot be used together"),
        ("--update=", "the value of --update is empty"),
        *((f"--update x --every {it}", "not more than 0") for it in ("0", "-1s", "nan")),
        *((f"--update x --every {it}", "at most one day") for it in ("86401", "25h", "inf")),
        ("--update x --every soon", "is not a duration"),
    ],
)
def test_wrong_options_are_refused(options, message):
    result = CliRunner().invoke(main, ["backup", "--log-dir", "logs", *options.split()])
    assert (result.exit_code, message in result.output) == (2, True)


@pytest.mark.parametrize(("text", "seconds"), [("60", 60), ("0.5", 0.5), ("2min", 120)])
def test_the_interval_has_a_unit_or_is_in_seconds(monkeypatch, text, seconds):
    calls = []
    monkeypatch.setattr("cursus.cli.backup.run_updates", lambda *arguments: calls.append(arguments))
    CliRunner().invoke(main, [*UPDATE.split()[1:], "live", "--every", text])
    assert calls[0][2] == seconds


@pytest.mark.slow
def test_a_wrong_directory_stays_as_it_is(shop):
    shop.run("mkdir -p full/a/backup logs/inside; touch full/a/backup/mine; ln -s missing link")
    for path, message in (
        ("missing", "is not a directory. Mount its disk"),
        ("link", "is not a directory. Mount its disk"),
        ("full", "is neither empty nor a live copy"),
        ("logs/inside", "is inside the log directory"),
    ):
        before = sorted(shop.root.glob(f"{path}/**/*"))
        assert message in shop.run(f"{UPDATE} {path}", allowed=(1,))
        assert sorted(shop.root.glob(f"{path}/**/*")) == before
    assert not (shop.root / "missing").exists()
    typo = "cursus backup --log-dir typo --update live"
    assert f"{shop.root}/typo does not exist" in shop.run(typo, allowed=(1,))
    shop.run("touch live/a/backup/.cursus.lock")
    assert "a broker or a repair has used" in shop.run(f"{UPDATE} live", allowed=(1,))


def test_no_copy_begins_in_a_mount_point(tmp_path, monkeypatch):
    monkeypatch.setattr(directory, "is_mount_point", str(tmp_path).__eq__)
    words = ["backup", "--log-dir", f"{tmp_path}-logs", "--update", str(tmp_path)]
    result = CliRunner().invoke(main, words)
    assert (result.exit_code, "is a mount point" in result.output) == (1, True)


@pytest.mark.slow
def test_the_service_waits_for_the_broker_and_for_its_disk(shop):
    with running_service(shop) as wait_for_line:
        wait_for_line("is on the broker's disk")
        shop.stop(signal.SIGKILL)
        wait_for_line("waiting: no broker is ready")
        shop.start()
        wait_for_updates(shop)
        shop.run("flock live sh -c 'mkdir empty; mv live unmounted; mv empty live'")
        wait_for_line("is gone. Mount its disk")
        assert os.listdir(shop.folder) == []
        shop.send("orders")
        shop.run("mv -T unmounted live")
        wait_for_updates(shop)
        lines = wait_for_line("Copied")
    assert sum(line.startswith("Copied") for line in lines) == 3
    assert shop.restore() == shop.sent["orders"]


@pytest.mark.slow
def test_the_service_imports_nothing_for_rewritten_files_or_a_damaged_log(shop):
    shop.send("prices", 10, key="tea")
    with running_service(shop) as wait_for_line:
        wait_for_updates(shop)
        shop.start(**COMPACTING)
        shop.transact()
        wait_for_compaction(shop.list_logs("prices")[0])
        wait_for_updates(shop)
        with shop.list_logs("orders")[-1].open("ab") as log:
            log.write(b"no record" * 100)
        wait_for_line("no broker would start")


@pytest.mark.slow
def test_an_update_imports_nothing_to_wrap_wide_characters_for_a_terminal(shop):
    (shop.root / "副本").mkdir()
    program = build_watched_program(shop.root / "imports", WATCH_UPDATES)
    words = [sys.executable, *program, *UPDATE.split()[1:], "副本"]
    screen, terminal = os.openpty()
    with open(screen, "rb", buffering=0) as shown, open(terminal, "wb") as output:
        subprocess.run(words, cwd=shop.root, stdout=output, stderr=output, check=True)
        assert "副本" in shown.read(4096).decode()
    assert read_late_imports(shop.root / "imports") == []


@pytest.mark.parametrize(("took", "pause"), [(1, 59), (30, 270), (1000, 2600)])
def test_a_long_refusal_is_not_repeated_at_once(tmp_path, monkeypatch, took, pause):
    clock = [0]

    def refuse(_copy):
        clock[0] += took
        raise RefusedError("no")

    monkeypatch.setattr(live_copy.LiveCopy, "update", refuse)
    fake = SimpleNamespace(time=time.time, monotonic=lambda: clock[0], sleep=sys.exit)
    monkeypatch.setattr(live_copy, "time", fake)
    with pytest.raises(SystemExit) as slept:
        live_copy.run_updates(str(tmp_path), str(tmp_path), 60, print)
    assert slept.value.code == pause


@pytest.mark.slow
def test_the_service_names_a_new_stray_once(shop):
    with running_service(shop) as wait_for_line:
        wait_for_line("Copied")
        shop.run_frozen("cp -a logs/orders stray; mv stray logs/orders.bak")
        wait_for_line("Move it out of")
        wait_for_updates(shop)
        assert sum("orders.bak" in line for line in wait_for_line("Move it")) == 1


@pytest.mark.slow
def test_the_advice_of_a_refusal_repairs_a_lost_log_even_after_a_restart(shop):
    shop.stop()
    shop.run("rm logs/orders/*04.log")
    shop.start()
    refusal = shop.run(f"{UPDATE} live", allowed=(1,))
    shop.stop()
    steps = shop.run(re.search(r"inspect-db verdict .*", refusal)[0], allowed=(4,))
    shop.run(re.search(r"(?m)^ {8,}(cursus repair .*)", steps)[1])
    shop.start()
    shop.send("orders")
    shop.run(f"{UPDATE} live")
    assert shop.restore() == shop.sent["orders"]


@pytest.mark.slow
def test_a_running_service_follows_a_rebuild(shop):
    with running_service(shop) as wait_for_line:
        wait_for_line("Copied")
        shop.stop()
        shop.run("rm logs/orders/*04.log logs/orders/*04.crc")
        shop.start()
        refusal = "\n".join(wait_for_line("cursus repair"))
        shop.stop()
        shop.run("rm -r logs/prices")
        shop.run(re.search(r"cursus repair .*", refusal)[0] + " --accept-loss")
        shop.start()
        shop.send("orders")
        wait_for_updates(shop)
    assert shop.restore() == shop.sent["orders"]


@pytest.mark.slow
def test_the_advice_of_a_refusal_brings_back_an_emptied_directory_and_a_new_copy(shop):
    shop.stop()
    shop.run("find logs -mindepth 1 -delete")
    shop.start()
    refusal = shop.run(f"{UPDATE} live", allowed=(1,))
    shop.stop()
    steps = shop.run(re.search(r"inspect-db verdict .*", refusal)[0], allowed=(0, 4))
    assert f"{shop.folder}/b" not in steps  # the side would be outdated by the next update
    commands = re.findall(r"(?m)^ {8,}((?:cursus replace|inspect-db recover) .*)", steps)
    said = steps + shop.run("\n".join(commands))
    assert "you keep a live copy, begin a new one" in " ".join(said.split())
    shop.start()
    assert "begin a new copy" in shop.run(f"{UPDATE} live", allowed=(1,))
    shop.send("orders")
    shop.run(f"mv live old-copy; mkdir live; {UPDATE} live")
    assert shop.restore() == shop.sent["orders"]


@pytest.mark.slow
def test_systemd_has_the_state_of_the_copy(shop):
    address, log = f"cursus-test-{os.getpid()}", shop.list_logs("orders")[1]

    def wait_for_status(pattern):
        wait_for(lambda: re.fullmatch(f"STATUS={pattern}", systemd.recv(4096).decode()))

    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(f"\0{address}")
        systemd.settimeout(60)
        with running_service(shop, NOTIFY_SOCKET=f"@{address}"):
            wait_for_status(r"Updating since 2\S+Z")
            wait_for_status(r"Up to date as of 2\S+Z")
            log.rename(shop.root / "aside")
            wait_for_status(rf"REFUSED, last update 2\S+Z: orders/{log.name} is gone.*")
            assert all(b"REFUSED" in systemd.recv(4096) for _ in range(3))
            (shop.root / "aside").rename(log)
            wait_for_status("Up to date .*")
            shop.stop()
            wait_for_status(r"NOT UPDATED, last update 2\S+Z: no broker is ready .*")


def link_into_series(shop):
    shop.run("mkdir series; ln -s ../live series/live")


def set_age(shop, minutes):
    os.utime(shop.backup / layout.CHECKSUM_LIST, (time.time() - 60 * minutes,) * 2)


@pytest.mark.slow
def test_the_nightly_run_warns_of_a_stale_copy_until_its_advice_is_followed(shop):
    link_into_series(shop)
    set_age(shop, 11)
    said = shop.run(NIGHTLY)
    assert re.search(r"(?s)OK: .*warning: the live copy \S+/series/live is stale", said)
    shop.run(re.search("cursus backup .*--update .*", said)[0])
    assert "live copy" not in shop.run(NIGHTLY)


@pytest.mark.slow
def test_a_copy_is_stale_only_after_twice_a_long_interval(shop):
    def is_stale(minutes):
        set_age(shop, minutes)
        return bool(live_copy.check_copy_of_series(Request("logs", f"{shop.root}/series")))

    link_into_series(shop)
    for every, limit in (("1h", 120), ("1min", 10)):
        # Without systemd's socket, the updates go on.
        with running_service(shop, every, NOTIFY_SOCKET=str(shop.root / "no")) as wait_for_line:
            wait_for_line("Copied")
        assert [is_stale(it) for it in (limit - 1, limit + 1, -limit - 1)] == [False, True, True]


@pytest.mark.slow
@pytest.mark.parametrize("lost", ["*00.log", "*00.*"])
def test_the_nightly_run_shows_a_refusal_and_one_verdict(shop, lost):
    link_into_series(shop)
    shop.stop()
    shop.run(f"rm logs/orders/{lost}")
    shop.start()
    shop.run(f"{UPDATE} live", allowed=(1,))
    (shop.root / "cursus.yaml").write_text(f"log_dir: {shop.logs}")
    said = shop.run(f"{NIGHTLY} --config cursus.yaml", allowed=(1,))
    assert re.search(r"warning: the live copy \S+ refuses .*: orders/\S+ is gone", said)
    (verdict,) = re.findall("inspect-db verdict .*", said)
    shop.stop()
    steps = shop.run(verdict, allowed=(0, 4))
    tools = "cursus repair|cursus replace|inspect-db recover"
    shop.run("\n".join(re.findall(rf"(?m)^ {{8,}}((?:{tools}) .*)", steps)))
    shop.start()
    if "cursus repair" not in steps:
        shop.run(f"mv live old-copy; mkdir live; {UPDATE} live; {NIGHTLY} --new-series")
    shop.run(f"{UPDATE} live")
    assert "live copy" not in shop.run(NIGHTLY)
    assert shop.restore() == shop.sent["orders"]


@pytest.mark.parametrize(
    ("script", "warning"),
    [
        ("true", ""),
        ("ln -s unmounted live", "is missing. Mount its disk"),
        ("mkdir live", "has no finished update"),
        ("mkdir live; echo [ > live/refusal.json", "cannot be checked"),
        ("mkdir live; mkfifo live/refusal.json", "its disk does not respond"),
    ],
)
def test_a_copy_that_cannot_be_read_only_gives_a_warning(tmp_path, monkeypatch, script, warning):
    if "mkfifo" in script:
        monkeypatch.setattr(live_losses, "HUNG_SECONDS", 0)
    subprocess.run(["sh", "-ec", script], cwd=tmp_path, check=True)
    lines = live_copy.check_copy_of_series(Request("logs", str(tmp_path)))
    if "mkfifo" in script:
        (tmp_path / "live/refusal.json").write_text("{}")  # ends the thread
    assert warning in lines[0] if warning else not lines


@pytest.mark.slow
@pytest.mark.parametrize("source", ["before", "live"])
def test_after_a_restore_the_advice_is_a_new_copy(shop, source):
    shop.run(f"cursus backup --log-dir logs -o before; {UPDATE} live")
    shop.stop()
    shop.run(f"cursus replace --log-dir logs --with {source} --archive old --execute")
    shop.start()
    advice = " ".join(shop.run(f"{UPDATE} live", allowed=(1,)).split())
    assert "so begin a new copy in an empty directory" in advice
    assert "cursus repair" not in advice
