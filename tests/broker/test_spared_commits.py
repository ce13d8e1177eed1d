"""The upkeep spares the newest closed segment of ``__consumer_offsets``, within three bounds."""

import os
from contextlib import contextmanager
from dataclasses import replace

import pytest
from support.database_help import rows
from support.upkeep_help import HOUR, ManualMachine, assert_starts_clean, store

from cursus.backup.staging import back_up
from cursus.broker.settings import Settings
from cursus.formats.record import Record
from cursus.layout import INTERNAL_TOPIC
from cursus.replay.retention_rules import Segment
from cursus.storage.log.spared_segment import compute_delay_left_ns
from cursus.storage.log_settings import LogSettings
from inspect_db.cli.program import run

LOG = LogSettings(log_index_size_bytes=4096, log_segment_bytes=8000)


class Broker(ManualMachine):
    """``step`` is added to the wall clock only."""

    def __init__(self, log_dir):
        super().__init__()
        self.log_dir, self.step, self.offset = log_dir, 0, 0

    @property
    def machine(self):
        return replace(super().machine, now_ns=lambda: self.now + self.step)

    @contextmanager
    def running(self, **changes):
        with store(self.log_dir, self, Settings(log=replace(LOG, **changes))) as self.store:
            self.storage = storage = self.store.storage
            if not self.offset:
                storage.create_topic("orders", {"partitions": 1})
                storage.publish("orders", 0, [Record(payload=b"x")] * 50)
                storage.register_group("billing", "orders", 1)
                self.commit(10).roll()
            yield

    def commit(self, count):
        """Return the log that has the commits."""
        for _ in range(count):
            self.offset += 1
            self.storage.commit_offsets("billing", "orders", {0: self.offset})
        logs = [self.storage.partition(INTERNAL_TOPIC, it) for it in range(4)]
        return max(logs, key=lambda it: it.hwm)

    def count_commits(self, after_hours):
        self.now += int(after_hours * HOUR)
        self.store.after(HOUR // 10)
        assert not self.store.upkeep.failures
        return sum(b'"offset":' in it.payload for it in self.commit(0).records())


@pytest.fixture
def broker(tmp_path):
    return Broker(tmp_path / "logs")


@pytest.mark.parametrize(("roll_hours", "hours"), [(168, 48), (0, 48), (5, 5)])
def test_the_delay_ends_without_a_write_and_a_restart_keeps_it(broker, roll_hours, hours):
    with broker.running(log_segment_roll_ms=roll_hours * 3_600_000):
        assert broker.count_commits(hours - 1) == 10
    with broker.running(log_segment_roll_ms=roll_hours * 3_600_000):
        assert [broker.count_commits(0.5), broker.count_commits(0.5)] == [10, 1]


def test_the_delay_ends_when_both_segments_reach_the_segment_size(broker):
    with broker.running():
        broker.commit(1)
        assert broker.count_commits(0) == 11
        assert len(broker.commit(12).inner.extent.bases) == 2
        assert broker.count_commits(0) == 14


def test_a_clock_that_goes_back_neither_ends_nor_extends_the_delay(broker):
    with broker.running():
        assert broker.count_commits(0) == 10
        broker.step = -30 * HOUR
        assert [broker.count_commits(it) for it in (0, 47, 1)] == [10, 10, 1]


def test_files_from_the_future_are_not_spared(broker):
    with broker.running():
        pass
    for path in broker.log_dir.glob("*/*.log"):
        os.utime(path, ns=(broker.now + 1000 * HOUR,) * 2)
    with broker.running():
        broker.commit(1)
        assert broker.count_commits(0) == 2


def test_without_birth_times_a_restart_does_not_begin_the_delay_again():
    now = 47 * HOUR
    assert compute_delay_left_ns(LOG, Segment(9, 0), Segment(9, now), now, now) == HOUR


@pytest.mark.slow
def test_a_backup_has_the_spared_commits_beside_compacted_ones(broker, tmp_path):
    first, second, database = (str(tmp_path / it) for it in ("first", "second", "db"))
    with broker.running():
        pass
    back_up(str(broker.log_dir), first, lambda *_: None)
    with broker.running():
        broker.commit(8).roll()
        assert broker.count_commits(24) == 9
    assert_starts_clean(broker.log_dir)
    back_up(str(broker.log_dir), second, lambda *_: None)
    assert run(["verdict", second, "--strict", "--fill-from", first]) == 0
    assert run(["build", second, "-o", database]) == 0
    assert rows(database, "select count(*) from offset_history") == [(9,)]
    with broker.running():
        broker.storage.compact(INTERNAL_TOPIC, broker.commit(0).inner.partition)
        assert broker.count_commits(0) == 1
