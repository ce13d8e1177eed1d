"""SQL and pages on upstream's directories agree with their ledgers, and raise only true alarms."""

import html
import json
import re
from urllib.parse import urlsplit

import pytest
from support import later_storage as later
from support.browse_help import Site
from support.upstream_logs import HEALTHY, read_truth, unpack_log_dir

import inspect_db
from inspect_db.diff import compare
from inspect_db.sql.catalogue import named_queries

HOME = "/-/cursus/db"
RECLAIMED = "jan02-snapshot-retention"
SNAPSHOTS = "accounts/partition_0/partition_0_snapshots_v2.dat"
#: Each row of these queries is an alarm.
ALARMS = (
    *("aggregate_gaps", "aggregate_snapshots_ahead", "damage", "disputed_offsets"),
    *("orphan_contents", "producer_gaps", "rejected_records", "topic_drift"),
)


def build(logs):
    inspect_db.build(logs, logs.parent / "a.db", jobs=1)
    return inspect_db.open(logs.parent / "a.db", logs)


def read_versions(database):
    return dict(database.sql("select key, version from aggregates").rows)


def read_faults(database):
    return set(database.sql("select code, effect from findings where severity <> 'info'").rows)


def find_doubted_queries(database):
    """The queries without required parameters that blame a problem in the log directory."""
    return {
        name
        for name, query in named_queries().items()
        if not any(it.required for it in query.parameters)
        if any(re.search("may be (incomplete|wrong)", it) for it in database.query(name).notes)
    }


def read_pages(logs):
    """The HTML of one page of each kind, and of the pages of all aggregates."""
    site, pages, waiting = Site({"db": logs.parent / "a.db"}, {"db": logs}), {}, [HOME]
    while waiting:
        address = waiting.pop()
        kind = re.sub(
            r"/(topic|group|directory|transaction|at|findings)/[^/]+|/\d+", r"\1", address
        )
        if "/topic/accounts" in address:
            kind += " of events"
        if kind not in pages:
            response = site.get(address, follow_redirects=True)
            assert response.status_code == 200, address
            pages[kind] = response.text
            links = map(html.unescape, re.findall(rf'<a [^>]*href="({HOME}/[^"]*)', response.text))
            waiting += [urlsplit(it).path for it in links if not re.search(r"\.json|\.csv|\?", it)]
    return pages


@pytest.mark.slow
@pytest.mark.parametrize("name", HEALTHY)
def test_a_healthy_directory_equals_its_ledger_and_has_no_alarm(name, tmp_path):
    logs, truth = unpack_log_dir(name, tmp_path), read_truth(name)
    versions = {it["key"]: it["version"] for it in truth["written"].get("accounts", ())}
    if name == "jan02-clean":
        versions["acct-3"] = 0  # its only event was aborted
    with build(logs) as database:
        assert read_versions(database) == versions
        saved = database.sql("select topic, key, version from aggregate_snapshots where current")
        assert set(saved.rows) == {
            (it["topic"], it["key"], it["version"]) for it in truth["snapshots"]
        }
        needed = {row[0] for row in database.query("files_to_back_up").rows if row[2]}
        assert (SNAPSHOTS in needed) == bool(truth["snapshots"])
        assert {row[0][-5:] for row in database.query("other_files").rows} == {".lock"}
        assert read_faults(database) == set()
        assert [it for it in ALARMS if database.query(it).rows] == []
        assert find_doubted_queries(database) == set()
        assert "later upstream release" in database.query("recovery_actions").notes[0]
    alarm = r'class="[^"]*\bbad\b.{80}|may be incomplete\. It|does not read this|unknown field'
    pages = read_pages(logs)
    assert {at: found for at, page in pages.items() if (found := re.findall(alarm, page))} == {}
    assert 'class="notice"' not in pages[HOME]
    for snapshot in truth["snapshots"]:
        (page,) = (
            page for at, page in pages.items() if at.endswith(f"{snapshot['key']} of events")
        )
        assert str(json.loads(snapshot["value"])["balance"]) in page


def keep_snapshots(**versions):
    entries = (later.snapshot(f"acct-{key}", version, "{}") for key, version in versions.items())
    return lambda logs: (logs / SNAPSHOTS).write_bytes(b"CRSSNP2\n" + b"".join(entries))


def remove(pattern):
    return lambda logs: [path.unlink() for path in logs.glob(pattern)]


def edit(path, change):
    return lambda logs: (logs / path).write_bytes(change((logs / path).read_bytes()))


def remove_policy(logs):
    path = logs / "__topic_metadata.json"
    manifest = json.loads(path.read_text())
    del manifest["topics"][1]["policy"]["snapshot_retention"]
    path.write_text(json.dumps(manifest))


#: The log begins with version 41 of acct-1, and its second segment with 52. It ends at 60.
@pytest.mark.parametrize(
    ("accident", "code", "gaps", "ahead"),
    [
        (remove(SNAPSHOTS), "aggregate_start_missing", [("acct-1", 1, 41)], []),
        (keep_snapshots(old=4), "aggregate_start_missing", [("acct-1", 1, 41)], []),
        (keep_snapshots(**{"1": 39}), "aggregate_start_missing", [("acct-1", 40, 41)], []),
        (keep_snapshots(**{"1": 40}), None, [], []),
        (remove("accounts/*44.*"), "aggregate_start_missing", [("acct-1", 51, 52)], []),
        (
            keep_snapshots(**{"1": 62}),
            "aggregate_snapshot_ahead_of_log",
            [("acct-1", 61, 63)],
            [("acct-1", 62, 60)],
        ),
        (
            remove_policy,
            "log_head_missing",
            [("acct-1", 1, 41), ("acct-old", 1, 5)],
            [("acct-old", 4, 0)],
        ),
    ],
)
def test_only_a_snapshot_under_the_policy_excuses_events(accident, code, gaps, ahead, tmp_path):
    accident(logs := unpack_log_dir(RECLAIMED, tmp_path))
    with build(logs) as database:
        assert read_faults(database) == ({(code, "data_missing")} if code else set())
        assert [row[2:5] for row in database.query("aggregate_gaps").rows] == gaps
        assert [row[2:5] for row in database.query("aggregate_snapshots_ahead").rows] == ahead
        notes = database.sql("select * from aggregates").notes
        assert any("may be incomplete" in it for it in notes) == bool(code)


def test_the_index_proves_that_a_whole_aggregate_is_lost(tmp_path):
    logs = unpack_log_dir(RECLAIMED, tmp_path)
    keep_snapshots(**{"1": 50})(logs)
    entry = b"".join(number.to_bytes(8) for number in (7, 1, 0, 0))  # hash, version and offset
    edit("accounts/partition_0/partition_0_stream.idx", lambda old: entry + old)(logs)
    with build(logs) as database:
        assert read_faults(database) == {("aggregate_start_missing", "data_missing")}


@pytest.mark.parametrize(
    ("change", "code"),
    [
        (lambda old: old[:-3], "snapshot_record_torn"),
        (lambda old: old.replace(b"balance", b"balancE", 1), "snapshot_file_damaged"),
    ],
)
def test_a_damaged_snapshot_file_is_a_loss_of_snapshots_only(change, code, tmp_path):
    edit(SNAPSHOTS, change)(logs := unpack_log_dir("jan02-event-retention", tmp_path))
    with build(logs) as database:
        assert read_faults(database) == {(code, "data_missing")}
        assert read_versions(database) == {"acct-1": 5}
        assert find_doubted_queries(database) == {"aggregate_snapshots_ahead"}


@pytest.mark.parametrize(
    ("marker", "decision", "version"),
    [("commit", None, 7), ("abort", None, 6), (None, "open", 5), (None, "prepare_commit", 7)],
)
def test_an_event_counts_once_its_transaction_commits(marker, decision, version, tmp_path):
    logs = unpack_log_dir("jan02-event-retention", tmp_path)
    if decision:
        frame = later.journal({"id": "tx", "epoch": 3, "state": decision})
        edit("__transaction_state.journal", lambda old: old + frame)(logs)
    owner = {"txn": "tx", "epoch": 3, "leader_epoch": 0}
    records = [{"key": "acct-1", "version": it, "state": "open", **owner} for it in (6, 7)]
    if marker:
        state = {"commit": "committed", "abort": "aborted"}[marker]
        records.append({"marker": marker, "state": state, **owner})
    if marker == "abort":
        records.append({"key": "acct-1", "version": 6})  # the version is free again
    frames = (later.frame(5, "accounts", at, "{}", **it) for at, it in enumerate(records, 5))
    edit(f"accounts/partition_0_segment_{0:020}.log", lambda old: old + b"".join(frames))(logs)
    with build(logs) as database:
        assert read_versions(database) == {"acct-1": version}
        assert database.query("aggregate_gaps").rows == []
        assert not [code for code, _ in read_faults(database) if code.startswith("stream")]


def test_a_lost_record_is_still_a_gap_in_the_numbers_of_a_producer(tmp_path):
    logs = unpack_log_dir("jan02-clean", tmp_path)
    edit(f"orders/partition_1_segment_{0:020}.log", lambda old: old[:1000])(logs)
    with build(logs) as database:
        # Partition 1 had the number 88, and partition 2 has 87 and 89.
        assert (2, "text", 0, 88, 88) in [it[1:6] for it in database.query("producer_gaps").rows]


def test_a_diff_shows_the_later_settings_and_leaves_nothing_out(tmp_path):
    old, new = (unpack_log_dir("jan02-minimal", tmp_path / side) for side in "ab")
    edit(
        "__topic_metadata.json",
        lambda data: b'"fixed_hash_key"'.join(data.rsplit(b'"hash_key"', 1)),
    )(new)
    result = compare(str(old), str(new), 0)
    assert not result.not_compared
    assert [it.message for it in result.changes if it.subject == "topic"] == [
        "topic orders: partitioner changes from hash_key to fixed_hash_key"
    ]
