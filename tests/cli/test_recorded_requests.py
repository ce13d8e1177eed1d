"""The history names the client of each request, and tells a reset from a consumer's commit."""

import json

import pytest
from server.running import RunningBroker
from support.repairs import open_storage, send

import inspect_db
from cursus.backup.staging import back_up
from inspect_db.cli.program import run


def read_lines(log_dir):
    data = (log_dir / "restores+history.jsonl").read_bytes()
    return [json.loads(line) for line in data.splitlines()]


def test_requests_are_recorded_with_principal_and_host_but_no_token(tmp_path):
    users = {"enable_sasl": "true", "sasl_users": "ada:s3cret:*,bob:s3cret:admin"}
    with RunningBroker(tmp_path, **users) as broker, broker.client() as client:
        client.ask("CREATE", topic="t", partitions=1, principal="ada", auth_token="s3cret")
        client.ask("CREATE", topic="t", partitions=2)
        client.ask("CREATE", topic="t", partitions=2)
        client.ask("AUTH", principal="bob", token="s3cret")
        client.ask("ALTER_TOPIC_CONFIG", topic="t", min_in_sync_replicas=1)
        client.ask("TRUNCATE", topic="t", expected_revision=3)
        client.ask("DELETE", topic="t")
        client.ask("DELETE", topic="t", if_exists="true")
    lines = read_lines(tmp_path)
    ada, bob = ({"principal": it, "address": "127.0.0.1"} for it in ("ada", "bob"))
    assert [(it["kind"], it["by"]) for it in lines] == [
        ("topic_created", ada),
        ("topic_changed", ada),
        ("topic_changed", bob),
        ("topic_truncated", bob),
        ("topic_deleted", bob),
    ]
    assert "s3cret" not in str(lines)


def test_a_reset_is_fenced_and_refused_like_any_commit(tmp_path, broker):
    with broker.client() as client:
        client.ask("CREATE", topic="t", partitions=1)
        joined = client.values("JOIN_GROUP", topic="t", group="g", member="m")
        fields = {"topic": "t", "group": "g", "generation": joined["generation"], "reset": "true"}
        member = {**fields, "member": joined["member"]}
        assert client.ask("BATCH_COMMIT", **member, offsets="P0:2") == b"OK batched=1"
        assert client.refusal("BATCH_COMMIT", **member, offsets="P0:1").code == "offset_regression"
        stranger = client.refusal("BATCH_COMMIT", **fields, member="other", offsets="P0:3")
        assert stranger.code == "member_not_found"
    assert [it["new"] for it in read_lines(tmp_path / "logs")[1:]] == [{"0": 2}]


@pytest.mark.slow
def test_offset_reset_is_recorded_and_a_consumer_is_not(tmp_path, broker, cursus):
    cursus("topic", "create", "t", "--partitions", "1")
    cursus("produce", "t", stdin=b"1\n2\n3\n")
    cursus("consume", "t", "--group", "mail", "--count", "2", "--commit")
    cursus("offset", "reset", "mail", "--to", "latest")
    cursus("offset", "reset", "mail", "--to", "latest", "--execute")
    # The manual's way back is a new group.
    cursus("group", "register", "mail-again", "t")
    cursus("offset", "reset", "mail-again", "--to", "earliest", "--execute")
    lines = read_lines(tmp_path / "logs")[1:]
    assert [(it["kind"], it["group"], it["old"], it["new"], it["by"]) for it in lines] == [
        ("offsets_reset", "mail", {"0": 2}, {"0": 3}, {"address": "127.0.0.1"}),
        ("offsets_reset", "mail-again", {"0": None}, {"0": 0}, {"address": "127.0.0.1"}),
    ]


@pytest.mark.slow
def test_a_restored_position_skips_nothing(tmp_path, monkeypatch, cursus):
    monkeypatch.chdir(tmp_path)
    with open_storage() as storage:
        storage.create_topic("orders", {"partitions": 1})
        storage.register_group("mail", "orders", 1)
        send(storage, range(8))
        storage.commit_offsets("mail", "orders", {0: 5})
    back_up("log", "backup")
    with open_storage() as storage:
        storage.delete_topic("orders")
    assert not run(["salvage", "backup", "--topic=orders", "-o", "saved"])
    with RunningBroker(tmp_path / "log") as broker:
        monkeypatch.setenv("CURSUS_BROKER", f"127.0.0.1:{broker.port}")
        assert not cursus("restore", "saved", "--execute").status
        assert not cursus("offset", "reset", "mail", "--to", "7", "--execute").status
    inspect_db.build("log", "a.db", jobs=1)
    with inspect_db.open("a.db") as database:
        described = database.sql("select description from operations where group_name = 'mail'")
        assert [it["description"] for it in described.dicts()] == [
            "Restored saved offsets, which moved partition 0 from none to 5.",
            "Moved partition 0 from 5 to 7.",
        ]
        assert [it["possibly_skipped"] for it in database.query("offset_losses").dicts()] == [None]
        missed = database.query("never_received", group="mail").dicts()
        assert [(it["first_offset"], it["last_offset"]) for it in missed if it["offsets"]] == [
            (5, 6)
        ]
        steps = database.query("forward_steps", group="mail").dicts()
        assert {(it["last_offset"], it["reset"]) for it in steps} == {(4, 0), (6, 1)}
        passed = database.sql("select kind from passed_records where record_offset = 4").dicts()
        assert [it["kind"] == "reset" for it in passed] == [False]
