"""A log directory and its backup, for the tests that run `cursus replace`."""

import os
import subprocess
from pathlib import Path

import pytest
from click.testing import CliRunner

from cursus import layout
from cursus.backup.staging import back_up
from cursus.broker.blocking import BlockingRuntime
from cursus.broker.settings import Settings
from cursus.cli.main import main
from cursus.formats.record import Record
from cursus.storage.log_settings import LogSettings

LOG, LOCK = f"orders/{layout.segment_log(0, 0)}", layout.LOG_DIR_LOCK
SETTINGS = Settings(log=LogSettings(log_segment_bytes=1000, log_index_size_bytes=1 << 16))
WHOLE = ("--log-dir", "log", "--with", "backup", "--archive", "archive", "--execute")


def publish(log_dir, topic, count, *, create=False):
    with BlockingRuntime.start(str(log_dir), SETTINGS) as runtime:
        if create:
            runtime.storage.create_topic(topic, {"partitions": 1})
        for _ in range(count):  # one in each segment
            runtime.storage.publish(topic, 0, [Record(payload=b"x" * 600)])


@pytest.fixture(scope="module")
def made(tmp_path_factory):
    """The backup has 3 orders. The log directory has 5, and 1 mail."""
    root = tmp_path_factory.mktemp("made")
    publish(root / "log", "orders", 3, create=True)
    back_up(str(root / "log"), str(root / "backup"))
    publish(root / "log", "orders", 2)
    publish(root / "log", "mails", 1, create=True)
    return root


@pytest.fixture(autouse=True)
def here(made, tmp_path, monkeypatch):
    subprocess.run(["cp", "-a", made / "log", made / "backup", tmp_path], check=True)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(os, "fsync", lambda _: None)
    yield tmp_path
    subprocess.run(["chmod", "-R", "u+rwX", tmp_path], check=True)


def files(root, *, without=()):
    found = (at for at in Path(root).rglob("*") if at.is_file() and at.name not in without)
    return {str(at.relative_to(root)): (at.read_bytes(), at.stat().st_mtime_ns) for at in found}


def replace(*words):
    result = CliRunner().invoke(main, ["replace", *words], catch_exceptions=False)
    return result.exit_code, result.output


def refused(text, *words):
    before = files("."), sorted(os.listdir())
    status, said = replace(*words or WHOLE)
    assert (status, text in said) == (1, True), said
    assert (files("."), sorted(os.listdir())) == before
