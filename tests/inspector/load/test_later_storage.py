"""Query, dump and salvage the directories of later releases."""

import json
import random
from dataclasses import replace

import pytest
from support import later_storage as later
from support.database_help import rows

import inspect_db
from cursus.evidence.fs.files import open_file
from cursus.evidence.scan.vectorized import Tuning, scan_segment
from cursus.replay.interfaces import SegmentRef
from inspect_db.cli.program import run
from inspect_db.salvage import salvage_with_report

LOG = "parcels/partition_0_segment_00000000000000000000.log"
SNAPSHOTS = "ledger/partition_0/partition_0_snapshots_v2.dat"
JOURNAL = "__transaction_state.journal"
VALUES = [f"parcel {at}" for at in range(10)]
OWNER = {"transactional_id": "x", "producer_id": "p"}


@pytest.fixture
def logs(tmp_path):
    return later.write_upgraded_directory(tmp_path / "logs")


def build_database(logs, *options):
    database = logs.parent / "later.db"
    assert run(["build", str(logs), "-o", str(database), *options]) == 0
    return lambda sql: rows(database, sql)


def run_salvage(logs):
    return salvage_with_report(str(logs), str(logs.parent / "saved"))


def read_salvaged_lines(logs, name):
    return [json.loads(line) for line in (logs.parent / "saved" / name).read_bytes().splitlines()]


def values(logs, name="parcels-0.jsonl"):
    return [line["value"] for line in read_salvaged_lines(logs, name)]


def replace_bytes(path, old, new):
    assert old in path.read_bytes()
    path.write_bytes(path.read_bytes().replace(old, new))


def test_a_healthy_directory_has_no_damage(logs):
    ask = build_database(logs)
    assert ask("select verdict from build") == [("starts_clean",)]
    assert ask("select * from damage") == []
    assert ask("select distinct ends from segments") == [("clean",)]
    assert ask("select code from findings where code = 'unknown_file'") == []
    assert ask(
        "select state, later_format, leader_epoch, append_time_ms, event_id from records "
        "where topic = 'parcels' and record_offset in (1, 2, 3, 6, 9) order by record_offset"
    ) == [
        ("live", None, None, None, None),
        ("live", "CDM3", None, None, "e2"),
        ("live", "CDM4", None, None, "e3"),
        ("live", "CDM5", 7, None, "e6"),
        ("live", "CDM6", 7, 1_793_000_000_009, "e9"),
    ]
    assert ask(
        "select appended_at, checksum_state from records "
        "where topic = 'parcels' and record_offset in (2, 3, 9) order by record_offset"
    ) == [(None, "unchecked"), (None, "intact"), ("2026-10-26T07:33:20.000000000Z", "intact")]
    assert ask(
        "select revision, lifecycle_epoch, instance_id, truncate_epoch, aggregate_replay "
        "from topics where topic in ('ledger', 'parcels') order by topic"
    ) == [(1, 1, later.INSTANCE, None, 1), (3, 2, later.INSTANCE, 2, None)]
    assert ask("select log_end, hwm_checkpoint from partitions where topic = 'parcels'") == [
        (10, 10)
    ]
    assert ask("select version, current from aggregate_snapshots order by version") == [
        (1, 0),
        (2, 0),
        (3, 1),
    ]
    assert ask(
        "select group_name, topic, epoch, revision, committed_offset, unread from committed_offsets"
    ) == [
        ("audit", "ledger", 3, 1, 1, 2),
        ("audit", "parcels", 3, 2, 8, 2),
        ("billing", "parcels", 1, 1, 4, 6),
    ]


def test_payload_and_dump_read_every_format(logs, capsys):
    build_database(logs)
    sql = (
        "select cast(payload(file_id, position) as text) as value, "
        "record_json(file_id, position) ->> 'append_time_ms' as time "
        "from records where topic = 'parcels' order by record_offset"
    )
    database = str(logs.parent / "later.db")
    assert run(["query", database, "--sql", sql, "--evidence", str(logs), "--json"]) == 0
    rows = json.loads(capsys.readouterr().out)
    assert [row["value"] for row in rows] == VALUES
    assert rows[9]["time"] == 1_793_000_000_009

    def dump(path, name):
        run(["dump", str(logs / path), "--jsonl"])
        rows = map(json.loads, capsys.readouterr().out.splitlines())
        return [row[name] for row in rows if name in row]

    assert dump(LOG, "payload") == VALUES
    assert dump(LOG, "leader_epoch") == [None, None, *[7] * 6]
    assert dump(SNAPSHOTS, "payload") == ["two", "three"]
    assert dump("parcels/partition_0.hwm", "value") == [10]
    assert dump("__topic_metadata.json", "truncate_epoch") == [2]
    internal = sorted((logs / "__consumer_offsets").glob("*.log"))
    consumers = [row for path in internal for row in dump(path, "consumer")]
    assert [row["topics"] for row in consumers if "topics" in row] == [["parcels", "ledger"]]


def test_one_topic_folder_of_a_later_release(logs):
    folder = (logs / "ledger").rename(logs.parent / "copy")
    assert build_database(folder)("select distinct topic, later_format from records") == [
        ("ledger", "CDM5")
    ]


@pytest.mark.slow
def test_an_update_and_workers_give_the_same_rows(logs):
    sql = "select topic, record_offset, later_format, event_id from records order by 1, 2, 3"
    build_database(logs)
    later.write_log(logs, "ledger", [later.frame(6, "ledger", 0, "v", event_id="new")])
    wanted = build_database(logs, "--update")(sql)
    assert ("ledger", 0, "CDM6", "new") in wanted
    inspect_db.build(str(logs), str(logs.parent / "later.db"))
    assert build_database(logs, "--jobs", "2")(sql) == wanted


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(30))
def test_the_scan_by_columns_agrees_with_the_plain_scan(tmp_path, seed):
    rng = random.Random(seed)
    digits = [rng.choice([2, 5, 6] if seed % 3 else [2, 3, 4, 5, 6]) for _ in range(4)]
    digits = sorted(digits) if seed % 2 else digits
    data = bytearray().join(
        later.frame(digits[at // 10], "t", at, "v" * rng.randrange(40), event_id="e" * (at % 3))
        for at in range(40)
    )
    if seed % 5:
        data[rng.randrange(len(data))] ^= 1 << rng.randrange(8)
    (tmp_path / "log").write_bytes(data)
    ref = SegmentRef("log", "t", 0, 0, len(data), True, False, False, False)

    def scan(tuning):
        seen = []
        with open_file(str(tmp_path / "log")) as source:
            accepting = replace(ref, later_formats=True)
            return scan_segment(source, accepting, seen.extend, tuning=tuning), seen

    by_columns = scan(Tuning(window=2000, records=7, min_vectorized_bytes=0))
    assert by_columns == scan(Tuning())
    assert len(by_columns[1]) >= 39


# -- damage --------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("at", [3, 4, 9])
def test_a_wrong_checksum_is_damage(logs, capsys, at):
    replace_bytes(logs / LOG, b"parcel %d" % at, b"parcel X")
    assert run(["verdict", str(logs)]) == 5
    output = " ".join(capsys.readouterr().out.split())
    assert f"Bytes are damaged. {LOG}" in output
    ask = build_database(logs)
    assert ask("select command from way_out")[1][0].startswith("inspect-db recover")
    assert ask("select first_offset, last_offset from damage where kind = 'damaged'") == [(at, at)]
    position = len(b"".join(later.parcels()[:at]))
    sql = "select path, position from findings where code = 'record_checksum_mismatch'"
    assert ask(sql) == [(LOG, position)]
    report = run_salvage(logs)
    assert not report.complete
    assert [(gap.first, gap.reason) for gap in report.partitions[1].gaps] == [(at, "damaged")]
    assert values(logs) == VALUES[:at] + VALUES[at + 1 :]
    assert not any(b"parcel X" in it.read_bytes() for it in logs.parent.glob("saved/**/*.jsonl"))


def test_a_record_inside_a_damaged_record_is_doubtful(logs):
    inner = later.frame(5, "parcels", 1, "forged")
    frames = [later.frame(5, "parcels", at, it) for at, it in enumerate(["a", inner + b"!?", "c"])]
    replace_bytes(later.write_log(logs, "parcels", frames), b"!?", b"??")
    assert not run_salvage(logs).complete
    assert (values(logs), values(logs, "doubtful/parcels-0.jsonl")) == (["a", "c"], ["forged"])


def test_the_checksum_proves_a_record_whose_length_field_is_wrong(logs):
    frames = later.parcels()
    frames[5] = b"\1" + frames[5][1:]
    later.write_log(logs, "parcels", frames)
    assert run_salvage(logs).partitions[1].repaired == (5,)
    assert values(logs) == VALUES


# -- salvage -------------------------------------------------------------------------------


def test_a_salvage_has_everything(logs):
    report = run_salvage(logs)
    assert (report.complete, report.offsets_replayed) == (True, True)
    assert values(logs) == VALUES
    assert read_salvaged_lines(logs, "parcels-0.jsonl")[9] == {
        **{"topic": "parcels", "partition": 0, "offset": 9, "key": "k9", "value": "parcel 9"},
        **{"event_id": "e9", "payload_digest": "d", "leader_epoch": 7},
        "append_time_ms": 1_793_000_000_009,
    }
    assert values(logs, "snapshots/ledger-0.jsonl") == ["one", "two", "three"]
    assert report.topics[0].definition.event_sourcing
    assert report.topics[0].later == {"instance_id": later.INSTANCE, "aggregate_replay": True}
    assert [(group.group, group.topic, group.offsets) for group in report.groups] == [
        ("audit", "ledger,parcels", {"ledger": {0: 1}, "parcels": {0: 8}}),
        ("billing", "parcels", {"parcels": {0: 4}}),
    ]


DONE = {"id": "x", "epoch": 1, "state": "committed"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("path", "content"),
    [
        ("parcels/partition_0.hwm", lambda _: b'{"version":2,"hwm":11}\n'),
        ("parcels/partition_0.bootstrap.pending", lambda _: b"{}"),
        ("parcels/partition_0.bootstrap-1/a.log", lambda _: b"records"),
        ("parcels/partition_0.tiered", lambda _: b"something new"),
        ("parcels/.cursus_lifecycle_epoch", lambda _: b"1\n"),
        (".cursus-raft-format", lambda _: b"1"),
        (LOG, lambda old: old[:-1]),
        (LOG, lambda old: old + later.frame(7, "parcels", 10, "new")),
        (SNAPSHOTS, lambda old: old[:-1]),
        (SNAPSHOTS, lambda old: old.replace(b"two", b"twO")),
        (SNAPSHOTS, lambda old: old + later.snapshot("a", 4, "ahead of the log")),
        ("__topic_metadata.json", lambda old: old.replace(b'"version": 4', b'"version": 5')),
        ("__topic_metadata.json", lambda old: old.replace(b"auth_policy", b"auth_polizy")),
        ("__topic_metadata.json", lambda old: old.replace(b'"partitions": 1', b'"partitions": 2')),
        (JOURNAL, lambda _: later.journal(DONE, version=4)),
        (JOURNAL, lambda _: later.journal(DONE) + later.journal(DONE, version=4)),
        (JOURNAL, lambda _: later.journal(DONE, DONE, DONE)[:-1] + b"?"),
    ],
)
def test_without_proof_a_salvage_is_not_complete(logs, path, content):
    file = logs / path
    file.parent.mkdir(exist_ok=True)
    file.write_bytes(content(file.read_bytes() if file.exists() else b""))
    assert not run_salvage(logs).complete
    assert values(logs)[:9] == VALUES[:9]
    assert "twO" not in values(logs, "snapshots/ledger-0.jsonl")


@pytest.mark.parametrize(
    ("state", "more", "good", "complete"),
    [
        ("prepare_commit", {"sequence_by_partition": {"parcels:0": 1}}, True, True),
        ("prepare_commit", {"sequence_by_partition": {"parcels:0": 2}}, True, False),
        (
            "prepare_commit",
            {"streams": [{"Topic": "parcels", "Message": {"Payload": "staged"}}]},
            True,
            False,
        ),
        ("prepare_abort", {}, False, True),
        ("open", {}, False, True),
        ("committed", {}, False, False),
    ],
)
def test_the_journal_decides_a_record_without_a_marker(logs, state, more, good, complete):
    record = later.frame(6, "parcels", 10, "late", txn="x", state="open", epoch=1, sequence=1)
    later.write_log(logs, "parcels", [*later.parcels(), record])
    (logs / JOURNAL).write_bytes(later.journal(DONE | {"state": state} | more))
    assert run_salvage(logs).complete == complete
    assert values(logs) == VALUES + ["late"] * good


# -- consumer metadata ---------------------------------------------------------------------


def lifecycle(generation, members):
    life = {"topics": ["parcels"], "generation": generation, "members": members}
    return later.consumer(4, "group_lifecycle_snapshot", "g", revision=generation, lifecycle=life)


@pytest.mark.slow
def test_versions_2_to_7_are_rows_but_only_commits_move_offsets(logs):
    partition = {"topic": "parcels", "partition": 0}
    reserved = [OWNER | {"member_id": "m", "offsets": [partition | {"offset": 9}]}]
    cooperative = {"topics": ["parcels"], "generation": 2, "cooperative": {"revision": 3}}
    later.write_consumers(
        logs,
        [
            later.registration("g", "parcels"),
            later.commit("g", "parcels", 1, 2),
            later.commit("g", "parcels", 2, 6, version=3, **OWNER),
            ("", "__cursus_txn_control_marker__"),
            lifecycle(1, [{"id": "m", "topic_assignments": [partition]}]),
            later.consumer(
                5, "transaction_offset_reservations", "g", revision=1, reservations=reserved
            ),
            later.consumer(6, "group_lifecycle_snapshot", "g", revision=3, lifecycle=cooperative),
            later.commit("g", "parcels", 3, 7, version=7, coordinator_epoch=1, **OWNER),
        ],
    )
    ask = build_database(logs)
    sql = "select version, revision, current, problem from later_consumer_records order by version"
    assert ask(sql) == [
        (2, 0, 1, None),
        (3, 2, 0, None),
        (4, 1, 0, None),
        (5, 1, 1, None),
        (6, 3, 1, None),
        (7, 3, 0, None),
    ]
    sql = (
        "select role, next_offset, member, transactional_id from later_consumer_items order by 1, 2"
    )
    assert ask(sql) == [
        ("assigned", None, "m", None),
        ("offset", 6, None, "x"),
        ("offset", 7, None, "x"),
        ("reserved", 9, "m", "x"),
        ("subscribed", None, None, None),
    ]
    assert ask("select committed_offset from committed_offsets") == [(2,)]
    report = run_salvage(logs)
    assert report.groups[0].offsets == {"parcels": {0: 2}}
    assert report.notes == ('transactions have reserved offsets of the groups "g"',)


OLD = ("old", '{"group":"g","topic":"parcels","partition":0,"offset":3}')
REGISTERED, FIRST = later.registration("g", "parcels"), later.commit("g", "parcels", 1, 5)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("records", "offsets"),
    [
        ([FIRST], [5]),
        ([FIRST, later.consumer(2, "group_tombstone", "g")], []),
        (
            [
                later.consumer(1, "group_tombstone", "g"),
                later.commit("g", "parcels", 1, 5, epoch=2),
            ],
            [5],
        ),
        ([REGISTERED, FIRST, later.commit("g", "parcels", 2, 6, version=2)], [6]),
        ([OLD], [3]),
        ([OLD, FIRST], [5]),
    ],
)
def test_the_committed_offset_follows_the_later_rules(logs, records, offsets):
    later.write_consumers(logs, records)
    report = run_salvage(logs)
    assert report.offsets_replayed
    assert [held[0] for group in report.groups for held in group.offsets.values()] == offsets
    rows = build_database(logs)("select committed_offset from committed_offsets")
    assert [offset for (offset,) in rows] == offsets


@pytest.mark.slow
@pytest.mark.parametrize(
    "records",
    [
        pytest.param([REGISTERED, FIRST, later.commit("g", "parcels", 2, 4)], id="offset falls"),
        pytest.param([REGISTERED, later.commit("g", "ledger", 1, 1)], id="other topic"),
        pytest.param([REGISTERED, later.registration("g", "ledger")], id="two registrations"),
        pytest.param([("wrong key", REGISTERED[1])], id="wrong key"),
        pytest.param([FIRST, later.consumer(8, "something_new", "g")], id="unknown version"),
    ],
)
def test_no_offset_is_salvaged_if_a_record_breaks_the_later_rules(logs, records):
    later.write_consumers(logs, records)
    report = run_salvage(logs)
    assert not report.offsets_replayed
    assert [group for group in report.groups if group.offsets] == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("state", "epoch", "offset"), [("committed", 1, 9), ("committed", 2, 4), ("aborted", 1, 4)]
)
def test_a_committed_transaction_in_the_journal_raises_an_offset(logs, state, epoch, offset):
    staged = {"Topic": "parcels", "Group": "billing", "Offset": 9, "registration_epoch": epoch}
    (logs / JOURNAL).write_bytes(later.journal(DONE | {"state": state, "offsets": [staged]}))
    sql = "select committed_offset from committed_offsets where group_name = 'billing'"
    assert build_database(logs)(sql) == [(offset,)]
    assert run_salvage(logs).groups[1].offsets == {"parcels": {0: offset}}
