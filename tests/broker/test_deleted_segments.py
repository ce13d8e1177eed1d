"""Somebody deletes segments under a running broker."""

import os

import pytest
from support.upkeep_help import COMPACTS, HOUR, MINUTE, ManualMachine, store

from cursus import layout
from cursus.evidence.directory import LogDirectory
from cursus.replay.startup import plan


def delete(log_dir, base):
    for name in (layout.segment_log(0, base), layout.segment_index(0, base)):
        (log_dir / "t" / name).unlink()


def bases_in(log_dir):
    return sorted(int(path.stem[-20:]) for path in log_dir.glob("t/*.log"))


def errors(caplog):
    return [item.getMessage() for item in caplog.records if item.levelname == "ERROR"]


def test_a_failed_read_is_logged_once(tmp_path, caplog):
    with store(tmp_path, ManualMachine()) as it:
        it.storage.create_topic("t", {"partitions": 1})
        it.fill("t")
        delete(tmp_path, 0)
        for _ in range(2):
            with pytest.raises(FileNotFoundError):
                it.storage.partition("t", 0).read(0)
        it.after(2 * MINUTE)
    (said,) = errors(caplog)
    assert f"deleted {tmp_path}/t/{layout.segment_log(0, 0)}, so consumers" in said


@pytest.mark.parametrize("number", [0, 1])
def test_retention_reports_the_loss_and_passes_it_with_the_next_segment(tmp_path, caplog, number):
    world = ManualMachine()
    with store(tmp_path, world) as it:
        it.storage.create_topic("t", {"partitions": 1, "retention_hours": 1})
        it.fill("t")
        bases = bases_in(tmp_path)
        delete(tmp_path, bases[number])
        it.after(2 * MINUTE)
        assert (len(errors(caplog)), it.storage.partition("t", 0).log_start) == (1, 0)
        old = world.now - 2 * HOUR
        for base in {*bases[:3]} - {bases[number]}:
            os.utime(tmp_path / "t" / layout.segment_log(0, base), ns=(old, old))
        it.after(MINUTE)
        assert (bases_in(tmp_path), it.upkeep.failures) == (bases[3:], {})
        assert it.storage.partition("t", 0).log_start == bases[3]
    assert len(errors(caplog)) == 1


def test_compaction_goes_on_and_does_not_hide_the_loss(tmp_path, caplog):
    with store(tmp_path, ManualMachine()) as it:
        it.storage.create_topic("t", COMPACTS)
        it.fill("t", 20, key=b"k")
        bases = bases_in(tmp_path)
        delete(tmp_path, bases[2])
        it.after(3 * MINUTE)
        assert (it.upkeep.failures, len(errors(caplog))) == ({}, 1)
        sizes = [
            os.path.getsize(tmp_path / "t" / layout.segment_log(0, bases[n])) for n in (0, 1, 3)
        ]
        assert list(map(bool, sizes)) == [False, True, False]
    with LogDirectory.at(str(tmp_path)) as evidence:
        assert "segment_ends_early" in {item.code for item in plan(evidence).findings}
