"""The history names the client of each request, and tells a reset from a consumer's commit."""

import json

import pytest
from server.running import RunningBroker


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
