"""A group continues from its last readable commit only in the same life of its topic."""

import json
import os
import time

import pytest
from support.rides import copy, translating, verdict_document

from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.formats.consumer_offsets import keys as consumer_keys
from cursus.formats.record import Record
from inspect_db.cli.program import run
from inspect_db.salvage import salvage_with_report


def list_partitions(group):
    keys = consumer_keys.group_key(group), consumer_keys.offset_key(group, "t")
    return tuple(consumer_keys.partition_of(key, 4) for key in keys)


#: Groups by the partitions of their registration and of their commits.
GROUPS = {list_partitions(name): name for name in map("g{}".format, range(200))}
TOGETHER, APART, WITNESS = GROUPS[0, 0], GROUPS[1, 0], GROUPS[2, 2]
COMMITS = f"{layout.INTERNAL_TOPIC}/{layout.segment_log(0, 0)}"


def send(storage, life):
    storage.publish("t", 0, [Record(payload=b"%s-%d" % (life, at)) for at in range(20)])


@pytest.fixture
def after(tmp_path, monkeypatch):
    """The group reads 5 records, a backup is made, and it reads 7 more. Zeros hide what follows."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(os, "fsync", lambda _: None)

    def directory(group, then=None, *, witness=False, times=False):
        logs = tmp_path / "logs"
        with BlockingRuntime.start(str(logs)) as runtime:
            storage = runtime.storage
            for topic in ("first", "t"):
                storage.create_topic(topic, {"partitions": 1})
            for name in [WITNESS] * witness + [group]:
                storage.register_group(name, "t", 1)
            send(storage, b"old")
            storage.commit_offsets(group, "t", {0: 5})
        copy(logs, tmp_path / "backup")
        time.sleep(0.05)  # more than a tick of the clock of the files
        with BlockingRuntime.start(str(logs)) as runtime:
            storage = runtime.storage
            storage.commit_offsets(group, "t", {0: 12})
            readable = (logs / COMMITS).read_bytes()
            if then == "truncated":
                storage.truncate_topic("t", storage.topics["t"].revision)
            elif then == "created again":
                storage.delete_topic("t")
                storage.create_topic("t", {"partitions": 1})
            send(storage, b"new")
        (logs / COMMITS).write_bytes(readable + bytes(4096))  # too many for a power cut
        for path in () if times else logs.rglob("*"):
            os.utime(path)  # as after cp -r
        return logs

    return directory


def find_fallback_offsets(logs, *copies):
    """The offsets for the owner's step, and those that are only offered."""
    report = salvage_with_report(str(logs), "saved", fill_from=copies)
    assert not any(item.offsets for item in report.groups_with_exact_offsets)
    safe = report.fallback_positions.groups if report.fallback_positions else ()
    return tuple([it.offsets["t"][0] for it in its] for its in (safe, report.unproven_positions))


PROOFS = {
    "its registration": (APART, {}, ()),
    "an older group": (TOGETHER, {"witness": True}, ()),
    "the times": (TOGETHER, {"times": True}, ()),
    "a backup": (TOGETHER, {}, ("backup",)),
}


@pytest.mark.parametrize("proof", PROOFS)
def test_each_proof_puts_the_last_readable_commit_into_the_step(after, proof):
    group, options, copies = PROOFS[proof]
    assert find_fallback_offsets(after(group, **options), *copies) == ([12], [])


@pytest.mark.slow
@pytest.mark.parametrize("then", ["truncated", "created again"])
@pytest.mark.parametrize("proof", PROOFS)
def test_no_proof_holds_for_a_commit_of_an_earlier_life(after, proof, then):
    group, options, copies = PROOFS[proof]
    offered = [12] * (group == TOGETHER)  # the deletion of the other group is readable
    if copies and then == "created again":
        offered = []  # the backup has other records, which proves that this offset would skip some
    assert find_fallback_offsets(after(group, then, **options), *copies) == ([], offered)


def test_times_that_were_set_by_hand_prove_nothing(after):
    logs = after(TOGETHER, "truncated")
    for path in logs.rglob("*"):
        os.utime(path, (1_000_000_000.5,) * 2)
    assert find_fallback_offsets(logs) == ([], [12])


@pytest.mark.slow
@translating()
def test_without_a_proof_the_commit_is_offered_with_its_risk(after, tmp_path, capsys):
    document = verdict_document(logs := after(TOGETHER))
    (offer,) = document["offers"]
    assert not any(step["owner"] for step in document["way_out"])
    assert "skips records permanently if the topic was truncated" in offer["text"]
    assert run(["recover", str(logs), "-o", "logs-recovered"]) == 3
    assert "unproven-positions.json, groups reprocess less, but it skips" in capsys.readouterr().out
    file = tmp_path / "logs-recovered-salvage" / "unproven-positions.json"
    assert f" --from {file} " in offer["command"]
    assert [item["offset"] for item in json.loads(file.read_text())["positions"]] == [12]
