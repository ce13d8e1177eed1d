"""The work for each segment does not grow with the number of files in its topic."""

import os
from pathlib import Path
from unittest.mock import Mock

import pytest
from support.compactable_logs import log_settings, open_log

from cursus import layout
from cursus.formats.record import Record
from cursus.storage.disk.durable import Durable
from cursus.storage.log.compaction import remove_copies
from cursus.storage.log.retention import retain
from cursus.storage.log.segment_files import PartitionPaths


@pytest.fixture
def log(tmp_path, monkeypatch):
    """Twenty closed segments of one record each, beside 100 files of another partition."""
    monkeypatch.setattr(os, "fsync", lambda _: None)
    settings = log_settings(log_cleanup_policy="delete,compact", log_retention_bytes=1)
    with open_log(tmp_path, settings) as log:
        for base in range(100):
            (tmp_path / "orders" / layout.segment_index(1, base)).touch()
        for _ in range(20):
            log.append(Record(key=b"k", payload=b"v"))
            log.roll()
        yield log


@pytest.fixture
def count_work(log, monkeypatch):
    listdir, classify = Mock(wraps=os.listdir), Mock(wraps=layout.classify)
    monkeypatch.setattr(os, "listdir", listdir)
    monkeypatch.setattr(layout, "classify", classify)
    return lambda: {"listings": listdir.call_count, "parsed names": classify.call_count}


@pytest.mark.parametrize(("segments", "listings"), [(0, 0), (1, 1), (20, 1)])
def test_retention_lists_the_directory_once_if_a_segment_is_due(
    segments, listings, log, count_work
):
    assert len(log.apply_retention(below=segments).removed) == segments
    assert count_work() == {"listings": listings, "parsed names": 0}


def test_a_truncation_lists_the_directory_once(log, count_work):
    log.truncate(0)
    assert log.segments == (0,)
    assert count_work() == {"listings": 1, "parsed names": 0}


def test_a_compaction_and_its_cleanup_list_the_directory_once_each(log, count_work):
    assert log.compact().segments_rewritten == 19
    log._loop.run(log.inner.remove_empty_segments())
    assert log.segments == (0, 19, 20)
    assert count_work() == {"listings": 2, "parsed names": 19}  # the markers


def test_a_compaction_replaces_the_copy_of_an_earlier_attempt(log, tmp_path):
    (tmp_path / "orders" / layout.compacting_file_name(layout.segment_log(0, 7))).touch()
    assert log.compact().segments_rewritten == 19


def test_an_abandoned_compaction_lists_the_directory_once(tmp_path, count_work):
    paths = PartitionPaths(str(tmp_path), "orders", 0)
    for path in (paths.log(3), paths.index(3), paths.marker(19, 50)):
        Path(layout.compacting_file_name(path)).touch()
    remove_copies(Durable(), paths, range(20))
    assert count_work() == {"listings": 1, "parsed names": 0}
    assert list(tmp_path.glob("orders/*.compacting")) == []


def test_retention_takes_only_the_markers_and_lost_indexes_up_to_its_last_segment(tmp_path):
    paths = PartitionPaths(str(tmp_path), "t", 1)
    expired = [
        *map(paths.log, (10, 20)),
        *map(paths.index, (0, 9, 10, 11, 20)),
        paths.marker(10, 1),
        paths.marker(20, 7),
        paths.log(20) + ".compacted-x",
    ]
    kept = [
        *map(paths.log, (30, 40)),
        paths.index(21),
        paths.index(5) + ".bak",
        paths.marker(30, 1),
        paths.marker(20, 1) + ".compacting",
        *(paths.file(layout.segment_index(other, 5)) for other in (0, 2, 10)),
    ]
    os.mkdir(paths.directory)
    for path in expired + kept:
        Path(path).write_bytes(b"x")
    settings = log_settings(log_retention_bytes=1)
    result = retain(Durable(), paths, (10, 20, 30, 40), settings, 0, lambda _: None, below=30)
    assert (result.removed, result.failure) == ((10, 20), None)
    assert set(map(paths.file, os.listdir(paths.directory))) == set(kept)
