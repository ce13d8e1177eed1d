"""A repair skips what an earlier scan has proven, and still notices every other byte."""

import shutil
from pathlib import Path

import pytest
from support.repairs import open_storage, overwrite, repair

from cursus import layout
from cursus.backup.staging import back_up
from cursus.evidence import known_scans, parallel_scan
from cursus.evidence.directory import LogDirectory
from cursus.evidence.scan import vectorized
from cursus.formats.record import Record
from cursus.replay import startup
from cursus.replay.changed_records import RECORD_CHANGED

#: The first segment fills two windows of a scan, and the second one five.
CLOSED, ACTIVE = (f"orders/{layout.segment_log(0, base)}" for base in (0, 500))
COUNT = 2300


def make_value(number):
    return (b"order-%04d" % number).ljust(10_000, b".")


@pytest.fixture(scope="module")
def written(tmp_path_factory):
    root = tmp_path_factory.mktemp("written")
    with open_storage(root / "log", log_index_interval_bytes=1 << 20) as storage:
        storage.create_topic("orders", {"partitions": 1})
        for first in range(0, COUNT, 100):
            if first == 500:
                storage.partition("orders", 0).roll()
            values = map(make_value, range(first, first + 100))
            storage.publish("orders", 0, [Record(payload=it) for it in values])
    back_up(str(root / "log"), str(root / "copy"))
    return root


@pytest.fixture(autouse=True)
def copied(written, tmp_path, monkeypatch):
    shutil.copytree(written, tmp_path, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)


def check(path):
    with LogDirectory.at(path, holds_lock=True) as directory:
        return parallel_scan.plan(directory)


def damage(number, data):
    path = Path("log", ACTIVE)
    overwrite(path, path.read_bytes().index(make_value(number)) + 50, data)


def test_an_equal_segment_is_not_decoded_again(monkeypatch):
    with LogDirectory.at("copy") as directory:
        expected = startup.plan(directory).partitions["orders", 0]
    with known_scans.share_scans():
        check("log")
        monkeypatch.setattr(vectorized._ColumnScan, "_scan_by_columns", None)
        found = check("copy").partitions["orders", 0]
    assert (found.log.segments, found.producers) == (expected.log.segments, expected.producers)


@pytest.mark.parametrize(("suffix", "position"), [(".log", 3_000_000), (".crc", 40), (".index", 9)])
def test_a_segment_with_one_other_byte_is_scanned(suffix, position):
    overwrite(Path("copy", CLOSED).with_suffix(suffix), position, b"!")
    expected = check("copy").partitions["orders", 0].log
    with known_scans.share_scans():
        assert check("log").partitions["orders", 0].log != expected
        assert check("copy").partitions["orders", 0].log == expected
    assert (suffix == ".log") == any(it.code == RECORD_CHANGED for it in expected.findings)


@pytest.mark.parametrize(("data", "lost"), [(bytes(10_000), [1400, 1401]), (b"!", [1400])])
def test_only_the_surroundings_of_damage_are_read_again(data, lost):
    damage(1400, data)
    assert len(check("log").partitions["orders", 0].log.segments[1].list_inner_spans()) >= 1
    shutil.copytree("log", "other")

    assert repair("--log-dir other --from copy --archive a --execute")[0] == 0
    assert Path("other", ACTIVE).read_bytes() == Path("copy", ACTIVE).read_bytes()

    assert repair("--log-dir log --archive b --execute --accept-loss")[0] == 0
    with open_storage() as storage:
        found = [(it.offset, it.payload) for it in storage.partition("orders", 0).records()]
    assert found == [(it, make_value(it)) for it in range(COUNT) if it not in lost]
