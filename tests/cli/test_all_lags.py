"""``cursus offset get`` without a group."""

from collections import Counter

import pytest
from server.running import RunningBroker
from support.wrong_commits import commit_beyond_end

from cursus.client import Client
from cursus.wire.frame import Command


@pytest.fixture
def shop(broker, cursus):
    for command, lines in [
        ("topic create bills --partitions 1", 0),
        ("topic create carts --partitions 2", 0),
        ("produce bills", 5),
        ("produce carts --partition 1", 12),
        ("consume bills --group mail --commit --count 2", 0),
        ("consume carts --group stock --commit --count 2", 0),
    ]:
        assert cursus(*command.split(), stdin=b"x\n" * lines).status == 0


def list_lags(result):
    return [(row["group"], row["topic"], row["partition"], row["lag"]) for row in result.json]


def test_the_largest_lag_comes_first(shop, cursus):
    assert cursus("offset", "get") == (
        0,
        b"group\ttopic\tpartition\toffset\tend\tlag\tmember\trecord_lag\tgroup_lag\n"
        b"stock\tcarts\t1\t2\t12\t10\t\t10\t10\n"
        b"stock\tcarts\t0\t0 or none\t0\t0\t\t0\t10\n"
        b"default-group\tbills\t0\t0 or none\t5\t5\t\t5\t5\n"
        b"mail\tbills\t0\t2\t5\t3\t\t3\t3\n",
        "",
    )
    (row,) = cursus("offset", "get", "mail", "--json").json
    assert cursus("offset", "get", "--json").json[3] == {"group": "mail", **row, "group_lag": 3}


def test_a_terminal_shows_an_unused_default_group_last(shop, cursus, monkeypatch):
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    result = cursus("offset", "get")
    assert [line.split()[0] for line in result.out.splitlines()[-2:]] == [b"mail", b"default-group"]
    assert "The broker has registered default-group by itself." in result.err
    assert cursus("offset", "get", "mail").err == ""
    cursus("consume", "bills", "--group", "default-group", "--commit", "--count", "1")
    assert cursus("offset", "get").err == ""


def test_the_lags_of_a_group_add_up(shop, cursus):
    cursus("topic", "create", "wide", "--partitions", "3")
    for partition in "012":
        cursus("produce", "wide", "--partition", partition, stdin=b"x\n" * 4)
    cursus("group", "register", "spread", "wide")
    rows = cursus("offset", "get", "--json").json
    assert [(row["group"], row["lag"], row["group_lag"]) for row in rows[:4]] == [
        *[("spread", 4, 12)] * 3,
        ("stock", 10, 10),
    ]


def test_no_groups_and_an_empty_name(broker, cursus, monkeypatch):
    assert cursus("offset", "get") == (0, b"", "")
    assert cursus("offset", "get", "--json").json == []
    empty = cursus("offset", "get", "")
    assert (empty.status, empty.out, "there is no group" in empty.err) == (1, b"", True)
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    assert cursus("offset", "get").err == "The broker has no groups.\n"


def test_groups_share_the_requests_about_a_topic(shop, cursus, monkeypatch):
    for name in ("a", "b", "c"):
        cursus("group", "register", name, "bill*")
    asked, ask = Counter(), Client.ask

    def count(client, command, fields, **options):
        asked[command.name, fields.get("topic"), "count_from" in fields] += 1
        return ask(client, command, fields, **options)

    monkeypatch.setattr(Client, "ask", count)
    assert len(cursus("offset", "get").rows) == 7
    assert asked["LIST", None, False] == asked["LIST_GROUPS", None, False] == 1
    assert asked["LIST_OFFSETS", "bills", False] == 1
    assert asked["LIST_OFFSETS", "bills", True] == 2  # from offset 0, and from offset 2


@pytest.mark.slow
@pytest.mark.parametrize(
    "before", [Command.GROUP_STATUS, Command.FETCH_OFFSET, Command.LIST_OFFSETS]
)
def test_a_group_that_is_deleted_meanwhile_is_named(shop, broker, cursus, monkeypatch, before):
    ask = Client.ask

    def delete_first(client, command, fields, **options):
        if command is before:
            with broker.client() as other:
                other.ask("DELETE", topic="carts", if_exists="true")
        return ask(client, command, fields, **options)

    monkeypatch.setattr(Client, "ask", delete_first)
    result = cursus("offset", "get", "--json")
    assert list_lags(result) == [("default-group", "bills", 0, 5), ("mail", "bills", 0, 3)]
    assert (result.status, result.err) == (
        0,
        "warning: no lag is shown for 1 group (stock), "
        "because the topic was deleted or truncated\n",
    )


def test_every_group_without_rows_is_named(shop, cursus):
    cursus("group", "register", "watch", "cart*")
    cursus("topic", "alter", "carts", "--auth-policy", "deny_read")
    cursus("group", "register", "x,y", "bills")
    result = cursus("offset", "get", "--json")
    assert (result.status, [row["group"] for row in result.json]) == (3, ["default-group", "mail"])
    assert result.err.replace("warning: no lag is shown for ", "").splitlines() == [
        "2 groups (x, y), because a name with a comma falls apart in the broker's list",
        "1 group (stock), because this client may not read the topic",
        "1 group (watch), because the pattern matches no readable topic",
    ]


def test_unknown_lags_come_last_and_their_warnings_are_limited(shop, broker, cursus):
    for n in range(7):
        commit_beyond_end(broker.port, f"ahead-{n}", "bills", {0: 99})
    result = cursus("offset", "get", "--json")
    assert [row["lag"] for row in result.json] == [10, 0, 5, 3, *[None] * 7]
    assert result.json[-1]["group_lag"] is None
    assert result.err.count("commit 99 is beyond the end 5") == 5
    assert "2 more warnings not shown" in result.err


def test_missing_permissions(cursus, tmp_path, monkeypatch):
    users = "root:t:*,ann:t:topic.read,bob:t:group"
    with RunningBroker(tmp_path / "logs", enable_sasl="true", sasl_users=users) as broker:
        monkeypatch.setenv("CURSUS_BROKER", f"127.0.0.1:{broker.port}")
        monkeypatch.setenv("CURSUS_TOKEN", "t")
        cursus("topic", "create", "bills", "--principal=root")
        ann, bob = (cursus("offset", "get", "--principal", name) for name in ("ann", "bob"))
    assert (ann.status, ann.out, "lacks the permission group" in ann.err) == (1, b"", True)
    assert (bob.status, bob.out, "1 group (default-group)" in bob.err) == (3, b"", True)
