"""``create_topic()`` never changes a topic, ``alter_topic()`` never creates one, lists apply."""

import asyncio

import pytest
from server.running import Controls, RunningBroker

import cursus
from client.help import run
from cursus import client as aio
from cursus.broker import lifecycle
from cursus.client import Conflict, InvalidRequest, NotFound, PermissionDenied
from cursus.client.sync import Client
from cursus.errors import BrokerError
from cursus.server.commands import topics as commands

HR = {"read_acl": ["hr", "audit"], "write_acl": ["hr"]}


@pytest.fixture
def broker(tmp_path):
    with RunningBroker(tmp_path) as running:
        yield running


@pytest.fixture
def address(broker):
    return f"127.0.0.1:{broker.port}"


@pytest.fixture(params=["this broker", "upstream"])
def client(request, address, monkeypatch):
    if request.param == "upstream":  # which knows only the field topic, and stores any lists

        def parse_intent(call):
            return commands._require_topic(call), "create_or_alter"

        monkeypatch.setattr(commands, "_parse_intent", parse_intent)
        for rule in ("imply_access_policy", "drop_unused_lists"):
            monkeypatch.setattr(lifecycle, rule, lambda _current, given, *_: given)
    with Client(address) as client:
        yield client


def access_of(definition):
    return definition.auth_policy, definition.read_acl, definition.write_acl


def test_a_restart_of_the_application_leaves_the_settings_of_the_operator(client):
    client.create_topic("pay", 2, retention_hours=24)
    altered = client.alter_topic("pay", 3, retention_hours=8760)
    assert (altered.partitions, altered.retention_hours, altered.revision) == (3, 8760, 2)
    with pytest.raises(Conflict) as refusal:
        client.create_topic("pay", 2, retention_hours=24, idempotent=True, cleanup_policy="delete")
    assert (refusal.value.code, refusal.value.message) == (
        "topic_exists",
        'the topic "pay" exists with other settings: partitions is 3, not 2 (it cannot be '
        "reduced); idempotent is False, not True (it cannot be changed); retention_hours is 8760, "
        "not 24. Pass the values that the topic has, or change it with alter_topic() or "
        "`cursus topic alter`",
    )
    with pytest.raises(Conflict, match=r"min_in_sync_replicas is unset, not 1\."):
        client.create_topic("pay", min_in_sync_replicas=1)
    assert client.create_topic("pay") == client.create_topic("pay", 3) == altered


def test_another_spelling_of_an_option_matches(client):
    created = client.create_topic("pay", 1, cleanup_policy="delete,compact", **HR)
    again = client.create_topic(
        "pay", "1", cleanup_policy="COMPACT,delete", auth_policy="ACL", read_acl="audit,hr"
    )
    assert again == created


def test_alter_creates_no_topic(client):
    with pytest.raises(NotFound, match='topic not found: "typo"'):
        client.alter_topic("typo", read_acl=["hr"])
    assert "typo" not in client.topics()


def test_both_lists_close_a_topic_and_open_removes_them(client):
    assert access_of(client.create_topic("pay", 1, **HR)) == ("acl", ("hr", "audit"), ("hr",))
    with pytest.raises(PermissionDenied):  # a list admits no client without a login
        client.offsets("pay")
    assert access_of(client.alter_topic("pay", read_acl=["hr"])) == ("acl", ("hr",), ("hr",))
    with pytest.raises(InvalidRequest, match=r"let everyone read; .* an empty write_acl"):
        client.alter_topic("pay", auth_policy="deny_write")
    assert access_of(client.alter_topic("pay", write_acl=[])) == ("acl", ("hr",), ())
    assert access_of(client.alter_topic("pay", auth_policy="open")) == ("open", (), ())
    closed = client.alter_topic("pay", read_acl=["hr"], write_acl=[])
    assert access_of(closed) == ("acl", ("hr",), ())
    frozen = client.alter_topic("pay", auth_policy="deny_write", read_acl=[], write_acl=[])
    assert access_of(frozen) == ("deny_write", (), ())


def test_a_list_that_would_not_apply_is_refused(client):
    existing = client.create_topic("open", 1)
    for options, text in (
        ({"read_acl": ["hr"]}, "read_acl needs write_acl too"),
        ({"write_acl": ["hr"]}, "write_acl needs read_acl too"),
        ({"read_acl": [], "write_acl": []}, "would ignore the empty read_acl and write_acl"),
        ({"write_acl": []}, "would ignore the empty write_acl"),
        ({"auth_policy": "open", **HR}, "open would ignore read_acl and write_acl"),
        ({"auth_policy": "deny_write", "read_acl": ["hr"]}, "deny_write would ignore read_acl;"),
    ):
        with pytest.raises(InvalidRequest, match=text):
            client.create_topic("new", **options)
        with pytest.raises(InvalidRequest, match=text):
            client.alter_topic("open", **options)
    with pytest.raises(InvalidRequest, match="has a fixed policy"):
        client.alter_topic("__consumer_offsets", **HR)
    assert (client.topics(), client.topic("open")) == (("__consumer_offsets", "open"), existing)


def test_empty_lists_admit_nobody_under_the_policy_acl(client):
    empty = {"read_acl": [], "write_acl": []}
    assert access_of(client.create_topic("pay", 1, auth_policy="acl", **empty)) == ("acl", (), ())
    assert client.create_topic("pay", **empty) == client.alter_topic("pay", **empty)


def test_a_stored_topic_with_ignored_lists_keeps_its_policy(broker, client):
    with broker.client() as raw:
        raw.ask("CREATE", topic="old", read_acl="hr", write_acl="hr", stored="true")
    lists = {"read_acl": ["hr"], "write_acl": ["hr"]}
    assert access_of(client.alter_topic("old", retention_hours=5)) == ("open", ("hr",), ("hr",))
    with pytest.raises(Conflict, match="auth_policy is open, not acl"):
        client.create_topic("old", **lists)
    with pytest.raises(InvalidRequest, match="needs write_acl"):
        client.create_topic("old", read_acl=["hr"])
    assert access_of(client.alter_topic("old", auth_policy="acl")) == ("acl", ("hr",), ("hr",))


def test_create_of_other_clients_still_alters_but_ignores_no_list(broker):
    with broker.client() as raw:
        raw.ask("CREATE", topic="t", partitions=1)
        assert raw.values("CREATE", topic="t", partitions=2)["partitions"] == "2"
        assert raw.values("CREATE", topic="t", read_acl="", write_acl="")["auth_policy"] == "open"
        assert raw.refusal("CREATE", topic="t", read_acl="hr").code == "invalid_topic_policy"
        assert raw.values("CREATE", topic="t", read_acl="a", write_acl="b")["auth_policy"] == "acl"


def test_one_of_several_creators_wins_without_the_permission_to_read(tmp_path):
    async def create(port, hours):
        async with aio.Client(f"127.0.0.1:{port}", principal="ops", token="secret") as client:
            try:
                return (await client.create_topic("t", 1, retention_hours=hours)).retention_hours
            except Conflict:
                return None

    async def main(port):
        results = await asyncio.gather(*(create(port, hours) for hours in range(1, 6)))
        (winner,) = filter(None, results)
        assert await create(port, winner) == winner

    with RunningBroker(tmp_path, sasl_users="ops:secret:admin") as broker:
        run(main(broker.port))
        assert broker.storage.topics.definitions["t"].revision == 1


def test_a_topic_that_exists_needs_no_write(tmp_path):
    controls = Controls()
    with (
        RunningBroker(tmp_path, controls.machine) as broker,
        Client(f"127.0.0.1:{broker.port}") as client,
    ):
        created = client.create_topic("t", 1)
        controls.broken = "__topic_metadata"
        assert client.create_topic("t", 1) == created


@pytest.mark.parametrize("partitions", [1, 4])
def test_the_official_classes_change_no_topic(client, address, partitions):
    before = [client.create_topic("t", 2), client.create_topic("e", 2, event_sourcing=True)]
    config = cursus.ProducerConfig("t", [address], partitions=partitions, auto_create_topics=True)

    async def main():
        async with cursus.AsyncProducer(config) as producer:
            await producer.send("a")

    run(main())
    with cursus.Producer(config) as producer:
        producer.send("b")
    admin = cursus.AdminClient(cursus.AdminConfig([address]))
    with pytest.raises(BrokerError, match="partitions is 2"):
        admin.create_topic("t", cursus.TopicDefinitionPatch(partitions))
    store = cursus.EventStore(address, "e", "me")
    with pytest.raises(BrokerError, match="partitions is 2"):
        store.create_topic(partitions)
    store.close()
    assert [client.topic("t"), client.topic("e")] == before
    assert sum(item.latest for item in client.offsets("t")) == 2
