"""Who may use which command: every command, every set of permissions, every way to log in.

The expected table is written from docs/spec/broker.md, section 6.5, not from the registry.
"""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from wire.vectors import GOLDEN

from cursus.formats.metadata.manifest import Policy, TopicDefinition
from cursus.server.commands.registry import COMMANDS as REGISTRY
from cursus.server.context.auth import may_use
from cursus.wire.batch import Batch, BatchHead, encode_batch
from cursus.wire.frame import Command
from cursus.wire.record import WireRecord
from server.running import Client, RefusedError, RunningBroker, wait_for

PERMISSIONS_BY_COMMANDS = {
    "AUTH HELP": "",
    "CREATE DELETE ALTER_TOPIC_CONFIG TRUNCATE LIST_CLUSTER CLUSTER_STATUS ELECT_LEADER": "admin",
    "LIST DESCRIBE LIST_OFFSETS METADATA READ_STREAM STREAM_VERSION READ_SNAPSHOT": "topic.read",
    "PUBLISH APPEND_STREAM SAVE_SNAPSHOT": "topic.write",
    "REGISTER_GROUP JOIN_GROUP SYNC_GROUP LEAVE_GROUP HEARTBEAT COMMIT_OFFSET BATCH_COMMIT "
    "FETCH_OFFSET GROUP_STATUS LIST_GROUPS FIND_COORDINATOR": "group",
    "CONSUME STREAM": "topic.read group",
    "INIT_PRODUCER_ID BEGIN_TXN END_TXN TXN_STATUS": "transaction",
    "TXN_PUBLISH": "transaction topic.write",
    "SEND_OFFSETS_TO_TXN": "transaction group",
    "TXN_APPEND_STREAM": "transaction topic.write",
    "BROWSE_MESSAGES READ_STREAM_HISTORY": "topic.read",
    "TRUNCATE_INSTANCE": "admin",
}
COMMANDS = {
    name: set(need.split())
    for names, need in PERMISSIONS_BY_COMMANDS.items()
    for name in names.split()
}
#: Commands that are unknown when they have a field, so nobody can log in within them.
WITHOUT_FIELDS = {"LIST", "LIST_GROUPS", "LIST_CLUSTER", "CLUSTER_STATUS", "HELP"}
USERS = (
    "admin",
    "topic.read",
    "topic.write",
    "group",
    "transaction",
    "*",
    "topic.read|group",
    "transaction|topic.write",
    "transaction|group",
)
DENIED = {"authentication_required", "authentication_failed", "NOT_AUTHORIZED_FOR_OPERATION"}


def forget_failed_logins(broker: RunningBroker) -> None:
    """Forget all failed logins, so that the next one is answered without delay."""
    broker.serving.services.security._failures.clear()


@pytest.fixture(scope="module")
def broker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningBroker]:
    users = ",".join(f"{user}:token:{user}" for user in USERS)
    log_dir = tmp_path_factory.mktemp("secured") / "logs"
    with RunningBroker(log_dir, enable_sasl="true", sasl_users=users) as broker:
        yield broker


def get_denial_code(client: Client, command: str, **login: str) -> str:
    """Send a command. Return the code that denies it, or "" if it reaches its handler."""
    fields: dict[str, Any] = {} if command in WITHOUT_FIELDS else {"key": "k", **login}
    try:
        client.ask(command, **fields)
    except RefusedError as error:
        return error.code if error.code in DENIED else ""
    return ""


@pytest.mark.parametrize("command", COMMANDS)
def test_only_the_right_permissions_open_a_command(command: str, broker: RunningBroker) -> None:
    needed = COMMANDS[command]
    with broker.client() as client:
        if command != "AUTH":
            assert get_denial_code(client, command) == ("authentication_required" if needed else "")
    if needed and command not in WITHOUT_FIELDS:
        with broker.client() as client:
            wrong = {"principal": "admin", "auth_token": "guessed"}
            assert get_denial_code(client, command, **wrong) == "authentication_failed"
            assert get_denial_code(client, command) == "authentication_required"
        forget_failed_logins(broker)
    for user in USERS:
        allowed = user == "*" or needed <= set(user.split("|"))
        expected = "" if allowed or not needed else "NOT_AUTHORIZED_FOR_OPERATION"
        with broker.client() as client:
            client.ask("AUTH", principal=user, token="token")
            if command != "AUTH":
                assert get_denial_code(client, command) == expected, user
        if needed and command not in WITHOUT_FIELDS:
            with broker.client() as client:
                inline = {"principal": user, "auth_token": "token"}
                assert get_denial_code(client, command, **inline) == expected, user
                assert get_denial_code(client, command) == expected, "the login stays"


def test_the_table_has_every_command_of_the_registry(broker: RunningBroker) -> None:
    """The other commands belong to clusters or to later releases, and nobody may use them."""
    codes = {"internal_command_unauthorized", "distribution_required", "UNSUPPORTED_FEATURE"}
    for command in {command.name for command in REGISTRY} - set(COMMANDS):
        with broker.client() as client:
            client.ask("AUTH", principal="*", token="token")
            code = client.refusal(command, key="k").code
            assert code in codes, command


@pytest.mark.parametrize("field", ["transactional_id", "txn", "transaction"])
def test_the_coordinator_of_a_transaction_needs_its_permission(
    field: str, broker: RunningBroker
) -> None:
    for user, expected in (("group", "NOT_AUTHORIZED_FOR_OPERATION"), ("transaction", "")):
        with broker.client() as client:
            client.ask("AUTH", principal=user, token="token")
            assert get_denial_code(client, "FIND_COORDINATOR", **{field: "t"}) == expected


@pytest.mark.slow
@pytest.mark.parametrize("way", ["none", "wrong", "AUTH", "inline"])
def test_a_batch_needs_what_a_record_needs(way: str, broker: RunningBroker) -> None:
    batch = encode_batch(Batch(BatchHead(b"orders", 0, "1"), [WireRecord(payload=b"x")]))
    for user in USERS:
        allowed = user == "*" or "topic.write" in user
        expected = "topic_not_found" if allowed else "NOT_AUTHORIZED_FOR_OPERATION"
        with broker.client() as client:
            if way == "AUTH":
                client.ask("AUTH", principal=user, token="token")
            elif way == "inline":  # a batch has no fields, so an earlier command logs in
                get_denial_code(client, "METADATA", principal=user, auth_token="token")
            else:
                expected = "authentication_required"
                if way == "wrong":
                    client.refusal("AUTH", principal=user, token="guessed")
            client.send(Command.PUBLISH, batch)
            with pytest.raises(RefusedError, match=expected):
                client.reply()
    forget_failed_logins(broker)


def test_a_failed_login_keeps_the_earlier_one(broker: RunningBroker) -> None:
    with broker.client() as client:
        client.ask("AUTH", principal="topic.read", token="token")
        with pytest.raises(RefusedError, match="authentication_failed"):
            client.ask("AUTH", principal="admin", token="token2")
        client.ask("LIST")
        client.ask("AUTH", principal="admin", token="token")
        with pytest.raises(RefusedError, match="NOT_AUTHORIZED_FOR_OPERATION"):
            client.ask("LIST")
    forget_failed_logins(broker)


def test_the_policy_of_a_topic_counts_in_every_command(broker: RunningBroker) -> None:
    with broker.client() as admin:
        admin.ask("AUTH", principal="*", token="token")
        for name, readers in (("closed", "somebody"), ("shared", "topic.read|group")):
            admin.ask("CREATE", topic=name, auth_policy="acl", read_acl=readers)
    with broker.client() as client:
        client.ask("AUTH", principal="topic.read|group", token="token")
        assert client.values("LIST")["topics"] == "__consumer_offsets,shared"
        fields = {"topic": "closed", "partition": 0, "group": "g", "member": "m", "offset": 0}
        assert client.values("METADATA", topic="closed")["partitions"] == "4"
        assert len(json.loads(client.ask("DESCRIBE", topic="closed"))["partitions"]) == 4
        fields["key"] = "k"
        for command in (
            *("LIST_OFFSETS", "CONSUME", "STREAM", "JOIN_GROUP"),
            *("READ_STREAM", "STREAM_VERSION", "READ_SNAPSHOT"),
        ):
            with pytest.raises(RefusedError, match="NOT_AUTHORIZED_FOR_TOPIC"):
                client.ask(command, **fields)
        fields["topic"] = "shared"
        client.ask("CONSUME", **fields)
        fields["topic"] = "__consumer_offsets"
        with pytest.raises(RefusedError, match="NOT_AUTHORIZED_FOR_TOPIC"):
            client.ask("CONSUME", **fields)


@pytest.mark.parametrize("topic", ["secret", "*", "secre?"])
def test_a_pattern_does_not_bypass_the_policy_of_a_topic(topic: str, tmp_path: Path) -> None:
    with RunningBroker(tmp_path / "logs") as broker, broker.client() as client:
        client.ask("CREATE", topic="secret")
        member = client.values("JOIN_GROUP", topic="secret", group="g", member="m")["member"]
        client.ask("CREATE", topic="secret", auth_policy="deny_read")
        me = {"topic": topic, "group": "g", "member": member, "generation": 1}
        for command in (
            *("JOIN_GROUP", "SYNC_GROUP", "HEARTBEAT", "LEAVE_GROUP"),
            *("FETCH_OFFSET", "COMMIT_OFFSET", "BATCH_COMMIT", "CONSUME"),
        ):
            refusal = client.refusal(command, **me, partition=0, offset=9, offsets="P0:9")
            assert refusal.code == "NOT_AUTHORIZED_FOR_TOPIC", command


def test_a_waiting_reader_gets_no_records_after_losing_access(tmp_path: Path) -> None:
    fields = {"topic": "orders", "partition": 0, "group": "g", "member": "m", "offset": 0}
    with (
        RunningBroker(tmp_path / "logs") as broker,
        broker.client() as admin,
        broker.client() as poll,
        broker.client() as stream,
    ):
        admin.ask("CREATE", topic="orders", partitions=1)
        admin.ask("CONSUME", **fields)
        poll.begin("CONSUME", **fields, wait_ms=30_000)
        stream.begin("STREAM", **fields)
        wait_for(lambda: len(broker.partition("orders", 0).watchers) == 2)
        admin.ask("CREATE", topic="orders", auth_policy="deny_read")
        admin.ask("PUBLISH", topic="orders", producerId="p", message="secret")
        assert stream.pushed() == b"STREAM_CONTROL type=CLOSE reason=error offset=0"
        with pytest.raises(RefusedError, match="NOT_AUTHORIZED_FOR_TOPIC"):
            poll.reply()


VECTORS = json.loads((GOLDEN.parent / "broker" / "vectors.json").read_text("utf-8"))


@pytest.mark.parametrize("case", VECTORS["topic_acl"]["cases"])
def test_policies_admit_whom_the_reference_admits(case: dict[str, Any]) -> None:
    lists = {name: tuple(case[name]) for name in ("read_acl", "write_acl")}
    topic = TopicDefinition(name="t", policy=Policy(auth_policy=case["auth_policy"], **lists))
    assert may_use(topic, case["principal"], "read") == case["can_read"]
    assert may_use(topic, case["principal"], "write") == case["can_write"]


def test_who_guesses_tokens_waits_longer_each_time(tmp_path: Path) -> None:
    with RunningBroker(tmp_path / "logs", enable_sasl="true", sasl_users="a:t:admin") as broker:
        security = broker.serving.services.security
        session = type("S", (), {"peer": "1.2.3.4:5"})()
        pauses = [security.count_failed_login(session, 0.0) for _ in range(2000)]
    assert pauses[:10] == [0.0] * 10
    assert pauses[10:] == sorted(pauses[10:])
    assert pauses[-1] == 3.0
