"""``cursus restore`` and the positions that it writes, with a small salvage of a real directory."""

import asyncio
import json
import os
import shutil
import signal

import numpy as np
import pytest
from server.running import RunningBroker
from support.running_applications import bare_member
from support.sync_watch import SyncWatch

from cursus import restore
from cursus.broker.blocking import BlockingRuntime
from cursus.client import sync
from cursus.client.batches import make_text_column
from cursus.formats.record import Record
from cursus.restore import commits, records
from inspect_db.cli.program import run as inspect
from inspect_db.cli.program import run as inspect_db
from inspect_db.salvage import DirectorySalvage, salvage, salvage_with_report

ORDERS = [(b"a", b"one"), (b"", b""), (b"\xff k", b" \x00\xff\n"), (b"a", b"four"), (b"b", b"five")]
EVENTS = [(b"x", 1), (b"y", 1), (b"x", 2), (b"y", 2), (b"x", 3)]


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    folder = tmp_path_factory.mktemp("old")
    with RunningBroker(folder / "logs") as old, sync.Client(f"127.0.0.1:{old.port}") as client:
        client.create_topic("orders", 2, idempotent=True, min_in_sync_replicas=1)
        client.create_topic("carts", 1, event_sourcing=True)
        client.create_topic("audit", 1)
        client.register_group("mail", "orders")
        client.register_group("auditor", "audit")
        client.register_group("watch", "*r*s", partition_count=1)
        client.alter_topic("audit", auth_policy="acl", read_acl=["eve"], write_acl=["ann"])
    with BlockingRuntime.start(str(folder / "logs")) as runtime:
        storage = runtime.storage
        storage.publish("orders", 0, [Record(key=key, payload=value) for key, value in ORDERS])
        storage.publish("audit", 0, [Record(payload=b"secret")])
        events = [Record(key=key, payload=b"e", aggregate_version=n) for key, n in EVENTS]
        storage.publish("carts", 0, events)
        for key, version in ((b"x", 1), (b"y", 2), (b"x", 3)):
            storage.aggregates("carts", 0).save_snapshot(key, version, b"state %d" % version)
        storage.commit_offsets("mail", "orders", {0: 3})
        storage.commit_offsets("watch", "orders", {0: 5})
        storage.commit_offsets("watch", "carts", {0: 2})
        storage.commit_offsets("auditor", "audit", {0: 1})
    salvage(str(folder / "logs"), str(folder / "saved"))
    return folder


@pytest.fixture
def saved(original, tmp_path):
    return shutil.copytree(original / "saved", tmp_path / "saved")


@pytest.fixture
def client(broker):
    with sync.Client(f"127.0.0.1:{broker.port}") as found:
        yield found


def edit(path, change):
    path.write_bytes(b"".join(change(path.read_bytes().splitlines(keepends=True))))


def read_values(client, topic):
    with sync.Consumer(client, topic, until="end") as consumer:
        return [(record.key, record.value) for record in consumer]


def positions(saved):
    found = json.loads((saved / "positions.json").read_bytes())["positions"]
    return {(item["group"], item["topic"]): item["offset"] for item in found}


def test_the_plan_changes_nothing(cursus, client, saved):
    found = cursus("restore", str(saved))
    assert found.status == 0
    assert [(row["topic"], row["records"], row["snapshots"]) for row in found.rows] == [
        ("audit", "1", "0"),
        ("carts", "5", "3"),
        ("orders", "5", "0"),
    ]
    assert "everyone may read and write" in found.err
    assert client.topics() == ("__consumer_offsets",)
    assert not (saved / "positions.json").exists()


def test_everything_arrives_once_and_the_groups_continue(cursus, client, saved, tmp_path):
    for _ in range(2):
        found = cursus("restore", str(saved), "--execute")
        assert found.status == 0, found.err
        assert "COMPLETELY: the broker has 11 records, 3 snapshots and 4 groups" in found.err
    assert read_values(client, "orders") == ORDERS
    orders, audit = (client.describe(name).definition for name in ("orders", "audit"))
    assert (orders.partitions, orders.idempotent, orders.policy.min_in_sync_replicas) == (
        2,
        True,
        1,
    )
    assert (audit.policy.auth_policy, audit.policy.read_acl) == ("acl", ("eve",))
    groups = {name: client.group(name).topic_name for name in client.groups()}
    assert groups == {
        "auditor": "audit",
        "default-group": "orders",
        "mail": "orders",
        "watch": "*r*s",
    }
    assert 'Committed the offsets of "auditor", "mail", "watch".' in found.err
    assert "offset reset" not in found.err
    again = salvage_with_report(str(tmp_path / "logs"), str(tmp_path / "again"))
    assert {it.group: it.offsets for it in again.groups} == {
        "auditor": {"audit": {0: 1}},
        "default-group": {},
        "mail": {"orders": {0: 3}},
        "watch": {"carts": {0: 2}, "orders": {0: 5}},
    }
    for name in ("audit-0.jsonl", "carts-0.jsonl", "snapshots/carts-0.jsonl"):
        assert (tmp_path / "again" / name).read_bytes() == (saved / name).read_bytes()


def test_a_rerun_commits_the_rest_and_leaves_running_groups_alone(
    cursus, client, saved, monkeypatch
):
    commit_offsets = commits.commit_offsets

    async def fail_for_watch(connection, group, *more, **options):
        if group == "watch":
            raise restore.RestoreError("the connection is lost")
        await commit_offsets(connection, group, *more, **options)

    with monkeypatch.context() as patch:
        patch.setattr(commits, "commit_offsets", fail_for_watch)
        assert cursus("restore", str(saved), "--execute").status == 1
    assert cursus("consume", "orders", "--group=mail", "--until=end", "--commit").out == (
        b"four\nfive\n"
    )
    with bare_member(client, "orders", "watch"), bare_member(client, "orders", "mail"):
        found = cursus("restore", str(saved), "--execute")
    assert found.status == 3
    assert "left out: the offsets of group watch, because it has members" in found.err
    assert 'Did not commit offsets of "watch", so' in found.err
    assert cursus("restore", str(saved), "--execute").status == 0
    # A script may still apply the file, although a group has gone on.
    file = str(saved / "positions.json")
    assert cursus("offset", "reset", "--from", file, "--topic=orders", "--execute").status == 0
    assert [client.committed(group, "orders", 0) for group in ("mail", "watch")] == [5, 5]
    assert client.topic("audit").read_acl == ("eve",)


def test_positions_follow_the_records_and_are_applied_on_request(cursus, client, saved):
    edit(saved / "orders-0.jsonl", lambda lines: lines[2:])
    assert cursus("restore", str(saved), "--execute", "--edited", "--no-commit-offsets").status == 0
    file = str(saved / "positions.json")
    assert cursus("offset", "reset", "--from", file).status == 1
    assert (
        cursus("offset", "reset", "watch", "--from", file, "--topic", "carts", "--execute").status
        == 0
    )
    assert [client.committed("watch", topic, 0) for topic in ("carts", "orders")] == [2, 0]
    assert client.committed("mail", "orders", 0) == 0
    found = cursus("offset", "reset", "--from", file, "--execute")
    assert found.status == 1
    assert 'moving group auditor needs access to "audit" (as "eve")' in found.err
    assert "Moved 2 of 3 groups" in found.err
    assert cursus("consume", "orders", "--group", "mail", "--until", "end").out == b"four\nfive\n"
    lags = [(row["topic"], row["lag"]) for row in cursus("offset", "get", "watch").rows]
    assert lags == [("carts", "3"), ("orders", "0"), ("orders", "0")], "one is never read"


def test_the_file_of_positions_is_durable_when_the_command_ends(cursus, broker, saved, monkeypatch):
    watch = SyncWatch(saved, monkeypatch)
    assert cursus("restore", str(saved), "--execute", "--topic", "orders").status == 0
    assert watch.unsynced_before("rename", "positions.json") == {"."}
    assert watch.unsynced() == set()


def test_the_positions_can_go_to_a_folder_that_cannot_be_listed(cursus, broker, saved, monkeypatch):
    (drop_box := saved.parent / "drop-box").mkdir()
    real_open = os.open

    def open_as_other_user(path, *arguments, **options):
        if path == drop_box:
            raise PermissionError(13, "Permission denied")
        return real_open(path, *arguments, **options)

    monkeypatch.setattr(os, "open", open_as_other_user)
    words = ("--execute", "--topic", "orders", "--positions", str(drop_box / "p.json"))
    assert cursus("restore", str(saved), *words).status == 0
    assert (drop_box / "p.json").exists()


def test_a_group_on_a_pattern_needs_a_topic(cursus, client, saved):
    cursus("restore", str(saved), "--execute", "--no-commit-offsets")
    found = cursus("offset", "reset", "watch", "--to", "4", "--execute")
    assert (found.status, "--topic: carts, orders" in found.err) == (2, True)
    assert cursus("offset", "reset", "mail", "--to", "4", "--topic", "carts").status == 1
    assert cursus("offset", "reset", "mail", "--to", "0", "--partition", "7").status == 1
    assert (
        cursus("offset", "reset", "watch", "--to", "4", "--topic", "carts", "--execute").status == 0
    )
    assert [client.committed("watch", topic, 0) for topic in ("carts", "orders")] == [4, 0]


def test_unreliable_offsets_give_no_positions(cursus, broker, saved):
    edit(
        saved / "salvage.json",
        lambda text: [t.replace(b'played": true', b'played": false') for t in text],
    )
    found = cursus("restore", str(saved), "--execute")
    assert (found.status, "COMPLETELY" in found.err) == (0, False)
    assert not (saved / "positions.json").exists()


def test_topics_restored_one_by_one_share_the_file_of_positions(cursus, broker, saved):
    for topic in ("orders", "carts"):
        found = cursus("restore", str(saved), "--execute", "--topic", topic)
        assert (found.status, "COMPLETELY" in found.err) == (0, False)
    assert positions(saved) == {
        ("mail", "orders"): 3,
        ("watch", "orders"): 5,
        ("watch", "carts"): 2,
    }


@pytest.mark.parametrize(
    ("topic", "partition", "count"),
    [("orders", 0, 1), ("orders", 0, 6), ("orders", 1, 1), ("audit", 0, 1)],
)
def test_a_topic_with_other_records_is_refused(cursus, client, saved, topic, partition, count):
    client.create_topic("orders", 2, idempotent=True)
    client.create_topic("audit", 1)
    cursus("produce", topic, "--partition", str(partition), stdin=b"foreign\n" * count)
    client.alter_topic("audit", read_acl=["eve", "bob"], write_acl=["ann"])
    found = cursus("restore", str(saved), "--execute")
    assert found.status == 1
    assert f"{topic} partition {partition} holds other records" in found.err
    assert "carts" not in client.topics()
    assert client.topic("audit").read_acl == ("eve", "bob")


def test_a_repeated_restore_does_not_undo_a_later_retention(cursus, client, saved):
    assert cursus("restore", str(saved), "--execute").status == 0
    client.alter_topic("orders", retention_hours=8760)
    found = cursus("restore", str(saved), "--execute")
    assert (found.status, client.topic("orders").retention_hours) == (1, 8760)
    assert "would change retention_hours from 8760 to 0" in found.err


@pytest.mark.parametrize("policy", ["open", "deny_write"])
def test_a_stored_topic_with_ignored_lists_is_restored_as_it_was(cursus, client, tmp_path, policy):
    with BlockingRuntime.start(str(tmp_path / "old")) as runtime:
        storage, given = runtime.storage, {"auth_policy": policy, "read_acl": ["hr"]}
        storage.run(storage.inner.lifecycle.define_topic("pay", given, "create", stored=True))
        storage.publish("pay", 0, [Record(payload=b"salary")])
    salvage(str(tmp_path / "old"), str(tmp_path / "out"))
    assert cursus("restore", str(tmp_path / "out"), "--execute").status == 0
    restored = client.topic("pay")
    assert (restored.auth_policy, restored.read_acl) == (policy, ("hr",))
    assert client.offsets("pay")[0].latest == 1


def test_an_existing_topic_gets_the_saved_settings_if_it_can(cursus, client, saved):
    client.create_topic("orders", 2)
    assert "idempotent cannot change" in cursus("restore", str(saved), "--execute").err
    client.delete_topic("orders")
    client.create_topic("orders", 1, idempotent=True, retention_hours=1)
    found = cursus("restore", str(saved), "--execute")
    assert "changes partitions from 1 to 2, retention_hours from 1 to 0" in found.err
    assert (client.topic("orders").partitions, read_values(client, "orders")) == (2, ORDERS)


@pytest.mark.parametrize(
    ("change", "text"),
    [
        (lambda lines: lines[:-1], "has 4 lines, but the salvage wrote 5"),
        (lambda lines: [*lines[:-1], lines[-1][:20]], "orders-0.jsonl: line 5"),
        (lambda lines: [line.replace(b"one", b"two") for line in lines], "has changed since"),
        (lambda lines: [line.replace(b'n":0', b'n":1') for line in lines], "must name orders and"),
    ],
)
def test_a_changed_file_is_refused_before_anything_is_sent(cursus, client, saved, change, text):
    edit(saved / "orders-0.jsonl", change)
    found = cursus("restore", str(saved), "--execute")
    assert (found.status, text in found.err) == (1, True), found.err
    assert client.topics() == ("__consumer_offsets",)


def test_other_line_ends_and_a_byte_order_mark_are_no_change(cursus, broker, saved):
    for path in (saved / "orders-0.jsonl", saved / "salvage.json"):
        path.write_bytes(path.read_bytes().decode().replace("\n", "\r\n").encode("utf-8-sig"))
    assert "COMPLETELY" in cursus("restore", str(saved), "--execute").err


def test_a_missing_event_costs_only_its_aggregate(cursus, client, saved):
    edit(saved / "carts-0.jsonl", lambda lines: lines[:2] + lines[3:])
    found = cursus("restore", str(saved), "--execute", "--edited")
    assert found.status == 3
    assert "left out: carts partition 0: 1 event of x, because version 2 is missing" in found.err
    assert "left out: carts partition 0: 1 snapshot" in found.err
    store = sync.EventStore(client, "carts")
    assert [(store.version(key), store.snapshot(key).value) for key in "xy"] == [
        (1, b"state 1"),
        (2, b"state 2"),
    ]


def test_the_wrong_folder_is_named(cursus, broker, original, saved):
    assert "is a log directory" in cursus("restore", str(original / "logs")).err
    assert f"there is one in {original / 'saved'}" in cursus("restore", str(original)).err
    assert "is a file" in cursus("restore", str(saved / "salvage.json")).err
    assert "No such file" in cursus("restore", str(saved / "nothing")).err
    (saved / "carts-0.jsonl").rename(saved / "carts-0.jsonl.unfinished")
    assert "carts-0.jsonl is missing" in cursus("restore", str(saved)).err
    (saved / "salvage.json").unlink()
    assert "was interrupted" in cursus("restore", str(saved)).err


def test_a_salvage_that_stopped_between_two_partitions_is_refused(
    cursus, client, original, tmp_path, monkeypatch, capfdbinary
):
    words = ["salvage", str(original / "logs"), "-o", str(tmp_path / "half")]
    save = DirectorySalvage.save

    def interrupted(self, target, key, advance):
        if key[0] == "orders":
            raise KeyboardInterrupt
        return save(self, target, key, advance)

    with monkeypatch.context() as patched:
        patched.setattr(DirectorySalvage, "save", interrupted)
        assert inspect_db(words) == 130
    assert f"remove {tmp_path / 'half'}" in capfdbinary.readouterr().err.decode()
    found = cursus("restore", str(tmp_path / "half"), "--execute")
    assert (found.status, "was interrupted" in found.err) == (1, True)
    assert "audit" not in client.topics()
    assert inspect_db(words) == 1
    assert "holds an unfinished salvage" in capfdbinary.readouterr().err.decode()
    shutil.rmtree(tmp_path / "half")
    assert inspect_db(words) == 0
    assert not list(tmp_path.rglob("*.unfinished"))


def test_a_first_topic_that_would_get_the_default_group_is_named(cursus, broker, saved):
    assert "default-group" in cursus("restore", str(saved), "--topic", "carts").err
    assert "default-group" not in cursus("restore", str(saved), "--topic", "orders").err


def test_a_late_batch_of_a_killed_restore_is_not_stored_twice(broker, client, saved, monkeypatch):
    from cursus.client import Client

    async def overlap():
        async with Client(f"127.0.0.1:{broker.port}") as connection:
            first, second = [await restore.plan(connection, restore.Salvage(saved)) for _ in "12"]
            await restore.execute(connection, first)
            monkeypatch.setattr("cursus.restore.source._BLOCK_BYTES", 150)
            await restore.execute(connection, second)

    asyncio.run(overlap())
    assert read_values(client, "orders") == ORDERS
    assert len(read_values(client, "carts")) == len(EVENTS)


def test_what_was_just_sent_is_compared_by_digests(cursus, broker, saved, monkeypatch):
    monkeypatch.setattr("cursus.restore.source._BLOCK_BYTES", 150)
    monkeypatch.delattr(records, "compare")
    assert cursus("restore", str(saved), "--execute").status == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    "change",
    [
        {"payload": [b"secreT"]},
        {"payload": [b"secre"], "key": [b"t"]},
        {"event_type": [b"e"]},
        {"metadata": [b"m"]},
        {"schema_version": [1]},
        {"aggregate_version": [1]},
    ],
    ids=str,
)
def test_a_record_that_is_stored_wrongly_is_found(change, cursus, broker, saved, monkeypatch):
    wrong = {
        name: (np.array if "version" in name else make_text_column)(it)
        for name, it in change.items()
    }
    encode = records.encode_columns
    monkeypatch.setattr(records, "encode_columns", lambda it, *more: encode(it | wrong, *more))
    found = cursus("restore", str(saved), "--topic", "audit", "--execute")
    assert found.status == 1
    assert "the record at offset 0 is not the saved one" in found.err


def test_a_restore_continues_after_the_broker_has_forgotten_its_producer(
    cursus, broker, client, original, saved
):
    edit(saved / "orders-0.jsonl", lambda lines: lines[:2])
    cursus("restore", str(saved), "--execute", "--edited")
    producers = broker.partition("orders", 0).producers
    broker.loop.call_soon_threadsafe(producers.forget, {"restore"})
    shutil.copy(original / "saved" / "orders-0.jsonl", saved)
    assert cursus("restore", str(saved), "--execute").status == 0
    assert read_values(client, "orders") == ORDERS
    with sync.Consumer(client, "orders", until="end") as consumer:
        assert [record.sequence for record in consumer] == [1, 2, 1, 2, 3]


@pytest.mark.slow
def test_with_logins_only_the_principal_is_admitted(
    cursus, saved, tmp_path, transport, monkeypatch
):
    users = "root:secret:*"
    with RunningBroker(
        tmp_path / "new", None, transport, enable_sasl="true", sasl_users=users
    ) as new:
        monkeypatch.setenv("CURSUS_BROKER", f"127.0.0.1:{new.port}")
        monkeypatch.setenv("CURSUS_CA", transport.certificate or "")
        assert cursus("restore", str(saved), "--execute").status == 1
        monkeypatch.setenv("CURSUS_PRINCIPAL", "root")
        monkeypatch.setenv("CURSUS_TOKEN", "secret")
        found = cursus("restore", str(saved), "--execute")
        assert "so root may read and write" in found.err
        assert "COMPLETELY" in found.err
        audit = cursus("topic", "describe", "audit", "--json").json["definition"]
        assert (audit["read_acl"], audit["write_acl"]) == (["eve"], ["ann"])


def test_a_newer_snapshot_is_not_replaced(cursus, client, saved):
    assert cursus("restore", str(saved), "--execute").status == 0
    store = sync.EventStore(client, "carts")
    store.save_snapshot("x", "newer", version=3)
    found = cursus("restore", str(saved), "--execute")
    assert found.status == 1
    assert "a snapshot of x that is not in the salvage" in found.err
    assert store.snapshot("x").value == b"newer"


@pytest.mark.slow
def test_events_stay_events_without_a_manifest(cursus, client, original, tmp_path):
    logs = shutil.copytree(original / "logs", tmp_path / "old")
    os.truncate(logs / "__topic_metadata.json", 100)
    salvage(str(logs), str(tmp_path / "saved"))
    expected = str(tmp_path / "expected.json")
    assert inspect(["bootstrap-plan", str(logs), "--expect", expected]) == 0
    found = cursus("restore", str(tmp_path / "saved"), "--expect", expected, "--execute")
    assert found.status == 0, found.err
    assert 'CLOSED: the settings of "audit", "carts"' in found.err
    client.alter_topic("carts", auth_policy="open")
    assert sync.EventStore(client, "carts").snapshot("x").value == b"state 3"
    assert not client.describe("orders").definition.event_sourcing


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
def test_a_signal_puts_the_policy_back(cursus, client, saved, monkeypatch, number):
    during = []

    async def interrupted(*_):
        during.append(client.topic("audit").auth_policy)
        assert signal.getsignal(number) is not signal.SIG_DFL
        signal.raise_signal(number)
        await asyncio.sleep(60)

    monkeypatch.setattr(records, "send", interrupted)
    before = signal.signal(number, signal.SIG_DFL)
    try:
        found = cursus("restore", str(saved), "--topic", "audit", "--execute")
    finally:
        signal.signal(number, before)
    audit = client.topic("audit")
    assert (found.status, audit.auth_policy, audit.write_acl) == (128 + number, "acl", ("ann",))
    assert during == ["open"]
    assert "To continue, run the command again" in found.err


def test_a_restore_that_opens_a_topic_says_so_first(cursus, client, saved):
    assert cursus("restore", str(saved), "--json").json["access"] == []
    client.create_topic("orders", 2, idempotent=True, auth_policy="deny_write")
    found = cursus("restore", str(saved), "--json")
    assert found.err.startswith('ACCESS WIDENS: "orders" will admit clients that the broker denies')
    assert [(it["topic"], it["kind"]) for it in found.json["access"]] == [
        ("orders", "wider_access")
    ]


@pytest.mark.parametrize(
    "access", [{"read_acl": ["hr"], "write_acl": ["hr"]}, {"auth_policy": "deny_write"}]
)
def test_a_repeated_restore_opens_no_topic_that_was_closed(cursus, client, saved, access):
    words = ["restore", str(saved), "--topic", "orders", "--execute"]
    assert cursus(*words).status == 0
    closed = client.alter_topic("orders", **access)
    found = cursus(*words)
    assert (found.status, client.topic("orders")) == (1, closed)
    assert "orders has records, and the restore would change auth_policy from" in found.err
    client.alter_topic("orders", auth_policy="open")
    assert cursus(*words).status == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("policy", "read_acl", "write_acl"), [("deny_write", "*", "root"), ("deny_read", "root", "*")]
)
def test_a_killed_restore_continues_from_its_temporary_access(
    cursus, saved, tmp_path, policy, read_acl, write_acl
):
    topic = {"topic": "orders", "partitions": 2, "idempotent": True, "auth_policy": policy}
    expected = tmp_path / "expected.json"
    expected.write_text(json.dumps({"topics": [topic]}))
    with RunningBroker(tmp_path / "new", sasl_users="root:secret:*") as new:
        login = [f"--broker=127.0.0.1:{new.port}", "--principal=root", "--token=secret"]
        words = ["restore", str(saved), "--topic=orders", f"--expect={expected}", "--execute"]
        assert cursus(*words, *login).status == 0
        lists = ["--auth-policy=acl", f"--read-acl={read_acl}", f"--write-acl={write_acl}"]
        assert cursus("topic", "alter", "orders", *lists, *login).status == 0
        assert cursus(*words, *login).status == 0
        assert new.storage.topics.definitions["orders"].policy.auth_policy == policy
