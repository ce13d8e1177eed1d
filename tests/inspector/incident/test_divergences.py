"""After a reverted snapshot, the comparison with a backup says where the histories part."""

import os
import shutil

import pytest
from support.repairs import here, made, open_storage
from support.rides import copy, verdict_document

from cursus.backup.staging import back_up
from cursus.formats.record import Record
from inspect_db.cli.program import run

__all__ = ["here", "made"]  # fixtures


def publish(topic, word, count):
    with open_storage() as storage:
        records = [Record(payload=b"%s %d" % (word, number)) for number in range(count)]
        storage.publish(topic, 0, records)


def revert(snapshot):
    shutil.rmtree("log")
    copy(snapshot, "log")


def show(capsys, *backups):
    run(["verdict", "log", *(f"--fill-from={it}" for it in backups)])
    return " ".join(capsys.readouterr().out.split()).replace(f"{os.getcwd()}/", "")


@pytest.mark.parametrize("is_torn", [False, True])
def test_the_offset_is_named_only_for_the_backup_with_other_records(capsys, is_torn):
    copy("log", "snapshot")
    publish("orders", b"given up", 20)
    back_up("log", "later")
    revert("snapshot")
    publish("orders", b"new", 25)
    if is_torn:  # an incident must not hide the comparison
        with open("log/orders/partition_0_segment_00000000000000000020.log", "ab") as log:
            log.write(b"\0\0")
    text = show(capsys, "fresh", "later")
    assert "Compared 30 application records with fresh, and none differs." in text
    assert "with later, which has other records in orders/0 from offset 30." in text
    assert verdict_document("log", "fresh", "later")["divergences"] == [
        {"topic": "orders", "partition": 0, "offset": 30, "copy": os.path.abspath("later")}
    ]


def test_a_log_that_was_empty_in_the_snapshot_differs_from_its_first_record(capsys):
    with open_storage() as storage:
        storage.create_topic("returns", {"partitions": 1})
    copy("log", "snapshot")
    publish("returns", b"given up", 20)
    back_up("log", "later")
    revert("snapshot")
    publish("returns", b"new", 25)
    text = show(capsys, "later")
    assert "with later, which has other records in returns/0 from offset 0." in text
    assert "none differs" not in text
