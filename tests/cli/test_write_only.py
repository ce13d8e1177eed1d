"""Commands on a topic that the client may write but not read.

Source: docs/spec/README.md, decision 92.
"""

import asyncio
import json

import pytest
from server.running import RunningBroker

from cursus.client import Client
from cursus.formats.recovery import expectations
from inspect_db.cli.bootstrap_check import Checks, check_definitions

EXPECTED = {
    "topics": [
        {"topic": "bills", "partitions": 1, "min_in_sync_replicas": 1},
        {"topic": "box", "partitions": 2, "auth_policy": "deny_read"},
    ],
    "groups": [
        {"group": "opener", "topic": "box"},
        {"group": "mail", "topic": "bills"},
        {"group": "watch", "topic": "bi*", "partitions": 3},
    ],
}


@pytest.fixture
def expected_file(cursus, broker, tmp_path):
    path = tmp_path / "expected.json"
    path.write_text(json.dumps(EXPECTED))
    assert cursus("topic", "create", "--from", str(path)).status == 0
    return path


def test_produce_needs_no_read_access(cursus, expected_file):
    assert cursus("produce", "box", "--key", "k", stdin=b"a\nb\n").status == 0
    assert "exists" in cursus("topic", "create", "box").err
    assert "up to 2 records" in cursus("topic", "delete", "box").err
    assert cursus("topic", "alter", "box", "--auth-policy", "open").status == 0
    assert cursus("consume", "box", "--until", "end").out == b"a\nb\n"


def test_with_logins_a_producer_needs_the_permission_but_not_the_list(
    cursus, tmp_path, monkeypatch
):
    users = "root:t:*,ann:t:topic.read|topic.write,bob:t:topic.write"
    with RunningBroker(tmp_path / "logs", enable_sasl="true", sasl_users=users) as broker:
        monkeypatch.setenv("CURSUS_BROKER", f"127.0.0.1:{broker.port}")
        monkeypatch.setenv("CURSUS_TOKEN", "t")
        policy = ("--auth-policy=acl", "--write-acl=ann,bob", "--read-acl=root")
        cursus("topic", "create", "box", *policy, "--principal=root")
        assert cursus("produce", "box", "--principal=ann", stdin=b"a\n").status == 0
        assert "topic.read" in cursus("produce", "box", "--principal=bob", stdin=b"b\n").err
        assert cursus("consume", "box", "--until=end", "--principal=root").out == b"a\n"


def test_the_other_groups_of_a_file_are_registered(cursus, expected_file):
    result = cursus("group", "register", "--from", str(expected_file))
    assert (result.status, "error: opener:" in result.err) == (1, True)
    assert cursus("group", "list").out.split() == [b"default-group", b"mail", b"watch"]
    assert cursus("group", "describe", "watch", "--json").json["group"]["partition_count"] == 3


def test_the_bootstrap_check_names_the_offsets_that_it_cannot_read(cursus, broker, expected_file):
    cursus("topic", "alter", "box", "--auth-policy", "open")
    cursus("group", "register", "--from", str(expected_file))
    cursus("topic", "alter", "box", "--auth-policy", "deny_read")

    async def check():
        checks = Checks()
        async with Client(f"127.0.0.1:{broker.port}") as client:
            await check_definitions(checks, client, expectations.decode(expected_file.read_bytes()))
        return [(name, result) for name, result, _ in checks.results]

    assert asyncio.run(check()) == [
        ("topics", "ok"),
        ("groups", "ok"),
        ("offsets of opener", "not checked"),
    ]
    cursus("produce", "bills", stdin=b"a\n")
    cursus("offset", "reset", "watch", "--topic", "bills", "--to", "1", "--execute")
    assert ("groups", "failed") in asyncio.run(check())
