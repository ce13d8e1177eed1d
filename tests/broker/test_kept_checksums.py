"""The checksums of a lost closed log stay as long as its index, and never meet other records."""

import gzip
import os
import shutil
from pathlib import Path

import pytest
from support.repairs import (
    ACTIVE,
    FIRST,
    SECOND,
    change,
    here,
    made,
    make_value,
    open_storage,
    read_bytes,
    repair,
)

from cursus import layout
from cursus.evidence.directory import LogDirectory
from cursus.formats.record import Record
from cursus.replay.startup import plan

__all__ = ["here", "made"]  # fixtures


def restart():
    with open_storage():
        pass


def list_findings():
    with LogDirectory.at("log") as directory:
        return sorted(it.code for it in plan(directory).findings if it.severity != "info")


def list_bases(suffix, topic="orders"):
    return sorted(int(it.stem[-20:]) for it in Path("log", topic).glob(f"*{suffix}"))


def write_other_orders(storage, numbers):
    """They have the offsets, the segments and the lengths of the earlier orders."""
    for number in numbers:
        if number in {10, 20}:
            storage.partition("orders", 0).roll()
        storage.publish("orders", 0, [Record(payload=make_value(number + 50))])


@pytest.mark.parametrize(("log", "number"), [(FIRST, 3), (SECOND, 12)], ids=["first", "second"])
def test_a_log_that_was_compressed_during_a_start_is_still_checked(log, number):
    packed = Path(f"{log}.gz")
    packed.write_bytes(gzip.compress(log.read_bytes()))
    log.unlink()
    restart()
    restart()
    log.write_bytes(gzip.decompress(packed.read_bytes()))
    packed.unlink()
    assert list_findings() == []
    change(log, number)
    assert list_findings() == ["record_changed"]


@pytest.mark.parametrize("log", [FIRST, SECOND], ids=["first", "second"])
def test_a_closed_log_can_be_repaired_after_a_start(log):
    before = read_bytes("log/orders")
    log.unlink()
    restart()
    assert repair()[0] == 0
    restart()  # which takes the loss out of the start record
    assert read_bytes("log/orders") == before


def test_the_checksums_of_a_lost_active_log_go_because_its_offsets_may_be_used_again():
    ACTIVE.unlink()
    restart()
    assert list_bases(".crc") == [0, 10]


def test_a_start_removes_them_once_the_index_is_gone():
    SECOND.unlink()
    SECOND.with_suffix(".index").unlink()
    restart()
    assert list_bases(".crc") == [0, 20]


def test_a_start_removes_them_if_retention_was_deleting_the_log():
    FIRST.rename(layout.deleted_file_name(str(FIRST)))
    restart()
    assert (list_bases(".crc"), list_bases(".index")) == ([10, 20], [10, 20])


@pytest.mark.parametrize("log", [FIRST, SECOND], ids=["first", "second"])
def test_retention_removes_them_with_the_index(log):
    log.unlink()
    with open_storage(log_retention_bytes=1) as storage:
        storage.partition("orders", 0).roll()
        storage.retain("orders", 0)
    assert (list_bases(".crc"), list_bases(".index")) == ([], [30])


@pytest.mark.parametrize("has_checksums", [True, False])
def test_a_truncation_removes_them_before_a_new_segment_gets_their_base(has_checksums):
    SECOND.unlink()
    with open_storage(log_record_checksums=has_checksums) as storage:
        storage.partition("orders", 0).truncate(9)
        assert (list_bases(".crc"), list_bases(".index")) == ([0], [0])
        write_other_orders(storage, range(9, 25))
    assert list_findings() == []


@pytest.mark.parametrize("remove", ["truncate", "delete"])
def test_they_go_with_the_records_of_their_topic(remove):
    SECOND.unlink()
    with open_storage(log_record_checksums=False) as storage:
        if remove == "truncate":
            storage.truncate_topic("orders", 1)
        else:
            storage.delete_group("billing")
            storage.delete_topic("orders")
            storage.create_topic("orders", {"partitions": 1})
        write_other_orders(storage, range(25))
    assert (list_bases(".crc"), list_findings()) == ([], [])


def test_a_start_removes_them_if_the_log_has_become_shorter_than_their_base():
    SECOND.unlink()
    restart()
    for path in (ACTIVE, *(it.with_suffix(".index") for it in (SECOND, ACTIVE))):
        path.unlink()
    os.unlink("log/orders/partition_0.hwm")
    with open_storage(log_record_checksums=False) as storage:
        write_other_orders(storage, range(10, 25))
    assert (list_bases(".crc"), list_findings()) == ([0], [])


def write_prices():
    """Write three closed segments of four records, in which two keys alternate."""
    with open_storage() as storage:
        storage.create_topic("prices", {"partitions": 1, "cleanup_policy": "compact"})
        for number in range(12):
            record = Record(key=b"%d" % (number % 2), payload=make_value(number))
            storage.publish("prices", 0, [record])
            if number % 4 == 3:
                storage.partition("prices", 0).roll()
    return Path("log/prices", layout.segment_log(0, 4))


def test_they_still_fit_after_a_compaction_of_the_other_segments():
    log = write_prices()
    log.rename("moved")
    with open_storage() as storage:
        assert storage.compact("prices", 0).records_removed == 2
    os.rename("moved", log)
    assert list_findings() == []
    change(log, 5)
    assert list_findings() == ["record_changed"]


def test_a_start_removes_them_if_another_segment_has_their_offsets():
    log = write_prices()
    for suffix in (".index", ".crc"):
        stray = log.with_name(layout.segment_log(0, 6)).with_suffix(suffix)
        shutil.copyfile(log.with_suffix(suffix), stray)
    restart()
    assert list_bases(".crc", "prices") == [0, 4, 8]
