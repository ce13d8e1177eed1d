"""Runs of snapshots give the same answers as single snapshots, in replay and database."""

import json
import sqlite3
from contextlib import closing
from pathlib import Path

import apsw
import msgspec
import pytest
from support import commit_histories, consumer_vectors, database_help

from cursus.evidence.directory import LogDirectory
from cursus.evidence.inventory import take_inventory
from cursus.evidence.inventory_json import inventory_document
from cursus.formats.consumer_offsets import fast_decoder
from cursus.formats.json import canonical as canonical_json
from cursus.replay.rows import snapshot_runs
from inspect_db import load
from inspect_db.db.digest import digest
from inspect_db.failure import Failure
from inspect_db.files.inventory import reference_inventory
from inspect_db.load.tables import snapshots, stored_inventory
from inspect_db.sql import catalogue, session
from inspect_db.values import from_number

AS_OF = 63_900_000_000 * 10**9


def build_database(
    log_dir: Path, name: str = "db", **options: object
) -> tuple[Path, load.BuildResult]:
    path = log_dir.with_name(name)
    return path, load.build(str(log_dir), str(path), load.BuildOptions(AS_OF, **options))


def digest_of(path: Path) -> str:
    with closing(apsw.Connection(str(path))) as connection:
        return digest(connection)


def disable_fast_decoder(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only the strict reader decodes, so each snapshot is replayed and stored on its own."""
    monkeypatch.setattr(fast_decoder, "read", lambda _: None)
    monkeypatch.setattr(fast_decoder, "read_all", lambda payloads: [None] * len(payloads))


def write_history(tmp_path: Path, seed: int, commits: int = 120) -> tuple[Path, list[dict]]:
    records = commit_histories.history(seed, commits)
    commit_histories.append(tmp_path / "log", records)
    return tmp_path / "log", records


@pytest.mark.slow
def test_a_replay_of_runs_equals_a_replay_of_single_snapshots(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    histories = [commit_histories.history(seed, 80) for seed in range(60)]
    fast = [consumer_vectors.replay(records, 4) for records in histories]
    disable_fast_decoder(monkeypatch)
    for records, found in zip(histories, fast, strict=True):
        single = consumer_vectors.replay(records, 4)
        assert found == single
        assert found.rows == single.rows
    runs = [held.run for it in fast for each in it.snapshots.histories.values() for held in each]
    assert sum(run.count for run in runs) > 3 * len(runs)
    assert len({item.code for found in fast for item in found.findings}) >= 10


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_a_database_of_runs_equals_a_database_of_single_snapshots(
    seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    log_dir, _ = write_history(tmp_path, seed)
    packed, _ = build_database(log_dir)
    monkeypatch.setattr(snapshots, "MAX_DIGITS", 6)
    partly, _ = build_database(log_dir, "partly")
    disable_fast_decoder(monkeypatch)
    plain, _ = build_database(log_dir, "plain")
    assert digest_of(packed) == digest_of(partly) == digest_of(plain)
    count = "select count(*) from _base_offsets"
    assert database_help.rows(packed, count) < database_help.rows(plain, count)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_the_views_show_the_offsets_of_every_payload(seed: int, tmp_path: Path) -> None:
    log_dir, records = write_history(tmp_path, seed)
    with closing(sqlite3.connect(build_database(log_dir)[0])) as connection:
        found = connection.execute(
            "select c.log_partition, c.log_offset, h.revision, h.partition, h.committed_offset, "
            "o.committed_offset, c.key, r.key from offset_history as h "
            "join snapshot_offsets as o using (file_id, position, partition) "
            "join consumer_records as c using (file_id, position) "
            "join records as r using (file_id, position)"
        ).fetchall()
        rejected = connection.execute(
            "select log_partition, log_offset from consumer_records where type is null"
        ).fetchall()
    expected = [
        (*place, document["revision"], item["partition"], *[item["offset"]] * 2, *[it["key"]] * 2)
        for it in records
        if (place := (it["partition"], it["offset"])) not in rejected
        for document in [json.loads(it["payload"])]
        for item in document.get("offsets", ())
    ]
    assert len(expected) > 100
    numbers = [(*row[:4], from_number(row[4]), from_number(row[5]), *row[6:]) for row in found]
    assert sorted(numbers) == sorted(expected)


def test_offsets_at_finds_the_highest_revision_even_if_the_clock_went_back(tmp_path: Path) -> None:
    registration, *commits = commit_histories.steady_commits(8)
    # Revision 6 was written at second 2. All others were written at the second of their number.
    commits[5]["payload"] = commits[5]["payload"].replace("00:00:06", "00:00:02")
    commit_histories.append(tmp_path / "log", [registration, *commits])
    with closing(apsw.Connection(str(build_database(tmp_path / "log")[0]))) as connection:
        query = catalogue.get("offsets_at")
        for second, offsets in {0: [], 1: [10], 2: [60], 5: [60], 7: [70], 9: [80]}.items():
            given = {"moment": f"2026-09-02T00:00:0{second}Z", "group": "a"}
            assert [row[4] for row in session.run(connection, query, given)[1]] == offsets


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 1, 2, 3, 11])
def test_an_update_decodes_only_the_new_snapshots(
    seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    records = commit_histories.history(seed, 200)
    log_dir = tmp_path / "log"
    commit_histories.append(log_dir, records[:150])
    path, _ = build_database(log_dir)
    commit_histories.append(log_dir, records[150:])
    decoded, reduce = [], snapshot_runs.compress_batch
    monkeypatch.setattr(
        snapshot_runs,
        "compress_batch",
        lambda **columns: decoded.extend(columns["positions"]) or reduce(**columns),
    )
    assert not build_database(log_dir, update=True)[1].full
    assert len(decoded) == len(records) - 150
    assert digest_of(path) == digest_of(build_database(log_dir, "fresh")[0])


@pytest.mark.slow
def test_an_update_forgets_the_marks_of_a_segment_that_is_gone(tmp_path: Path) -> None:
    records = commit_histories.steady_commits(30)
    forged = {**records[-1], "partition": (records[-1]["partition"] + 1) % 4, "offset": 0}
    forged["payload"] = forged["payload"].replace('"offset":300', '"offset":301')
    log_dir = tmp_path / "log"
    commit_histories.append(log_dir, records)
    segment = next(log_dir.glob(f"*/partition_{forged['partition']}_*.log"))
    before = segment.read_bytes()
    commit_histories.append(log_dir, [{**forged, "offset": 1 if before else 0}])
    path, _ = build_database(log_dir)
    marks = "select sum(disputed), count(code) from snapshots"
    assert database_help.rows(path, marks) == [(2, 1)]
    segment.write_bytes(before)
    assert not build_database(log_dir, update=True)[1].full
    assert database_help.rows(path, marks) == [(0, 0)]
    assert digest_of(path) == digest_of(build_database(log_dir, "fresh")[0])


@pytest.mark.parametrize(
    "change",
    [lambda it: it[:-5], lambda it: b"\xff" + it[1:], lambda it: b"\0\0\0\7" + it[4:]],
    ids=["cut", "huge", "longer than it says"],
)
def test_a_stored_run_that_was_changed_is_refused(change) -> None:
    result = consumer_vectors.replay(commit_histories.steady_commits(30), 4)
    ((held,),) = result.snapshots.histories.values()
    assert [single.first for single in held.run.split_into_snapshots()] == [
        [10 * n] for n in range(1, 31)
    ]
    with pytest.raises(ValueError):
        msgspec.structs.replace(held.run, packed=change(held.run.packed)).unpack_steps()


def test_a_large_inventory_is_made_on_request(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stored_inventory, "MAX_LISTED_BYTES", 1000)
    log_dir, _ = write_history(tmp_path, 0)
    with LogDirectory.at(str(log_dir)) as evidence:
        expected = canonical_json.encode_pretty(inventory_document(take_inventory(evidence)))
    with closing(sqlite3.connect(build_database(log_dir)[0])) as connection:
        (stored,) = connection.execute("select inventory from build").fetchone()
        assert json.loads(stored)["consumer_metadata_records"] is None
        assert reference_inventory(connection) == expected
        with pytest.raises(Failure, match="too large"):
            reference_inventory(connection, max_bytes=1000)


@pytest.mark.parametrize("order", [1, -1])
def test_the_views_that_were_tables_accept_inserts(order: int) -> None:
    connection = apsw.Connection(":memory:")
    load.create_schema(connection)
    shared = {"file_id": 1, "position": 7, "state": "live", "disposition": "snapshot_current"}
    snapshot = {"group_name": "g", "topic": "t", "epoch": 2**64 - 1, "revision": 3, "disputed": 0}
    rows = {
        "consumer_records": {**shared, "length": 90, "log_offset": 4},
        "snapshots": {**shared, **snapshot, "committed_at": 0},
        "snapshot_offsets": {"file_id": 1, "position": 7, "partition": 2, "committed_offset": 9},
    }
    for table in list(rows)[::order]:
        load.Writer(connection).insert(table, [rows[table]])
    assert connection.execute(
        "select epoch, committed_at, length, type, s.disposition, committed_offset "
        "from snapshots as s join consumer_records using (file_id, position) "
        "join snapshot_offsets using (file_id, position)"
    ).fetchall() == [
        (
            *("18446744073709551615", "0001-01-01T00:00:00.000000000Z"),
            *(90, "offset_snapshot", "snapshot_current", 9),
        )
    ]
