"""Compare the groups and transactions of upstream's directories with their ledgers."""

import base64
import json
import re
import zlib
from collections import Counter

import pytest
from support import later_storage as later
from support.browse_help import Site
from support.database_help import rows
from support.upstream_logs import HEALTHY, read_truth, unpack_log_dir

import inspect_db
from inspect_db.cli.program import run
from inspect_db.sql.catalogue import named_queries

JOURNAL = "__transaction_state.journal"


def build(logs):
    """Return a function that runs SQL, or a named query with its default parameters."""
    database = logs.parent / "groups.db"
    assert run(["build", str(logs), "-o", str(database), "--payload-bytes", "1000000"]) == 0

    def ask(sql):
        if query := named_queries().get(sql):
            sql = query.sql.replace(":group", "null")
        return rows(database, sql)

    return ask


def read_value(record):
    if "value_base64" in record:
        return base64.b64decode(record["value_base64"])
    return record["value"].encode()


@pytest.mark.slow
@pytest.mark.parametrize("name", HEALTHY)
def test_records_offsets_epochs_lag_and_transactions_equal_the_ledger(name, tmp_path):
    truth, ask = read_truth(name), build(unpack_log_dir(name, tmp_path))

    served = ask(
        "select topic, partition, record_offset, key, cast(payload as blob) from committed_records"
    )
    if "served_before_stop" in truth:
        places = [(place.split("/"), it) for place, it in truth["served_before_stop"].items()]
        assert {it for it in served if it[0] not in truth.get("topics_not_read", ())} == {
            (topic, int(partition), it["offset"], it.get("key") or None, read_value(it))
            for (topic, partition), records in places
            for it in records or ()
        }
    else:  # upstream has finished the interrupted commit at its next start
        written = [*truth["written"].items(), *truth["in_doubt"]["records"].items()]
        assert Counter((it[0], it[4]) for it in served) == Counter(
            (topic, read_value(it)) for topic, records in written for it in records
        )

    commits = truth.get("after_restart", truth)["commits"]
    expected = {(group, *it) for group, offsets in commits.items() for it in offsets.items()}
    place = "group_name, topic || '/' || partition"
    assert set(ask(f"select {place}, committed_offset from committed_offsets")) == expected

    # A deletion takes epoch 2, and the next registration epoch 3.
    epochs = dict(ask("select group_name, epoch from consumer_groups where state = 'live'"))
    for group in commits:
        assert epochs[group] == (3 if group in truth.get("deleted_groups", ()) else 1)
    topic_epochs = dict(ask("select topic, lifecycle_epoch from topics"))
    for topic, definition in truth.get("definitions", {}).items():
        assert topic_epochs[topic] == definition["lifecycle_epoch"]

    ends = {
        f"{topic}/{partition}": int(end)
        for topic, text in truth.get("offsets_before_stop", {}).items()
        for partition, end in re.findall(r"P(\d+):[^,]*leo=(\d+)", text)
    }
    for group, offsets in commits.items() if ends else ():
        topics = {it.split("/")[0] for it in offsets}
        lags = ask(f"select {place}, lag from consumer_lag where group_name = '{group}'")
        assert sorted(lags) == sorted(
            (group, it, end - offsets.get(it, 0))
            for it, end in ends.items()
            if it.split("/")[0] in topics
        )

    states = dict(ask("select transactional_id, state from transactions"))
    outcomes = set(ask("select transactional_id, outcome from journal_frames"))
    for transaction, facts in truth.get("transactions", {}).items():
        if facts["end"] == "open":
            assert states[transaction] == "open"
        else:
            outcome = "committed" if facts["end"] == "commit" else "aborted"
            assert (transaction, outcome) in outcomes

    assert ask("select ready, corrupt_records from consumer_recovery") == [(1, 0)]
    assert ask("select group_name from consumer_groups where doubt is not null") == []
    assert ask("rejected_records") == ask("groups_of_missing_topics") == []
    assert {it[7] for it in ask("never_received")} <= {"ended_epoch", "removed"}
    orphans = len(ask("orphan_consumer_records"))
    assert ask("select orphan_records from consumer_recovery") == [(orphans,)]
    if name == "jan02-clean":
        assert orphans == 35  # upstream's metric
        assert ask("select sum(lag) from consumer_lag where group_name = 'both'") == [(97,)]
        sql = "select state from group_lives where group_name = 'default-group@ledger'"
        assert ask(sql) == [("grown",), ("current",)]


def test_this_broker_does_not_finish_upstreams_commit(tmp_path):
    """Cases without `judged_by` expect the offset from before the transaction."""
    logs = unpack_log_dir("jan02-kill-in-commit", tmp_path)
    inspect_db.build(logs, tmp_path / "own.db", for_writer=False)
    assert rows(tmp_path / "own.db", "select committed_offset from committed_offsets") == [(2,)]


def change_last_frame(logs, old, new):
    """Replace text in the last frame of the journal, and give it a right checksum."""
    data = (logs / JOURNAL).read_bytes()
    start = data.rindex(b'{"version":')
    assert old in data[start:]
    payload = data[start:-4].replace(old, new)
    frame = later.text(payload, 4) + zlib.crc32(payload).to_bytes(4)
    (logs / JOURNAL).write_bytes(data[: start - 4] + frame)


def list_problems(ask):
    return ask("select code, effect from findings where effect in ('refuses', 'unknown')")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("state", "values", "offset"),
    [
        ("prepare_commit", ["decided", "behind"], 9),
        ("prepare_abort", ["behind"], 4),
        ("open", [], 4),
    ],
)
def test_an_unfinished_transaction_is_shown_as_after_the_start(state, values, offset, tmp_path):
    logs = later.write_upgraded_directory(tmp_path / "logs")
    decided = later.frame(5, "parcels", 0, "decided", txn="x", state="open", producer="p")
    later.write_log(logs, "parcels", [decided, later.frame(5, "parcels", 1, "behind")])
    staged = {"Topic": "parcels", "Group": "billing", "Offset": 9, "registration_epoch": 1}
    offsets = [staged | {"marker_included": True}]
    (logs / JOURNAL).write_bytes(later.journal({"id": "x", "state": state, "offsets": offsets}))
    ask = build(logs)
    sql = "select payload from committed_records where topic = 'parcels' order by record_offset"
    assert [value for (value,) in ask(sql)] == values
    sql = "select committed_offset from committed_offsets where group_name = 'billing'"
    assert ask(sql) == [(offset,)]
    assert list_problems(ask) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("old", "new", "code", "effect"),
    [
        (b'"mode":', b'"new":1,"mode":', "journal_envelope_unknown_member", "unknown"),
        (b'"version":3', b'"version":4', "journal_version_unsupported", "unknown"),
        (b'"prepare_commit"', b'"prepared"', "txn_state_invalid", "refuses"),
    ],
)
def test_an_unusual_journal_frame(old, new, code, effect, tmp_path):
    logs = unpack_log_dir("jan02-kill-in-commit", tmp_path)
    change_last_frame(logs, old, new)
    assert list_problems(build(logs)) == [(code, effect)]


def members(topic="parcels", version=4, **more):
    lifecycle = {"topic": topic, "generation": 1, **more}
    return later.consumer(version, "group_lifecycle_snapshot", "g", revision=1, lifecycle=lifecycle)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("record", "problems"),
    [
        (members(version=6, cooperative={"revision": 1}), []),
        (members(new=1), [("unknown_field", "unknown")]),
        (later.commit("g", "parcels", 1, 2, new=1), [("unknown_field", "unknown")]),
        (members(version=8), [("unsupported_record_version", "unknown")]),
        (members(generation=2), [("invalid_field_type", "refuses")]),
        (members("ledger"), [("lifecycle_conflict", "refuses")]),
        (("key", "no JSON"), [("invalid_json", "refuses")]),
    ],
)
def test_an_unusual_consumer_record(record, problems, tmp_path):
    logs = later.write_upgraded_directory(tmp_path / "logs")
    registration = later.consumer(1, "group_registration", "g", topic="parcels", partition_count=1)
    later.write_consumers(logs, [registration, record])
    ask = build(logs)
    assert list_problems(ask) == problems
    is_refused = any(effect == "refuses" for _, effect in problems)
    assert len(ask("rejected_records")) == is_refused
    assert ask("select ready from consumer_recovery") == [(not is_refused,)]
    assert ask("select doubt is not null from consumer_groups") == [(bool(problems),)]


@pytest.mark.slow
def test_a_group_on_a_pattern_consumes_only_what_its_registration_lists(tmp_path):
    logs = later.write_upgraded_directory(tmp_path / "logs")
    later.write_consumers(logs, [later.registration("g", "parcels", "gone", topic_pattern="*")])
    ask = build(logs)
    lags = ask("select topic, lag from consumer_lag order by topic")
    assert lags == [("gone", None), ("parcels", 10)]
    assert ask("groups_of_missing_topics") == [("g", "gone", 1)]


@pytest.mark.slow
def test_members_and_commits_prove_a_lost_registration(tmp_path):
    ask = build(unpack_log_dir("damaged/lost-registration", tmp_path))
    details = ask("select detail from findings where code = 'group_registration_lost'")
    lost = {json.loads(detail)["group"] for (detail,) in details}
    assert lost == {"web", "billing", "both", "etl", "g-again"}
    assert ask("groups_of_missing_topics") == []


@pytest.mark.slow
def test_the_pages_list_a_group_with_each_topic_and_ignore_unused_default_groups(tmp_path):
    build(unpack_log_dir("jan02-clean", tmp_path))
    site = Site({"db": tmp_path / "groups.db"})
    for topic, expected in (("audit", {"both", "etl"}), ("orders", {"both", "billing", "idle"})):
        groups = site.json(f"/-/cursus/db/topic/{topic}.json")["groups"]
        assert {it["group_name"] for it in groups} == {*expected, f"default-group@{topic}"}
    assert "default-group@" not in site.page("/-/cursus/db")
    assert site.json("/-/cursus/db/group/both.json")["undecided"] == []
