"""``cursus offset reset --from``: files of other recoveries, and topics that need a login."""

import asyncio
import json
import shutil
from contextlib import contextmanager

import pytest
from server.running import RunningBroker

from cursus.broker.blocking import BlockingRuntime
from cursus.client import sync
from cursus.formats.record import Record
from inspect_db.salvage import salvage


@pytest.fixture(scope="module")
def salvage_dir(tmp_path_factory):
    folder = tmp_path_factory.mktemp("old")
    with BlockingRuntime.start(str(folder / "logs")) as runtime:
        storage = runtime.storage
        for topic in ("audit", "orders"):
            storage.create_topic(topic, {"partitions": 1})
            records = [Record(key=b"%d" % n, payload=b"%d" % n + b"x" * 200) for n in range(10)]
            storage.publish(topic, 0, records)
        for group, topic in (("auditor", "audit"), ("billing", "orders"), ("watch", "*")):
            storage.register_group(group, topic, 1)
            for name in ("audit", "orders") if topic == "*" else [topic]:
                storage.commit_offsets(group, name, {0: 5})
    salvage(str(folder / "logs"), str(folder / "saved"))
    return folder / "saved"


@pytest.fixture
def restore_to_new_broker(salvage_dir, cursus, tmp_path, monkeypatch):
    """Restore into a new broker, without the first ``lost`` orders."""
    monkeypatch.chdir(tmp_path)

    @contextmanager
    def start(name, lost=0, source=salvage_dir):
        orders = shutil.copytree(source, tmp_path / name) / "orders-0.jsonl"
        orders.write_bytes(b"".join(orders.read_bytes().splitlines(keepends=True)[lost:]))
        with RunningBroker(tmp_path / f"{name}-logs", log_segment_bytes=1024) as broker:
            monkeypatch.setenv("CURSUS_BROKER", address := f"127.0.0.1:{broker.port}")
            words = ("--edited", "--execute", "--no-commit-offsets")
            assert cursus("restore", name, *words).status == 0
            with sync.Client(address) as client:
                yield client, broker

    return start


def reset(cursus, name, *words):
    return cursus("offset", "reset", "--from", f"{name}/positions.json", "--execute", *words)


def fetch_committed(client):
    return client.committed("auditor", "audit", 0), client.committed("billing", "orders", 0)


def publish(client, count, key=None):
    with sync.Producer(client) as producer:
        for _ in range(count):
            producer.put("orders", "new" * 200, key=key)
            producer.flush()


@pytest.mark.slow
def test_a_mistyped_name_gets_a_suggestion_from_the_file(cursus, restore_to_new_broker):
    with restore_to_new_broker("a"):
        assert reset(cursus, "a", "biling").err.endswith("; did you mean 'billing'?\n")
        assert reset(cursus, "a", "--topic=order").err.endswith("; did you mean 'orders'?\n")


def test_a_group_that_is_past_the_file_learns_what_is_left(cursus, restore_to_new_broker):
    with restore_to_new_broker("a") as (client, _):
        cursus("offset", "reset", "watch", "--topic=audit", "--to=7", "--execute")
        result = reset(cursus, "a", "watch")
        assert result.status == 1
        assert "already past the file's offsets for audit partition 0" in result.err
        assert "new group" not in result.err
        assert reset(cursus, "a", "watch", *result.err.split("`")[1].split()).status == 0
        assert [client.committed("watch", topic, 0) for topic in ("audit", "orders")] == [7, 5]
        assert "nothing left to restore" in reset(cursus, "a", "watch").err


def test_the_file_of_another_recovery_moves_no_group(cursus, restore_to_new_broker):
    with restore_to_new_broker("first"):
        pass
    with restore_to_new_broker("second", lost=2) as (client, _):
        result = reset(cursus, "first", "--json")
        assert (result.status, result.json, fetch_committed(client)) == (1, [], (0, 0))
        assert (
            "orders partition 0 ends at offset 8, but the file expects a record at 9" in result.err
        )
        publish(client, 3)
        result = reset(cursus, "first")
        assert (result.status, fetch_committed(client)) == (1, (0, 0))
        assert "orders partition 0 has another record at offset 9" in result.err
        result = reset(cursus, "second")
        assert (result.status, result.err, fetch_committed(client)) == (0, "", (5, 3))


def test_the_offsets_of_a_backup_are_tied_to_their_recovery_too(
    cursus, salvage_dir, restore_to_new_broker, tmp_path
):
    backup = salvage_dir.with_name("logs")
    shutil.copytree(backup, "logs", ignore=shutil.ignore_patterns("__consumer_offsets", "*.index"))
    salvage("logs", "filled", fill_from=[str(backup)])
    with restore_to_new_broker("first", source="filled") as (client, _):
        (dated,) = tmp_path.glob("first/positions-*.json")
        result = cursus("offset", "reset", "--from", str(dated), "--execute")
        assert (result.status, result.err, fetch_committed(client)) == (0, "", (5, 5))
    with restore_to_new_broker("second", lost=2) as (client, _):
        result = cursus("offset", "reset", "--from", str(dated), "--execute")
        assert (result.status, fetch_committed(client)) == (1, (0, 0))
        assert "was written for other logs" in result.err


def test_a_marker_is_another_record(cursus, restore_to_new_broker):
    with restore_to_new_broker("first"):
        pass
    with restore_to_new_broker("second", lost=2) as (client, _):
        with client.transaction("shop") as transaction:
            transaction.put("orders", "new")
        assert (reset(cursus, "first").status, fetch_committed(client)) == (1, (0, 0))


@pytest.mark.slow
@pytest.mark.parametrize("work", ["retain", "compact"])
def test_a_removed_last_record_causes_a_warning(cursus, restore_to_new_broker, work):
    with restore_to_new_broker("saved") as (client, broker):
        policy = {"retention_bytes": 1} if work == "retain" else {"cleanup_policy": "compact"}
        client.alter_topic("orders", **policy)
        publish(client, 12, key="9")
        storage = broker.storage
        # Compaction keeps the last record of each producer that it knows.
        for job in (storage.forget_producers("orders", 0, -1), getattr(storage, work)("orders", 0)):
            asyncio.run_coroutine_threadsafe(job, broker.loop).result()
        result = reset(cursus, "saved")
        assert (result.status, fetch_committed(client)) == (0, (5, 5)), result.err
        assert "warning: saved/positions.json cannot be checked against orders part" in result.err


@pytest.mark.parametrize("older", [False, True])
def test_edited_offsets_and_older_files_work(cursus, restore_to_new_broker, tmp_path, older):
    with restore_to_new_broker("saved") as (client, _):
        file = tmp_path / "saved/positions.json"
        content = json.loads(file.read_text().replace('"offset": 5', '"offset": 7'))
        if older:
            del content["last_records"]
        file.write_text(json.dumps(content))
        result = reset(cursus, "saved")
        assert (result.status, fetch_committed(client), "warning" in result.err) == (
            0,
            (7, 7),
            older,
        )


def test_topics_restored_one_by_one_keep_their_last_records(
    cursus, restore_to_new_broker, tmp_path
):
    with restore_to_new_broker("saved"):
        assert cursus("restore", "saved", "--topic", "audit", "--execute").status == 0
    last_records = json.loads((tmp_path / "saved/positions.json").read_text())["last_records"]
    assert sorted((it["topic"], it["offset"]) for it in last_records) == [
        ("audit", 9),
        ("orders", 9),
    ]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("policy", "need"),
    [
        ({"auth_policy": "acl", "read_acl": ["eve", "bob"]}, 'as one of "bob", "eve"'),
        ({"auth_policy": "acl", "read_acl": ["*"]}, "as any user"),
        ({"auth_policy": "deny_read"}, "nobody may read it"),
    ],
)
def test_a_closed_topic_is_named_with_its_login(cursus, restore_to_new_broker, policy, need):
    with restore_to_new_broker("saved") as (client, _):
        client.alter_topic("audit", **policy)
        result = reset(cursus, "saved")
        assert result.status == 1
        assert f'moving group auditor, watch needs access to "audit" ({need})\n' in result.err
        assert "Moved 1 of 3 groups" in result.err
        assert [client.committed(group, "orders", 0) for group in ("billing", "watch")] == [5, 5]


def test_each_login_moves_its_own_topic(cursus, salvage_dir, tmp_path, monkeypatch):
    file = str(tmp_path / "positions.json")
    users = "ann:secret:*,eve:secret:*"
    with RunningBroker(tmp_path / "logs", enable_sasl="true", sasl_users=users) as broker:
        monkeypatch.setenv("CURSUS_BROKER", address := f"127.0.0.1:{broker.port}")
        monkeypatch.setenv("CURSUS_PRINCIPAL", "ann")
        monkeypatch.setenv("CURSUS_TOKEN", "secret")
        words = ("--positions", file, "--execute", "--no-commit-offsets")
        assert cursus("restore", str(salvage_dir), *words).status == 0
        with sync.Client(address, principal="eve", token="secret") as client:
            client.alter_topic("audit", auth_policy="acl", read_acl=["eve"])
            client.alter_topic("orders", auth_policy="acl", read_acl=["ann"])
        words = ("offset", "reset", "--from", file, "--execute")
        assert '"audit" (as "eve")' in cursus(*words).err
        assert cursus(*words, "--topic", "audit", "--principal", "eve").status == 0
        for name, topic in (("eve", "audit"), ("ann", "orders")):
            with sync.Client(address, principal=name, token="secret") as client:
                assert client.committed("watch", topic, 0) == 5


@pytest.mark.parametrize("line_end", ["\n", "\r\n"])
def test_the_last_lines_can_be_deleted_as_the_steps_advise(
    restore_to_new_broker, cursus, tmp_path, line_end
):
    with restore_to_new_broker("new") as (client, _):
        lines = (file := tmp_path / "new/positions.json").read_text().splitlines()
        file.write_text(line_end.join(line for line in lines if '"group"' not in line))
        assert "so there is no group to move" in reset(cursus, "new").err
        file.write_text(line_end.join(line for line in lines if '"orders"' not in line))
        assert f",{line_end}]".encode() in file.read_bytes()
        assert reset(cursus, "new").status == 0
        assert fetch_committed(client) == (5, 0)
