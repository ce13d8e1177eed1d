"""The salvage of each older release's storage equals the ledger of its workload."""

import random
import shutil
import struct
from collections import Counter

import numpy as np
import pytest
from support.older_storage import NAMES, read_truth, unpack_log_dir
from support.saved_records import saved_lines, value_of

from cursus import layout
from cursus.formats.recovery import salvage_report
from cursus.formats.recovery.jsonl import from_json_data
from inspect_db.cli.program import run
from inspect_db.salvage import salvage_with_report
from inspect_db.salvage.reading import extents

WITH_MANIFEST = {"aug04-clean", "aug18-clean", "aug18-roll", "mar-up-to-aug18"}
WITHOUT_KEYS = {"jan08-clean", "mar-clean", "mar-roll", "apr-clean"}
#: The first offset that the files of a topic still have.
FIRST = {("aug18-roll", "rolled"): 289, ("aug18-roll", "prices"): 361}


def list_written_records(name):
    """The records that the files have, by topic, in the order in which they were sent."""
    ledger = read_truth(name)
    found = {
        topic: items[FIRST.get((name, topic), 0) :] for topic, items in ledger["written"].items()
    }
    if name not in WITH_MANIFEST | {"jul16-kill"} and "deleted_topic" in ledger:
        found["dropped"] = ledger["deleted_topic"]
    return found


@pytest.mark.slow
@pytest.mark.parametrize("name", NAMES)
def test_the_salvage_equals_the_ledger(name, tmp_path, capsys):
    output = tmp_path / "saved"
    status = run(["salvage", str(unpack_log_dir(name, tmp_path)), "-o", str(output)])
    said = capsys.readouterr().err
    ledger, saved = read_truth(name), saved_lines(output)
    report = salvage_report.decode((output / "salvage.json").read_bytes())

    assert any(it.startswith("an older release wrote this storage") for it in said.splitlines()[:2])
    assert status == (0 if name in WITH_MANIFEST else 3)
    assert ("no data loss detected" if status else "SAVED COMPLETELY") in said.splitlines()[-1]
    assert ("the old release kept no" in said) == bool(status)
    assert ("never stored: the keys" in said) == (name in WITHOUT_KEYS | {"mar-up-to-aug18"})
    assert not report.losses

    records = list_written_records(name)
    assert {topic for topic, _ in saved} == set(records)
    for topic, items in records.items():
        logs = [lines for (other, _), lines in saved.items() if other == topic]
        sent = [value_of(item) for item in items]
        assert Counter(from_json_data(line.value) for lines in logs for line in lines) == Counter(
            sent
        )
        for lines in logs:
            places = [sent.index(from_json_data(line.value)) for line in lines]
            assert places == sorted(places)
            offsets = [line.offset for line in lines]
            if topic != "ledger":  # its markers have offsets too
                assert offsets == list(range(offsets[0], offsets[0] + len(lines)))
            for line, item in zip(lines, (items[at] for at in places), strict=True):
                keyless = name in WITHOUT_KEYS or (
                    name == "mar-up-to-aug18" and sent.index(from_json_data(line.value)) < 60
                )
                assert line.key == ("" if keyless else item["key"])
                if not keyless:
                    assert line.aggregate_version == item.get("aggregate_version", 0)
                    assert line.event_type == item.get("event_type", "")
    for place, served in ledger["served_before_stop"].items():
        topic, partition = place.split("/")
        by_offset = {
            line.offset: from_json_data(line.value)
            for line in saved.get((topic, int(partition)), ())
        }
        assert all(by_offset[item["offset"]] == value_of(item) for item in served)

    counts = Counter(item.topic for item in report.partitions)
    for topic, arguments in ledger["topics"].items():
        assert f"partitions={counts[topic]}" in arguments.split()
    snapshots = [line for lines in saved_lines(output / "snapshots").values() for line in lines]
    assert [
        {"topic": it.topic, "key": it.key, "version": it.aggregate_version, "value": it.value}
        for it in snapshots
    ] == ledger["snapshots"]
    assert sum(item.from_deleted for item in report.partitions) == 242 * (name == "mar-roll")
    assert ("242 records from .deleted segments" in said) == (name == "mar-roll")

    commits = {}
    for item in report.last_commits:
        commits.setdefault(item.group, {})[f"{item.topic}/{item.partition}"] = item.offset
        assert item.versioned == ("aug18" in name)
    assert commits == ledger["commits"]
    assert report.offsets_replayed == name.startswith("aug18")
    assert any(group.offsets for group in report.groups) == (name == "aug18-clean")


def read_frames(data):
    """The start and the end of each frame of an intact file."""
    start = 0
    while start < len(data):
        end = start + 4 + int.from_bytes(data[start : start + 4])
        yield start, end
        start = end


def damage(path, chance):
    """Damage a log. Returns false if what remains is a whole log with fewer records."""
    data = path.read_bytes()
    borders = [0, *(end for _, end in read_frames(data))]
    kind = chance.choice(["cut", "zeroed", "zeroed", "gone"])
    if kind == "gone":
        path.unlink()
        return False
    if kind == "cut":
        size = chance.randrange(len(data))
        path.write_bytes(data[:size])
        return size not in borders
    # Zeros within one value cannot be detected, so they cover a length field.
    border = chance.choice(borders[:-1])
    start = max(border - chance.choice([0, chance.randrange(40), chance.randrange(400)]), 0)
    stop = min(border + chance.choice([4, chance.randrange(4, 600)]), len(data))
    path.write_bytes(data[:start] + bytes(stop - start) + data[stop:])
    return True


@pytest.mark.slow
@pytest.mark.sample(every=2)
@pytest.mark.parametrize("name", NAMES)
def test_damage_is_reported_and_invents_nothing(name, tmp_path, size):
    logs = unpack_log_dir(name, tmp_path)
    if (logs / "clicks" / "partition_0_segment_4.log").exists():  # a third of 13 MB is enough
        for number in range(4, 13):
            (logs / "clicks" / f"partition_0_segment_{number}.log").unlink()
    salvage_with_report(str(logs), str(tmp_path / "whole"))
    whole = saved_lines(tmp_path / "whole")  # the test above compares this with the ledger
    files = sorted(
        path
        for path in logs.glob("[!_]*/*.log*")
        if path.suffix in {".log", ".deleted"} and path.stat().st_size
    )
    for seed in range(size(2, 60)):
        chance = random.Random(f"{name} {seed}")
        path = chance.choice(files)
        key, before = (path.parent.name, int(path.name.split("_")[1])), path.read_bytes()
        path.chmod(0o600)  # expired segments are read-only
        visible = damage(path, chance)
        after = path.read_bytes() if path.exists() else b""
        touched = sum(before[start:end] != after[start:end] for start, end in read_frames(before))
        report = salvage_with_report(str(logs), str(tmp_path / "saved"))
        saved = saved_lines(tmp_path / "saved")
        path.write_bytes(before)
        shutil.rmtree(tmp_path / "saved")

        lines, all_lines = saved.pop(key, []), whole[key]
        assert saved == {other: it for other, it in whole.items() if other != key}, seed
        places = [[it.value for it in all_lines].index(line.value) for line in lines]
        assert places == sorted(set(places)), seed
        for line, place in zip(lines, places, strict=True):
            assert line.key == all_lines[place].key, seed
            assert line.offset in {None, all_lines[place].offset}, seed
        # The record before a damaged part may be doubted, and so may one that has overtaken it.
        assert len(lines) >= len(all_lines) - touched - 4, seed
        reported = key in {(item.topic, item.partition) for item in report.losses}
        if visible or places != list(range(len(places))):
            repaired = len(lines) == len(all_lines)
            expired = not visible and places == list(range(places[0], len(all_lines)))
            compacted = not visible and key[0] == "prices"
            assert reported or repaired or compacted or (expired and name == "aug18-roll"), seed


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "gone", "partition"),
    [
        ("v010-clean", "clicks/partition_0_segment_0.log", ("clicks", 0)),
        ("v010-clean", "metrics/partition_0_segment_0.log", ("metrics", 0)),
        ("v010-clean", "orders/partition_2_segment_0.log", ("orders", 2)),
        ("jan08-clean", "clicks/partition_0_segment_5.log", ("clicks", 0)),
        ("v010-up-to-jul04", "orders/partition_1_segment_0.log", ("orders", 1)),
        ("v010-up-to-jul04", f"orders/{layout.segment_log(1, 0)}", ("orders", 1)),
        ("mar-clean", f"audit/{layout.segment_log(0, 0)}", ("audit", 0)),
        ("mar-roll", f"rolled/{layout.segment_log(0, 242)}", ("rolled", 0)),
    ],
)
def test_a_missing_segment_is_a_loss(name, gone, partition, tmp_path, capsys):
    logs = unpack_log_dir(name, tmp_path)
    (logs / gone).unlink()
    assert run(["salvage", str(logs), "-o", str(tmp_path / "saved")]) == 3
    assert "no data loss detected" not in capsys.readouterr().err
    report = salvage_report.decode((tmp_path / "saved/salvage.json").read_bytes())
    assert [(item.topic, item.partition) for item in report.losses] == [partition]


def test_records_after_a_lost_segment_of_layout_a_have_no_offset(tmp_path):
    logs = unpack_log_dir("v010-clean", tmp_path)
    (logs / "clicks/partition_0_segment_2.log").unlink()
    salvage_with_report(str(logs), str(tmp_path / "saved"), "clicks")
    lines = saved_lines(tmp_path / "saved")["clicks", 0]
    assert [line.offset for line in lines] == [*range(20), *[None] * 100]
    assert [line.value.partition("|")[0] for line in lines] == [
        f"click-{number}" for number in (*range(20), *range(30, 130))
    ]


def test_a_lost_manifest_is_a_loss(tmp_path):
    logs = unpack_log_dir("aug18-clean", tmp_path)
    (logs / layout.MANIFEST).unlink()
    report = salvage_with_report(str(logs), str(tmp_path / "saved"))
    assert report.losses
    assert (report.old_format_limits, report.offsets_replayed) == ((), False)


def salvage_segments(tmp_path, *segments):
    """Save unversioned segments, each a base and its offsets. A value is its record's number."""
    (tmp_path / "logs/t").mkdir(parents=True)
    number = 0
    for base, offsets in segments:
        with (tmp_path / "logs/t" / layout.segment_log(0, base)).open("wb") as file:
            for offset in offsets:
                file.write(
                    struct.pack(
                        ">IH1sIQHQqI4s", 41, 1, b"t", 0, offset, 0, 0, 0, 4, b"%4d" % number
                    )
                )
                number += 1
    (found,) = salvage_with_report(str(tmp_path / "logs"), str(tmp_path / "saved")).partitions
    lines = saved_lines(tmp_path / "saved")["t", 0]
    return found, {line.offset: int(line.value) for line in lines}


@pytest.mark.parametrize(
    ("segments", "doubtful", "lost"),
    [
        ([(0, [1, 3, 5, 0]), (6, [7, 2, 4, 6])], [], []),
        ([(0, [0, 1, 2, 4, 6, 8])], [], [3, 5, 7]),
        ([(0, [1, 3, 1 << 40, 0, 2, 4, 6])], [2], [5]),
        ([(0, [0, 3, 5, 0, 2, 4, 6])], [0, 3], [0, 1]),
        ([(0, [0, 1, 2, 3, 4, 1, 6, 7])], [5], [5]),
    ],
    ids=["late in the next segment", "killed", "far away", "twice", "twice in order"],
)
def test_late_records_are_told_from_wrong_offsets(tmp_path, segments, doubtful, lost):
    found, saved = salvage_segments(tmp_path, *segments)
    offsets = [offset for _, part in segments for offset in part]
    assert saved == {offset: at for at, offset in enumerate(offsets) if at not in doubtful}
    assert list(saved) == sorted(saved)
    assert found.doubtful == len(doubtful)
    assert [at for gap in found.lost for at in range(gap.first, gap.last + 1)] == lost


def test_extents_describe_a_shuffled_log_in_few_rows():
    chance = random.Random(5)
    offsets = [at for n in range(0, 60_000, 30) for at in chance.sample(range(n, n + 30), 30)]
    offsets.remove(31_000)
    rows = np.zeros(len(offsets), extents.EXTENT_DTYPE)
    rows["offset"], rows["record_count"], rows["length"] = offsets, 1, 50
    rows["position"] = np.arange(len(rows)) * 50
    found = extents.merge_adjacent(rows, older_release=True)
    assert len(found) < 40
    assert found["record_count"].sum() == len(offsets)
    for row in map(extents.Extent._make, found.tolist()):
        inside = offsets[row.position // 50 : (row.position + row.length) // 50]
        assert sorted(inside) == list(range(row.offset, row.offset + row.record_count))
