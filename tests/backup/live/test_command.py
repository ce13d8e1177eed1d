"""``cursus backup --update`` as an operator uses it."""

import os
import re
import signal
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest
from click.testing import CliRunner
from server.running import wait_for

from cursus.backup.live import directory
from cursus.cli.main import main

UPDATE = "cursus backup --log-dir logs --update"


@contextmanager
def running_service(shop):
    """Yield a function that waits for the next line with some words, and returns all lines."""
    output = shop.root / "output"
    program = Path(sys.executable).with_name("cursus")
    words = [program, *UPDATE.split()[1:], "live", "--every", "0.05"]

    def wait_for_line(text):
        wait_for(lambda: text in "".join(output.read_text().splitlines()[-4:]))
        return output.read_text().splitlines()

    with (
        output.open("w") as file,
        subprocess.Popen(words, cwd=shop.root, stdout=file, stderr=file) as process,
    ):
        try:
            yield wait_for_line
        finally:
            process.kill()


def wait_for_updates(shop):
    for _ in range(2):
        side = shop.backup.resolve()
        wait_for(lambda side=side: shop.backup.resolve() != side)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--every 5 -o x", "--every needs --update"),
        ("--update x --series y", "--update takes only"),
        ("--update=", "The value of --update is empty"),
        *((f"--update x --every {it}", "must be above 0") for it in ("0", "-1", "nan", "inf")),
    ],
)
def test_wrong_options_are_refused(options, message):
    result = CliRunner().invoke(main, ["backup", "--log-dir", "logs", *options.split()])
    assert (result.exit_code, message in result.output) == (2, True)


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
@pytest.mark.parametrize(
    "accident", ["find logs -mindepth 1 -delete", "rm logs/orders/*04.log logs/orders/*04.crc"]
)
def test_the_advice_of_a_refusal_brings_back_the_records_and_a_new_copy(shop, accident):
    shop.stop()
    shop.run(accident)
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
