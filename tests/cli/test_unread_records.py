"""Records that a group does not read are named, and its lag is true."""

import asyncio
import shlex
from unittest.mock import AsyncMock

import pytest
from server.running import Client, RunningBroker, wait_for

from cursus.client import Client as AsyncClient
from cursus.restore.commits import commit_offsets


def test_a_group_reads_added_partitions(broker, cursus):
    cursus("topic", "create", "t", "--partitions", "1")
    cursus("produce", "t", stdin=b"read\nunread\n")
    cursus("consume", "t", "--group", "g", "--commit", "--count", "1")
    cursus("topic", "alter", "t", "--partitions", "3")
    cursus("produce", "t", "--partition", "2", stdin=b"a\nb\n")
    assert [row["lag"] for row in cursus("offset", "get", "g").rows] == ["1", "0", "2"]
    read = cursus("consume", "t", "--group", "g", "--until", "end")
    assert (sorted(read.out.split()), read.err) == ([b"a", b"b", b"unread"], "")


@pytest.mark.parametrize("subscription", ["t", "t*"])
def test_the_way_out_for_a_group_that_does_not_grow(broker, cursus, monkeypatch, subscription):
    """A group on a pattern never grows, and on upstream Cursus no group does."""
    if subscription == "t":
        monkeypatch.setattr("cursus.broker.group_steps.GroupSteps.grow", AsyncMock())
    cursus("topic", "create", "t", "--partitions", "1")
    cursus("produce", "t", stdin=b"read\nunread\n")
    cursus("group", "register", "g", subscription)
    cursus("offset", "reset", "g", "--topic", "t", "--to", "1", "--execute")
    cursus("topic", "alter", "t", "--partitions", "3")
    cursus("produce", "t", "--partition", "2", stdin=b"a\nb\n")
    warning = "group g does not read partitions 1 to 2 of t"
    assert warning in cursus("group", "describe", "g").err
    if subscription == "t":  # a consumer refuses a group on a pattern
        assert warning in cursus("consume", "t", "--group", "g", "--until", "end").err
    shown = cursus("offset", "get", "g")
    assert [(row["offset"], row["lag"]) for row in shown.rows] == [
        ("1", "1"),
        ("never read", "0"),
        ("never read", "2"),
    ]
    for command in shown.err.partition("new group: ")[2].split("&&"):
        assert cursus(*shlex.split(command)[1:]).status == 0
    read = cursus("consume", "t", "--group", "NEW", "--until", "end")
    assert sorted(read.out.split()) == [b"a", b"b", b"unread"]
    assert "does not read" not in read.err


def test_an_offset_beyond_the_end(broker, cursus):
    cursus("topic", "create", "t", "--partitions", "1")
    cursus("produce", "t", stdin=b"1\n2\n3\n")
    cursus("group", "register", "g", "t")

    async def commit_as_another_client_could():
        async with AsyncClient(f"127.0.0.1:{broker.port}") as client:
            await commit_offsets(client, "g", "t", {0: 10})

    asyncio.run(commit_as_another_client_could())
    warning = "warning: t partition 0: commit 10 is beyond the end 3, so group g will skip"
    assert warning in cursus("consume", "t", "--group", "g", "--until", "end").err
    shown = cursus("offset", "get", "g", "--json")
    assert (warning in shown.err, shown.json[0]["lag"]) == (True, None)
    assert cursus("consume", "t", "--from", "3", "--until", "end") == (0, b"", "")


def test_lag_does_not_count_what_retention_has_deleted(tmp_path, cursus, monkeypatch):
    settings = {"log_segment_bytes": 1024, "log_retention_check_interval_ms": 20}
    with RunningBroker(tmp_path / "logs", **settings) as broker:
        monkeypatch.setenv("CURSUS_BROKER", f"127.0.0.1:{broker.port}")
        cursus("topic", "create", "t", "--partitions", "1")
        for _ in range(4):
            cursus("produce", "t", stdin=b"x" * 700)
        cursus("consume", "t", "--group", "g", "--commit", "--count", "1")
        cursus("topic", "alter", "t", "--retention-bytes", "1")
        describe = ("topic", "describe", "t", "--json")
        wait_for(lambda: cursus(*describe).json["partitions"][0]["earliest"] == 3)
        shown = cursus("offset", "get", "g", "--json")
        assert shown.json[0]["lag"] == 1
        assert "retention has deleted offsets 1 to 2 of t partition 0" in shown.err


def test_until_end_names_the_partitions_of_other_members(broker, cursus):
    cursus("topic", "create", "jobs", "--partitions", "4")
    for number in range(4):
        cursus("produce", "jobs", "--partition", str(number), stdin=b"%d" % number)
    read = ("consume", "jobs", "--group", "night", "--until", "end")
    with Client(broker.port) as silent:
        me = {"topic": "jobs", "group": "night"}
        member = silent.values("JOIN_GROUP", **me, member="killed")["member"]
        result = cursus(*read)
        missing = sorted({*"0123"} - {*result.out.decode().split()})
        assert (result.status, len(missing)) == (0, 2)
        assert f"hold partitions {', '.join(missing)} of jobs" in result.err
        generation = broker.serving.services.members.members_of(
            broker.storage.groups.get("night")
        ).generation
        silent.ask("LEAVE_GROUP", **me, member=member, generation=generation)
    result = cursus(*read)
    assert (sorted(result.out.split()), result.err) == ([b"0", b"1", b"2", b"3"], "")
