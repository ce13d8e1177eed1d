"""A compacted log loses its newest segments, so that a segment with gaps is the last one."""

import json
import shutil
from pathlib import Path

import pytest
from support.repairs import here, open_storage, repair

from cursus import layout
from cursus.backup.staging import back_up
from cursus.evidence.directory import LogDirectory
from cursus.formats.record import Record
from cursus.replay import startup
from cursus.replay.losses import select_damage
from inspect_db.cli.program import run

__all__ = ["here"]  # a fixture


ACCEPT = "--log-dir log --execute --accept-loss"


@pytest.fixture(scope="module")
def made(tmp_path_factory):
    """Compacted segments at 0, 10 and 20, and the active one at 30. ``fresh`` is a backup."""
    root = tmp_path_factory.mktemp("made")
    with open_storage(root / "log") as storage:
        storage.create_topic("prices", {"partitions": 1, "cleanup_policy": "compact"})
        for number in range(35):
            if number in {10, 20, 30}:
                storage.partition("prices", 0).roll()
            key = b"often" if number % 5 else b"once-%d" % number
            record = Record(key=key, payload=b"v", producer_id=b"p", sequence=number + 1)
            storage.publish("prices", 0, [record])
        storage.compact("prices", 0)
    back_up(str(root / "log"), str(root / "fresh"))
    return root


def lose(*bases, suffix=".*", topic="prices", partition=0):
    for base in bases:
        stem = layout.segment_log(partition, base).removesuffix(".log")
        for path in Path("log", topic).glob(stem + suffix):
            path.unlink()


def check():
    with LogDirectory.at("log") as evidence:
        return startup.plan(evidence)


def list_lost():
    plan = check()
    assert select_damage(plan.findings) == []
    return [tuple(it) for it in plan.partitions["prices", 0].log.lost_offsets]


def read_logs(root):
    return {it.name: it.read_bytes() for it in Path(root, "prices").glob("*.log")}


@pytest.mark.parametrize("suffix", [".*", ".log"])
@pytest.mark.parametrize("bases", [[30], [20, 30]])
def test_the_verdict_names_the_cause(bases, suffix, capsys):
    lose(*bases, suffix=suffix)
    run(["verdict", "log"])
    said = " ".join(capsys.readouterr().out.split())
    assert said.startswith("REFUSES")
    assert "the newest segment is missing" in said.partition("Expected result")[0]
    assert "cause is unknown" not in said
    assert "comes after offset" not in said


@pytest.mark.parametrize("suffix", [".*", ".log"])
@pytest.mark.parametrize("bases", [[30], [20, 30], [10, 20, 30]])
def test_a_copy_brings_all_back(bases, suffix):
    lose(*bases, suffix=suffix)
    status, said = repair("--log-dir log --from fresh --execute")
    assert status == 0, said
    assert list_lost() == []
    assert read_logs("log") == read_logs("fresh")


@pytest.mark.parametrize("suffix", [".*", ".log"])
@pytest.mark.parametrize(("bases", "first"), [([30], 30), ([20, 30], 16)])
def test_only_the_offsets_after_the_last_record_are_lost(bases, first, suffix):
    lose(*bases, suffix=suffix)
    assert repair(ACCEPT)[0] == 0
    assert list_lost() == [(first, 34, "missing")]
    # The producer can then tell that records are lost, and a retry is no duplicate.
    producers = json.loads(Path("log/prices", layout.producers_file_name(0)).read_bytes())
    assert producers["p"]["seq"] == first


@pytest.mark.parametrize(("bases", "first"), [([30], 30), ([20, 30], 16)])
def test_without_the_checkpoint_the_end_is_unknown(bases, first):
    lose(*bases)
    Path("log/prices", layout.hwm_file_name(0)).unlink()
    assert repair("--log-dir log --execute")[0] == 3
    assert repair(ACCEPT)[0] == 0
    assert list_lost() == [(first, 19_999_999, "unknown_end")]


def test_a_broker_leaves_a_visible_gap_if_the_last_segment_has_none():
    lose(10, 20, 30)
    log = Path("log/prices", layout.segment_log(0, 0))
    for path in log.parent.glob(f"{log.stem}.*"):
        if "compacted" in path.name:
            path.rename(layout.compaction_marker(str(log), 0))
        else:
            path.unlink()
    log.touch()
    assert ("newest_segment_missing", "data_missing") in [
        (it.code, it.effect) for it in check().findings
    ]
    with open_storage() as storage:
        assert storage
    assert repair(ACCEPT)[0] == 0
    assert list_lost() == [(0, 34, "missing")]


def test_a_rebuilt_log_loses_the_segments_after_a_long_loss():
    lose(30)
    Path("log/prices", layout.hwm_file_name(0)).unlink()
    assert repair(ACCEPT)[0] == 0
    lose(19_999_999, 20_000_000)
    status, said = repair(ACCEPT)
    assert status == 0, said
    assert list_lost() == [(30, 19_999_998, "unknown_end"), (19_999_999, 19_999_999, "missing")]


@pytest.mark.parametrize("has_copy", [False, True])
def test_the_offsets_topic_loses_its_newest_segment(has_copy):
    with open_storage() as storage:
        storage.register_group("g", "prices", 1)
        for offset in range(1, 6):
            storage.commit_offsets("g", "prices", {0: offset})
    (number,) = {
        key[1]
        for key, it in check().partitions.items()
        if it.log.internal and it.log.record_count >= 5
    }
    with open_storage() as storage:
        storage.partition(layout.INTERNAL_TOPIC, number).roll()
        assert storage.compact(layout.INTERNAL_TOPIC, number).segments_rewritten
        storage.commit_offsets("g", "prices", {0: 30})
    shutil.rmtree("fresh")
    back_up("log", "fresh")
    base = check().partitions[layout.INTERNAL_TOPIC, number].log.active.segment.base
    lose(base, topic=layout.INTERNAL_TOPIC, partition=number)
    assert check().first_cause.code == "newest_segment_missing"
    if not has_copy:
        assert repair("--log-dir log --execute")[0] == 3
    status, said = repair("--log-dir log --from fresh --execute" if has_copy else ACCEPT)
    assert status == 0, said
    assert check().consumers.groups["g"].offsets["prices"][0] == (30 if has_copy else 5)
