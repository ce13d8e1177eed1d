"""Where a log rolls, indexes and truncates, at the boundary of each rule."""

from contextlib import closing
from pathlib import Path

import pytest
from support.store_help import OperationRecorder

from cursus.formats.record import Record
from cursus.storage.blocking_log import BlockingLog
from cursus.storage.disk.durable import Durable
from cursus.storage.disk.locks import lock_partition
from cursus.storage.errors import WriteFailedError, WriteRefusedError
from cursus.storage.log.segment_files import (
    IndexSizes,
    PartitionPaths,
    PendingFrames,
    create_segment,
    open_segment,
)
from cursus.storage.log_settings import LogSettings

TWO_ENTRIES = IndexSizes(size=32, interval=100)


def make_frame(offset, *, batch=False):
    return PendingFrames([bytes(100)], first=offset, count=1, size=100, batch=batch)


@pytest.fixture
def paths(tmp_path):
    (tmp_path / "t").mkdir()
    return PartitionPaths(str(tmp_path), "t", 0)


@pytest.mark.parametrize(("interval", "step"), [(-1, 4096), (0, 4096), (1, 1)])
def test_an_index_interval_must_be_positive(interval, step):
    assert IndexSizes(32, interval).step == step


@pytest.mark.parametrize(
    ("frames", "limit", "batch", "full"),
    [
        (0, 1, False, False),
        (1, 199, False, True),
        (1, 200, False, False),
        (2, 999, False, False),
        (2, 999, True, True),
        (3, 999, False, True),
    ],
)
def test_a_segment_is_full_if_its_log_or_index_would_overflow(paths, frames, limit, batch, full):
    with closing(create_segment(Durable(), paths, 0, TWO_ENTRIES)) as segment:
        for offset in range(frames):
            segment.add(make_frame(offset))
        assert segment.is_full_for(make_frame(frames, batch=batch), limit) is full


@pytest.mark.parametrize(("log_bytes", "index_bytes"), [(100, 0), (200, 16), (300, 32)])
def test_an_index_entry_at_the_end_of_the_log_is_dropped(paths, log_bytes, index_bytes):
    with closing(create_segment(Durable(), paths, 0, TWO_ENTRIES)) as segment:
        for offset in range(3):
            segment.add(make_frame(offset))
        segment.sync_log(confirm=lambda: None)
        segment.log.truncate(log_bytes)
    with closing(open_segment(Durable(), paths, 0, TWO_ENTRIES)) as segment:
        assert segment.index_used == index_bytes


def test_truncation_may_reach_both_ends_of_the_log(tmp_path):
    with BlockingLog.open(Durable(), tmp_path, "t", 0) as log:
        log.append(Record())
        with pytest.raises(WriteRefusedError) as refusal:
            log.truncate(2)
        assert refusal.value.code == "truncate_beyond_log_end"
        assert (log.truncate(1), log.leo) == (False, 1)
        assert (log.truncate(0), log.leo) == (True, 0)


def test_the_age_of_an_open_segment_ignores_a_file_server_whose_clock_is_behind(tmp_path):
    settings = LogSettings(log_segment_roll_ms=1000)
    with BlockingLog.open(
        Durable(), tmp_path, "t", 0, settings=settings, clock=lambda: 2**62
    ) as log:
        log.append(Record())
        assert log.tick() is False


def test_a_failed_write_is_logged_once(tmp_path, caplog):
    disk = OperationRecorder()
    with BlockingLog.open(Durable(disk), tmp_path, "t", 0) as log:
        disk.fail_at = len(disk.operations)
        with pytest.raises(WriteFailedError):
            log.append(Record())
    [entry] = caplog.records
    assert entry.levelname == "ERROR"
    assert entry.message.endswith("injected")


def test_a_new_segment_empties_a_leftover_index(paths):
    index = Path(paths.index(0))
    index.write_bytes(b"x" * 16)
    create_segment(Durable(), paths, 0, TWO_ENTRIES).close()
    assert index.read_bytes() == bytes(32)


def test_a_log_whose_truncation_failed_is_readable_refuses_changes_and_frees_its_lock(paths):
    def fail_at_truncate(operation):
        if operation.kind == "truncate" and operation.path.endswith(".log"):
            raise OSError("injected")

    with BlockingLog.open(Durable(fail_at_truncate), paths.log_dir, "t", 0) as log:
        log.append_batch([Record(payload=b"x")] * 2)
        with pytest.raises(WriteFailedError):
            log.truncate(1)
        assert [it.offset for it in log.read(0)] == [0, 1]
        with pytest.raises(WriteFailedError):
            log.truncate(2)  # although there is nothing to remove
    lock_partition(paths.log_dir, "t", 0).close()


def test_a_compaction_that_was_not_worthwhile_does_not_read_the_same_segments_again(paths):
    read_paths = []

    class Disk(Durable):
        def open_read(self, path):
            read_paths.append(path)
            return super().open_read(path)

    settings = LogSettings(log_cleanup_policy="compact")
    with BlockingLog.open(Disk(), paths.log_dir, "t", 0, settings=settings) as log:
        log.append(Record(key=b"k", payload=b"x"))
        log.roll()
        for is_read in (True, False):
            read_paths.clear()
            assert log.compact().skipped_reason == "no_superseded_records"
            assert (paths.log(0) in read_paths) == is_read
