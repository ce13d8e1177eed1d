"""The database has every record and every outcome that the transaction journal still has."""

import json
import random
import shutil
import struct
import zlib
from typing import NamedTuple

import pytest
from support import database_help
from support.broker_process import BrokerProcess
from support.stored_databases import OLDER, SCHEMAS, stored_database

import inspect_db
from cursus import layout
from cursus.client import sync
from inspect_db.db import digest
from inspect_db.db.database import read_connection
from inspect_db.failure import Failure

TOPICS = ("orders", "refunds")


class Sent(NamedTuple):
    topic: str
    key: str
    payload: str


class Entry(NamedTuple):
    """What the application did with one transaction, and the ``outcome`` that it expects."""

    name: str
    outcome: str
    records: list[Sent]


def run_application(client, seed, count):
    rng, ledger = random.Random(seed), []
    for topic in TOPICS:
        client.create_topic(topic, partitions=2)
    for number in range(count):
        name = f"till-{rng.randrange(6)}"
        ending = rng.choice(["committed", "committed", "aborted", "open"])
        ledger = [
            it._replace(outcome="aborted") if it[:2] == (name, "open") else it for it in ledger
        ]
        transaction, records = client.transaction(name), []
        transaction.begin()
        for item in range(rng.randint(1, 3)):
            mark = f"{number}-{item}"
            sent = Sent(rng.choice(TOPICS), f"key-{mark}", f'pay-{mark}: <é"\n.')
            transaction.send(sent.topic, sent.payload, key=sent.key)
            records.append(sent)
        if ending != "open":
            transaction.commit() if ending == "committed" else transaction.abort()
        ledger.append(Entry(name, ending, records))
    return ledger


@pytest.fixture(
    scope="module",
    params=[(1, 70), *(pytest.param((it, 30 * it), marks=pytest.mark.full_size) for it in (2, 9))],
)
def day(request, tmp_path_factory):
    """A ledger, and a copy of a directory in which transactions are open."""
    logs = tmp_path_factory.mktemp("day") / "logs"
    with BrokerProcess(logs) as broker, sync.Client(broker.address) as client:
        ledger = run_application(client, *request.param)
        # Closing the client can abort, and an idle broker can still rename a checkpoint.
        copy = shutil.copytree(logs, logs.with_name("copy"), ignore=shutil.ignore_patterns("*.tmp"))
    journal = (copy / layout.JOURNAL).read_bytes()
    kept = [it for it in ledger if f'"{it.records[0].key}"'.encode() in journal]
    assert 6 < len(kept) < len(ledger), "a compaction has removed some transactions"
    assert {it.outcome for it in kept} == {"committed", "aborted", "open"}
    return copy, ledger, kept


def build_and_open(logs, **options):
    target = logs.with_name("broker.db")
    inspect_db.build(logs, target, jobs=1, **options)
    return inspect_db.open(target)


@pytest.mark.slow
def test_every_acknowledged_record_is_found_by_its_key_and_by_its_text(day):
    logs, ledger, kept = day
    with build_and_open(logs, payload_bytes=65_535) as database:
        for entry in ledger:
            in_log = entry.outcome == "committed"
            staged = [(entry.name, entry.outcome, in_log)] if entry in kept else []
            for sent in entry.records:
                for query, parameters in (
                    ("records_of_key", {"key": sent.key}),
                    ("payload_search", {"text": sent.payload}),
                ):
                    assert len(database.query(query, **parameters).rows) == in_log
                    journal_rows = database.query("journal_records", **parameters).rows
                    assert [(it[0], it[5], it[6]) for it in journal_rows] == staged
        rows = database.sql("select topic, key, payload from staged_records").rows
    assert sorted(map(tuple, rows)) == sorted(sent for it in kept for sent in it.records)


@pytest.mark.slow
@pytest.mark.parametrize("topic", [None, *TOPICS])
def test_the_timeline_has_the_commits_and_aborts_of_the_ledger(day, topic):
    logs, _, kept = day
    with build_and_open(logs, records="none") as database:
        for name in {it.name for it in kept}:
            parameters = {"who": name, "limit": 9999} | ({"topic": topic} if topic else {})
            answer = database.query("timeline", **parameters)
            at = answer.columns.index("outcome")
            assert [row[at] for row in reversed(answer.rows) if row[at]] == [
                it.outcome
                for it in kept
                if it.name == name and it.outcome != "open"
                if topic is None or topic in {sent.topic for sent in it.records}
            ]


@pytest.mark.slow
def test_committed_records_that_the_log_has_lost_are_marked(day, tmp_path):
    logs = shutil.copytree(day[0], tmp_path / "logs")
    committed = [sent for it in day[2] if it.outcome == "committed" for sent in it.records]
    for segment in (logs / "orders").glob("*.log"):
        data = segment.read_bytes()
        cuts = [data.find(it.payload.encode()) for it in committed]
        cuts = sorted(it for it in cuts if it >= 0)
        segment.write_bytes(data[: cuts[len(cuts) // 2]] if cuts else data)
    left = b"".join(it.read_bytes() for it in logs.glob("*/*.log"))
    lost = {it.key for it in committed if it.payload.encode() not in left}
    with build_and_open(logs) as database:
        sql = "select key from staged_records where outcome = 'committed' and not in_log"
        assert {key for (key,) in database.sql(sql).rows} == lost != set()


# -- journals that are written by hand -------------------------------------------------------


def record(key, payload="", topic="orders"):
    return {"Topic": topic, "Partition": 0, "Message": {"Key": key, "Payload": payload}}


def state(revision, name, *keys, epoch=0, **more):
    at = f"2026-01-01T00:00:{revision % 60:02}Z"
    values = {"id": "t", "producer": "p", "epoch": epoch, "revision": revision, "state": name}
    if name == "initialised":
        values |= {"state": "aborted", "ready": True}
    if keys:
        values["messages"] = [record(key) for key in keys]
    return values | {"created_at": "2026-01-01T00:00:00Z", "updated_at": at} | more


def encode_journal_frame(body):
    if body == "damage":
        return b"\xff" * 40
    whole = body if "version" in body else {"version": 1, "transaction": body}
    payload = json.dumps(whole, separators=(",", ":")).encode()
    return struct.pack(">I", len(payload)) + payload + struct.pack(">I", zlib.crc32(payload))


def write_log_dir(tmp_path, bodies):
    logs = tmp_path / "logs"
    logs.mkdir(exist_ok=True)
    (logs / layout.JOURNAL).write_bytes(b"".join(map(encode_journal_frame, bodies)))
    return logs


def delta(revision, name, **appended):
    body = {"base_epoch": 0, "base_revision": revision - 1, "metadata": state(revision, name)}
    return {"version": 3, "delta": body | appended}


EVENT = {"Topic": "carts", "Partition": 0, "Key": "e", "ExpectedVersion": 1, "Message": {}}
LATER = {"version": 3, "transaction": state(2, "open", "a")}
#: The frames, what each one is (initialisation, commit, abort or neither), and the records.
JOURNALS = {
    "an initialisation aborts only an open transaction": (
        [
            *(state(1, "initialised"), state(2, "initialised", epoch=1)),
            *(state(3, "open", "a", epoch=1), state(4, "initialised", epoch=2)),
        ],
        ["i", "i", "", "i aborted"],
        {"a": "aborted"},
    ),
    "an expiry ends nothing": (
        [state(3, "aborted", "a"), state(4, "aborted", expired=True)],
        ["aborted", ""],
        {"a": "aborted"},
    ),
    "a last frame can have fewer records": (
        [state(2, "open", "a", "b"), state(3, "committed", "b"), state(4, "committed")],
        ["", "committed", ""],
        {"a": "committed", "b": "committed"},
    ),
    "a repeated request is one record": (
        [state(2, "open", "a"), state(3, "open", "a", "a")],
        ["", ""],
        {"a": "open"},
    ),
    "damage can hide a commit": (
        [state(2, "open", "a"), "damage", state(5, "initialised", epoch=1)],
        ["", "i"],
        {"a": "undecided"},
    ),
    "damage hides nothing between consecutive revisions": (
        [state(2, "open", "a"), "damage", state(3, "initialised", epoch=1)],
        ["", "i aborted"],
        {"a": "aborted"},
    ),
    "frames after damage count": (
        [state(2, "open", "a"), "damage", state(5, "committing", "a", "b")],
        ["", ""],
        {"a": "committing", "b": "committing"},
    ),
    "a later release writes deltas": (
        [
            LATER,
            delta(3, "open", messages_append=[record("b")], streams_append=[EVENT]),
            delta(4, "aborted"),
        ],
        ["", "", "aborted"],
        {"a": "aborted", "b": "aborted", "e": "aborted"},
    ),
    "a delta after damage has records": (
        [LATER, "damage", delta(4, "open", messages_append=[record("c")])],
        ["", ""],
        {"a": "open", "c": "open"},
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize(("bodies", "frames", "records"), JOURNALS.values(), ids=JOURNALS)
def test_outcomes_of_journal_frames_and_staged_records(bodies, frames, records, tmp_path):
    with build_and_open(write_log_dir(tmp_path, bodies)) as database:
        marks = database.sql("select initialisation, outcome from journal_frames").rows
        assert [f"{'i' * i} {outcome or ''}".strip() for i, outcome in marks] == frames
        rows = database.sql("select key, outcome from staged_records order by key").rows
        assert list(map(tuple, rows)) == list(records.items())


def test_a_record_has_the_position_of_its_last_frame(tmp_path):
    bodies = [state(at + 2, "open", *map(str, range(at + 1))) for at in range(50)]
    last = sum(len(encode_journal_frame(it)) for it in bodies[:-1])
    with build_and_open(write_log_dir(tmp_path, bodies)) as database:
        rows = database.sql("select key, position, item from staged_records order by item").rows
    assert list(map(tuple, rows)) == [(str(item), last, item) for item in range(50)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, [(None, 5)]),
        ({"payload_bytes": 2}, [("a", 5)]),
        ({"payload_bytes": 3}, [("aé", 5)]),
        ({"payload_bytes": 9}, [("aé\0z".encode(), 5)]),
        ({"records": "internal", "payload_bytes": 9}, []),
        ({"records": "none"}, []),
    ],
)
def test_the_options_for_records_and_payloads_apply(options, expected, tmp_path):
    logs = write_log_dir(tmp_path, [state(2, "open", messages=[record("k", "aé\0z")])])
    with build_and_open(logs, **options) as database:
        rows = database.sql("select * from staged_records").dicts()
        assert [(row["payload"], row["payload_bytes"]) for row in rows] == expected
        if not expected:
            with pytest.raises(Failure, match="--records all"):
                database.query("journal_records", key="k")


def test_the_span_of_the_timeline_includes_both_ends(tmp_path):
    logs = write_log_dir(tmp_path, [state(revision, "open") for revision in range(1, 7)])
    with build_and_open(logs) as database:
        span = {"since": "2026-01-01T00:00:02Z", "until": "2026-01-01T01:00:04+01:00"}
        assert [row[5] for row in database.query("timeline", **span).rows] == [4, 3, 2]


@pytest.mark.slow
def test_an_update_follows_the_journal(tmp_path):
    logs = shutil.copytree(database_help.log_dir("small-healthy"), tmp_path / "logs")
    inspect_db.build(logs, tmp_path / "updated.db", payload_bytes=9)
    with (logs / layout.JOURNAL).open("ab") as journal:
        journal.write(encode_journal_frame(state(2, "open", "new")))
        journal.write(encode_journal_frame(state(4, "initialised", epoch=1, id="batch-open")))
    assert not inspect_db.build(logs, tmp_path / "updated.db", payload_bytes=9, update=True).full
    inspect_db.build(logs, tmp_path / "new.db", payload_bytes=9)
    with (
        read_connection(str(tmp_path / "updated.db")) as updated,
        read_connection(str(tmp_path / "new.db")) as new,
    ):
        assert digest.digest(updated) == digest.digest(new)
        sql = "select distinct transactional_id, outcome from staged_records"
        assert {("t", "open"), ("batch-open", "aborted")} <= {*updated.execute(sql)}


@pytest.mark.parametrize("schema", [it for it in SCHEMAS if it < 7])
def test_an_older_database_says_that_it_lacks_the_records(schema):
    with inspect_db.open(str(stored_database(schema, OLDER))) as database:
        with pytest.raises(Failure, match="inspect-db release built this database, so it does not"):
            database.query("journal_records", key="k")
        sql = "select initialisation from events where event = 'transaction_aborted'"
        assert {it for (it,) in database.sql(sql).rows} == {0, 1}
