"""The conflict copies of sync tools."""

import os
import shutil

import pytest
from support.rides import (
    ACTIVE,
    CARTS,
    FIRST,
    figures,
    files,
    follow,
    kinds,
    verdict_document,
    zero,
)

from cursus import layout

MARKS = [
    ".sync-conflict-20260304-101112-K3XQ7ZD",
    " (Ann's conflicted copy 2026-03-04)",
    " (In Konflikt stehende Kopie von PC 2026-03-04 (1))",
    "_conflict-20260304-101112",
    "-DESKTOP-4F7Q2",
    " 2",
]


def conflict(path, mark=MARKS[0]):
    return path.with_name(mark.join(os.path.splitext(path.name)))


def test_one_step_moves_the_copies_of_all_tools(logs, history, tmp_path):
    names = [ACTIVE, FIRST, CARTS, layout.MANIFEST, layout.JOURNAL, "rides/partition_0.hwm"]
    for name, mark in zip(names, MARKS, strict=True):
        shutil.copy(logs / name, conflict(logs / name, mark))
    document = verdict_document(logs)
    assert (kinds(document), document["impact"]) == (["conflict_copies"], [])
    commands = [step["command"] for step in document["way_out"]]
    assert commands[::2] == ["systemctl stop cursus", "systemctl start cursus"]
    follow(document)
    assert files(logs) == files(history / "new")
    assert len(files(next(tmp_path.glob("*-conflicts")))) == len(names)


def test_a_copy_that_continues_its_original_takes_its_place(logs, history):
    for name in (layout.JOURNAL, "payments/" + layout.segment_log(0, 0)):
        (logs / name).rename(conflict(logs / name))
        shutil.copy(history / "old" / name, logs / name)
    shutil.copy(logs / FIRST, conflict(logs / FIRST))
    (logs / FIRST).write_bytes(b"")
    document = verdict_document(logs)
    assert (kinds(document), document["impact"]) == (["conflict_copies"], [])
    follow(document)
    assert files(logs) == files(history / "new")


def test_a_copy_with_other_records_is_named_and_never_merged(logs, history):
    other = conflict(logs / ACTIVE)
    other.write_bytes((logs / ACTIVE).read_bytes().replace(b"ride-29", b"RIDE-29"))
    document = verdict_document(logs)
    assert figures(document) == {("rides", "possibly_missing"): ("unknown", None)}
    assert other.name in document["way_out"][1]["text"]
    follow(document)
    assert files(logs) == files(history / "new")


def test_other_damage_is_still_recovered(logs):
    shutil.copy(logs / ACTIVE, conflict(logs / ACTIVE))
    zero(logs / FIRST, 2, 3)
    document = verdict_document(logs)
    assert kinds(document) == ["conflict_copies", "damaged_bytes"]
    assert figures(document)["rides", "destroyed"] == ("exact", 2)
    assert document["remedy"] == "by_hand"
    follow(document)
    assert verdict_document(logs)["verdict"] == "starts_clean"


@pytest.mark.parametrize("name", ["notes (conflicted copy).txt", "rides/partition_7 2.hwm"])
def test_other_files_are_no_conflict_copies(logs, name):
    (logs / name).write_text("1")
    assert "conflict_copies" not in kinds(verdict_document(logs))
