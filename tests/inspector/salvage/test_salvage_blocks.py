"""A salvage in columns and on several cores writes the same files as one record at a time."""

import os
import random
import subprocess
import sys

import pytest
from support import database_help, older_storage
from support.damaged_logs import DAMAGE, FORMATS, damaged_log, frame

from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.evidence.scan.resync import FramesAfterDamage
from cursus.formats.record import Record
from inspect_db.cli.program import run
from inspect_db.salvage import salvage_with_report
from inspect_db.salvage.reading import blocks, frames

IN_WORKERS = """
import os, signal, sys
from inspect_db.__main__ import main
from inspect_db.salvage import directory
from inspect_db.salvage.writing import workers
workers.MIN_SHARE, workers.usable_processes = 1, lambda: 2
{}
main()
"""


def read_files(folder):
    return {str(it.relative_to(folder)): it.read_bytes() for it in folder.rglob("*.json*")}


def write_mixed_records(folder):
    """Text, bytes and events of several producers, in two segments."""
    rng, texts = random.Random(1), [b"", b"plain", 'é"\\\n\0'.encode(), b"\xff"]
    with BlockingRuntime.start(str(folder)) as runtime:
        storage = runtime.storage
        storage.create_topic("all", {"partitions": 2})
        storage.create_topic("carts", {"partitions": 1, "event_sourcing": True})
        for turn in range(4):
            values = [rng.choices(texts[: 3 + turn % 2], k=3) for _ in range(200)]
            records = [Record(payload=a, key=b, metadata=c) for a, b, c in values]
            storage.publish("all", turn % 2, records)
            storage.partition("all", 0).roll()
        for version in range(1, 6):
            for key in (b"a", b"\xff"):
                event = Record(key=key, event_type=b"Added", aggregate_version=version)
                storage.append_event("carts", 0, event)
        storage.save_aggregate_snapshot("carts", 0, b"a", 5, b"state")
    return folder


CAPTURES = ["shop-killed", "damaged-zero-sector", "merge-leftover-overlap", "producers-ahead"]
OLDER = ["v010-up-to-jul04", "jul04-mixed", "mar-roll", "jan08-clean"]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["mixed", *CAPTURES, *OLDER])
def test_columns_give_the_files_of_single_records(name, tmp_path, monkeypatch):
    if name in OLDER:
        log_dir = older_storage.unpack_log_dir(name, tmp_path)
    else:
        log_dir = (
            database_help.log_dir(name)
            if name in CAPTURES
            else write_mixed_records(tmp_path / "logs")
        )
    lines, used = blocks.encode_lines, []
    monkeypatch.setattr(blocks, "encode_lines", lambda *a, **k: used.append(1) or lines(*a, **k))
    for fewest in (2**31, 2):
        assert not used
        monkeypatch.setattr(blocks, "MIN_COLUMN_RECORDS", fewest)
        salvage_with_report(str(log_dir), str(tmp_path / str(fewest)))
    assert used
    assert read_files(tmp_path / "2") == read_files(tmp_path / str(2**31))


def write_damaged_log(log_dir, form, damage):
    data, number = damaged_log(form, damage, random.Random(f"{form} {damage}"), first=1)
    name = layout.segment_log(0, 0) if number is None else layout.numbered_log(0, number)
    (log_dir / "orders").mkdir(parents=True)
    (log_dir / "orders" / name).write_bytes(frame(FORMATS[form][0], 0) + data)
    return str(log_dir)


@pytest.mark.slow
@pytest.mark.sample(every=3)
@pytest.mark.parametrize("damage", DAMAGE)
@pytest.mark.parametrize("form", FORMATS)
def test_known_runs_give_the_files_of_a_new_search(form, damage, tmp_path, monkeypatch):
    log_dir = write_damaged_log(tmp_path / "logs", form, damage)
    monkeypatch.setattr(blocks, "MIN_COLUMN_RECORDS", 2)
    salvage_with_report(log_dir, str(tmp_path / "fast"))
    monkeypatch.setattr(blocks, "MIN_COLUMN_RECORDS", 2**31)
    monkeypatch.setattr(frames, "revisit", lambda *_: False)
    salvage_with_report(log_dir, str(tmp_path / "plain"))
    assert read_files(tmp_path / "fast") == read_files(tmp_path / "plain")


@pytest.mark.parametrize("command", ["verdict", "build", "salvage"])
def test_a_command_searches_a_damaged_segment_once(command, tmp_path, monkeypatch):
    search, calls = FramesAfterDamage.search, []
    monkeypatch.setattr(FramesAfterDamage, "search", lambda *it: calls.append(1) or search(*it))
    output = [] if command == "verdict" else ["-o", str(tmp_path / "output")]
    run([command, str(database_help.log_dir("damaged-zero-sector")), *output])
    assert len(calls) == 1


def salvage_in_workers(log_dir, output, change=""):
    words = [sys.executable, "-c", IN_WORKERS.format(change), "salvage", log_dir, "-o", output]
    return subprocess.run(words, capture_output=True, text=True, check=False, timeout=120)


@pytest.mark.slow
def test_workers_give_the_files_of_one_process(tmp_path):
    log_dir = database_help.log_dir("shop-healthy")
    assert salvage_in_workers(log_dir, tmp_path / "two").returncode == 0
    salvage_with_report(str(log_dir), str(tmp_path / "one"))
    assert read_files(tmp_path / "two") == read_files(tmp_path / "one")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("accident", "said"),
    [
        ("os.kill(os.getpid(), signal.SIGKILL)", "a worker was killed"),
        ("os.write(os.open('/dev/full', os.O_WRONLY), b'x')", "No space left"),
    ],
)
def test_a_failed_worker_leaves_no_report(accident, said, tmp_path):
    change = f"directory.DirectorySalvage.save = lambda *_: {accident}"
    done = salvage_in_workers(database_help.log_dir("small-healthy"), tmp_path / "saved", change)
    assert (done.returncode, done.stderr.count("\n")) == (1, 1)
    assert said in done.stderr
    assert not os.listdir(tmp_path / "saved")
