"""A salvage decides transactions by column as it does one record at a time."""

import json
import shutil
from random import Random

import pytest
from msgspec.structs import replace
from support import interleaved_logs as logs

from inspect_db.check.judgement import open_and_check
from inspect_db.salvage import DirectorySalvage, salvage_with_report
from inspect_db.salvage.metadata.transactions import Decisions, Journal
from inspect_db.salvage.reading import blocks, extents
from inspect_db.sources import open_source

STATES = ["open", "committing", "committed", "committed", "aborted"]


def read_files(folder):
    return {str(it.relative_to(folder)): it.read_bytes() for it in folder.rglob("*.json*")}


def read_offsets(path):
    return [json.loads(it)["offset"] for it in path.read_bytes().splitlines()]


def damage(random, path):
    data = bytearray(path.read_bytes())
    at = random.randrange(len(data))
    match random.choice(["zeros", "bit", "cut", "repeat"]):
        case "zeros":
            data[at : at + 512] = bytes(len(data[at : at + 512]))
        case "bit":
            data[at] ^= 1 << random.randrange(8)
        case "cut":
            del data[at:]
        case "repeat":
            data += data[at : at + 2000]
    path.write_bytes(data)


@pytest.mark.slow
@pytest.mark.parametrize("fewest", [2, 2**31])
@pytest.mark.parametrize("seed", range(4))
def test_the_next_marker_decides_each_record(seed, fewest, tmp_path, monkeypatch):
    monkeypatch.setattr(blocks, "MIN_COLUMN_RECORDS", fewest)
    monkeypatch.setattr(extents, "EXTENT_BYTES", 2048)
    records = logs.history(Random(seed), 300, finish=False)
    logs.write(tmp_path / "logs", records, (0, 100, 101))
    report = salvage_with_report(str(tmp_path / "logs"), str(tmp_path / "saved"))
    good, undecided = [], []
    for it in (it for it in records if not it.is_control):
        committed = logs.markers_after(records, it)[:1] == [b"commit"]
        saved = not it.transactional_id or (committed and it.transaction_state != b"aborted")
        (good if saved else undecided).append(it.offset)
    assert read_offsets(tmp_path / "saved/orders-0.jsonl") == good
    assert read_offsets(tmp_path / "saved/undecided/orders-0.jsonl") == undecided
    assert report.partitions[0].markers == len(records) - len(good) - len(undecided)


@pytest.mark.slow
def test_columns_give_the_files_of_single_records(size, tmp_path, monkeypatch):
    for seed in range(size(8, 400)):
        random, place = Random(seed), tmp_path / str(seed)
        records = logs.history(random, 200, finish=False)
        paths = logs.write(place / "logs", records, (0, 90), logs.journal(random, records, STATES))
        copies = [str(shutil.copytree(place / "logs", place / "copy"))] * (seed % 2)
        damage(random, random.choice(paths))
        # With one byte, each record is a stretch of its own.
        for name, fewest, most in (("fast", 2, 4096), ("plain", 2**31, 1)):
            monkeypatch.setattr(blocks, "MIN_COLUMN_RECORDS", fewest)
            monkeypatch.setattr(extents, "EXTENT_BYTES", most)
            salvage_with_report(str(place / "logs"), str(place / name), fill_from=copies)
        assert read_files(place / "fast") == read_files(place / "plain"), seed


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_a_preview_counts_what_a_salvage_writes(seed, tmp_path, monkeypatch):
    monkeypatch.setattr(blocks, "MIN_COLUMN_RECORDS", 2)
    monkeypatch.setattr(extents, "EXTENT_BYTES", 512)
    random, key = Random(seed), (logs.TOPIC, 0)
    records = logs.history(random, 400, finish=False)
    kept = records[:200] + records[210:]
    logs.write(tmp_path / "logs", kept, journal=logs.journal(random, records, STATES))
    seen = []
    with (
        open_source(str(tmp_path / "logs")) as source,
        open_and_check(source.require_files()) as found,
    ):
        directory = DirectorySalvage(*found)
        counted = directory.preview(directory.read_log(key), lambda *line: seen.append(line))
        saved = directory.save(tmp_path, key, lambda _: None)
    assert saved.lost
    assert counted == replace(saved, sha256=None)
    undecided = [offset for folder, _, offset in seen if folder == "undecided"]
    assert undecided == read_offsets(tmp_path / "undecided/orders-0.jsonl")


def test_nothing_is_kept_of_a_committed_transaction(tmp_path):
    records = logs.history(Random(1), 600, reuse=False)
    logs.write(tmp_path, records)
    with (
        open_source(str(tmp_path)) as source,
        open_and_check(source.require_files()) as (evidence, plan),
    ):
        log = DirectorySalvage(evidence, plan).read_log((logs.TOPIC, 0))
        journal = Journal(evidence, plan.journal)
        decisions = Decisions(journal, log.key, blocks.read_transaction_entries(log))
        assert len(log.trusted_extents) == 1
        assert log.find_data_end() == max(it.offset for it in records if not it.is_control) + 1
        markers = blocks.read_marker_offsets(log, log.trusted_extents).tolist()
    assert markers == [it.offset for it in records if it.is_control]
    aborts = (it for it in records if it.transaction_marker == b"abort")
    assert decisions.unsettled == {(it.transactional_id, it.epoch) for it in aborts}
