"""What is durable before each step of a roll, a retention pass, a compaction and a truncation."""

import errno
from contextlib import nullcontext
from unittest import mock

import pytest
from support.compactable_logs import log_settings, open_log
from support.sync_watch import SyncWatch

from cursus import layout
from cursus.formats.record import Record
from cursus.storage.disk.durable import Durable
from cursus.storage.log.compaction import remove_empty_segments

#: Every record but the first of a segment gets an index entry.
DENSE = {"log_index_interval_bytes": 1, "log_min_cleanable_dirty_ratio": 0.01}


def log_at(base):
    return f"orders/{layout.segment_log(0, base)}"


def index_at(base):
    return f"orders/{layout.segment_index(0, base)}"


def open_three_segments(tmp_path, **settings):
    """The segments begin at 0, 2 and 4. The active one has two records too."""
    log = open_log(tmp_path, log_settings(**DENSE, **settings), lock=None)
    for base in (0, 2, 4):
        log.roll()
        log.append_batch([Record(key=b"k", payload=b"%d" % base)] * 2)
    return log


@pytest.fixture
def watch(tmp_path, monkeypatch):
    return SyncWatch(tmp_path, monkeypatch)


def test_a_segment_is_durable_before_the_next_whose_name_is_before_its_records(tmp_path, watch):
    with open_three_segments(tmp_path, log_record_checksums=False):  # which are never synced
        assert watch.unsynced_before("create", log_at(2)) == set()
        assert watch.unsynced_before("write", log_at(2), "orders") == set()
        assert watch.unsynced() == {index_at(4)}
    assert watch.unsynced() == set()


def test_a_segment_has_durably_left_the_log_before_retention_frees_its_space(tmp_path, watch):
    with open_three_segments(tmp_path, log_retention_bytes=1) as log:
        assert log.apply_retention().removed == (0, 2)
        assert watch.unsynced_before("unlink", "orders/*", "orders") == set()


@pytest.mark.parametrize("is_full", [False, True])
def test_the_start_record_is_durably_new_or_gone_before_retention_renames(tmp_path, watch, is_full):
    full_disk = mock.patch.object(Durable, "replace_file", side_effect=OSError(errno.ENOSPC, ""))
    with open_three_segments(tmp_path, log_retention_bytes=1) as log:
        with full_disk if is_full else nullcontext():
            assert log.apply_retention().removed == (0, 2)
        assert (tmp_path / "orders/partition_0.start").exists() != is_full
        for pattern in ("orders", "*.start"):
            assert watch.unsynced_before("rename", f"{index_at(0)}*", pattern) == set()


def test_the_copies_of_a_compaction_are_durable_before_they_get_their_names(tmp_path, watch):
    with open_three_segments(tmp_path, log_cleanup_policy="compact") as log:
        watch.forget_steps()
        log.compact()
    # The copy gets the time of its original after the sync. Losing that time loses no record.
    assert watch.unsynced_before("rename", "orders/*", "*00.*") == {
        f"{log_at(0)}.compacting (attributes)",
        f"orders/{layout.segment_checksums(0, 0)}",
    }
    assert watch.unsynced_before("rename", log_at(0), "orders") == set()


def test_an_empty_segment_loses_its_index_its_log_and_its_marker_in_this_order(tmp_path, watch):
    with open_three_segments(tmp_path, log_cleanup_policy="compact") as log:
        log.roll()
        log.compact()
        log._loop.run(log.inner.remove_empty_segments())
        assert log.segments == (0, 4, 6)
        assert watch.unsynced_before("unlink", log_at(2), "orders") == set()
        assert watch.unsynced_before("unlink", f"{log_at(2)}.*", "orders") == set()
        assert watch.unsynced("orders") == set()


def test_only_the_marker_that_shows_an_empty_log_outlives_it(tmp_path, watch):
    with open_three_segments(tmp_path, log_cleanup_policy="compact") as log:
        log.roll()
        log.compact()
        outdated = tmp_path / f"{log_at(2)}.compacted-99"
        outdated.touch()
        remained = []
        files = log.inner._files
        remove_empty_segments(
            files.fs, files.paths, files.extent(), lambda _: remained.append(outdated.exists())
        )
    assert remained == [False]


def test_a_truncation_removes_one_segment_durably_before_the_next(tmp_path, watch):
    with open_three_segments(tmp_path) as log:
        watch.forget_steps()
        log.truncate(1)
        assert watch.unsynced_before("unlink", log_at(2)) == set()
        # The old index could point past the end of the shorter log.
        assert watch.unsynced_before("create", index_at(0)) == set()
        assert watch.unsynced("orders") == set()
