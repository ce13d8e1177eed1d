"""A segment is closed by its age, whatever pauses, restarts and jumps of the clock lie between."""

import os
import subprocess
import time
from dataclasses import replace

import pytest
from support.upkeep_help import HOUR, MINUTE, SETTINGS, SMALL, ManualMachine, store

from cursus.formats.record import Record
from cursus.host.birth import read_birth_ns
from cursus.storage.disk import durable

DAY = 24 * HOUR
DAILY = replace(SETTINGS, log=replace(SMALL, log_segment_roll_ms=86_400_000))


@pytest.fixture(autouse=True)
def _no_fsync(monkeypatch):
    monkeypatch.setattr(os, "fsync", lambda _: None)


@pytest.fixture
def births(tmp_path):
    if read_birth_ns(str(tmp_path)) is None:
        pytest.skip("this file system has no birth times")


def write(broker, place):
    """Append a record, and give its file the time of the broker's clock."""
    if "orders" not in broker.storage.topics:
        broker.storage.create_topic("orders", {"partitions": 1, "retention_hours": 12})
    broker.storage.publish("orders", 0, [Record(payload=b"x")])
    os.utime(max(place.glob("orders/*.log")), ns=(broker.world.now,) * 2)


def skip(broker, nanoseconds):
    broker.world.now += nanoseconds
    broker.after(2 * MINUTE)


def segments(broker):
    return broker.storage.partition("orders", 0).segments


def test_the_birth_time_is_that_of_stat_and_stays(tmp_path, births):
    (file := tmp_path / "file").write_text("x")
    os.utime(file, (0, 0))
    shown = subprocess.run(["stat", "-c%.9W", file], capture_output=True, text=True, check=True)
    assert read_birth_ns(str(file)) == int(shown.stdout.replace(".", "").replace(",", ""))
    assert read_birth_ns(str(tmp_path / "absent")) is None


def test_pauses_do_not_keep_a_segment_young_without_birth_times(tmp_path, monkeypatch):
    monkeypatch.setattr(durable, "read_birth_ns", lambda _: None)
    with store(tmp_path, ManualMachine(), DAILY) as broker:
        for _ in range(3):
            write(broker, tmp_path)
            assert segments(broker) == (0,)
            skip(broker, 9 * HOUR)
        assert segments(broker) == (0, 3)


def test_short_lives_do_not_keep_a_segment_young(tmp_path, births):
    world = ManualMachine()
    for expected in [(0,), (0,), (0,), (0, 3)]:
        with store(tmp_path, world, DAILY) as broker:
            broker.after(1000)
            write(broker, tmp_path)
            assert segments(broker) == expected
        world.now += 9 * HOUR


def test_a_clock_that_is_set_back_does_not_stop_the_rolls(tmp_path):
    world = ManualMachine()
    machine = replace(world.machine, now_ns=lambda: world.now + error)
    error = 365 * DAY
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ManualMachine, "machine", machine)
        with store(tmp_path, world, DAILY) as broker:
            write(broker, tmp_path)
            broker.storage.partition("orders", 0).roll()
            error = 0
            write(broker, tmp_path)
            for _ in range(2):
                os.utime(max(tmp_path.glob("orders/*.log")), ns=(world.now + 365 * DAY,) * 2)
                skip(broker, 13 * HOUR)
            assert segments(broker)[-1] == 2


def test_an_old_segment_keeps_its_young_records(tmp_path, births, caplog):
    world = ManualMachine()
    with store(tmp_path, world, DAILY) as broker:
        write(broker, tmp_path)
        world.now += 30 * DAY + HOUR  # as if an earlier release had kept it open
        write(broker, tmp_path)
    due = time.strftime("%Y-%m-%d %H:%M", time.gmtime((world.now + 12 * HOUR) // 10**9))
    with store(tmp_path, world, DAILY) as broker:
        skip(broker, 11 * HOUR)
        assert segments(broker) == (0, 2)
        skip(broker, HOUR)
        assert segments(broker) == (2,)
    topic, advice, history = caplog.messages
    assert topic.startswith('Topic "orders" has a segment that began 30 days ago.')
    assert topic.endswith(f"Retention deletes its records from {due} UTC.")
    assert "Retention first checks in 60 seconds" in advice
    assert "inspect-db build" in history


def test_a_copy_is_as_old_as_its_last_write(tmp_path, births, caplog):
    with store(tmp_path, ManualMachine(), DAILY) as broker:
        write(broker, tmp_path)
    os.utime(max(tmp_path.glob("orders/*.log")), (time.time() - 3 * 86_400,) * 2)
    with store(tmp_path, ManualMachine(), DAILY) as broker:
        broker.after(MINUTE // 2)
        assert segments(broker) == (0,)
        assert "at the first check after the start" in caplog.text
        broker.after(2 * MINUTE)
        assert segments(broker) == (1,)
