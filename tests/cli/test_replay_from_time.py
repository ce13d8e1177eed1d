"""Replay from a time, with the commands and the client, against a real broker."""

import re
import shlex
from datetime import datetime, timedelta, timezone

import pytest
from server.running import RunningBroker
from support.timed_stores import START, TimedStore

from cursus.client import InvalidRequest, PermissionDenied
from cursus.client.sync import Client, Consumer
from cursus.server.context.request import Call
from cursus.wire.frame import Command

READ = ("consume", "orders", "--until", "end")
TIME = "2026-09-08T08:01:00Z"
LATER = [b"120-0", b"60-0", b"60-1"]


@pytest.fixture
def client(tmp_path, monkeypatch):
    store = TimedStore(tmp_path / "logs")
    with store.running(times=False):
        store.write(0, 2)
    with store.running() as storage:
        for second, count, partition in ((59, 1, 0), (60, 2, 0), (30, 1, 1), (120, 1, 1)):
            store.write(second, count, partition=partition)
        storage.create_topic("short", {"partitions": 1, "retention_bytes": 1})
        store.write(70, 3, "short")
        storage.partition("short", 0).roll()
        store.write(80, 1, "short")
        storage.retain("short", 0)
    with RunningBroker(store.log_dir) as broker, Client(f"127.0.0.1:{broker.port}") as client:
        monkeypatch.setenv("CURSUS_BROKER", f"127.0.0.1:{broker.port}")
        yield client


def test_consume_shows_the_zone_and_warns_only_where_it_applies(client, cursus):
    for text in ("2026-09-08 10:01:00.9+02", "8 Sep 2026, 08:01"):
        result = cursus(*READ, "--from", text)
        assert sorted(result.out.split()) == LATER
        assert result.err == "Using the offsets for 2026-09-08 08:01:00 UTC.\n"
    result = cursus(*READ, "--from", "1969-01-01")
    assert len(result.out.split()) == 7
    assert "may be older: 2 in orders partition 0\n" in result.err
    assert "warning" not in cursus(*READ, "--from", "2026-09-08", "--partition", "1").err
    assert "in the future" in cursus(*READ, "--from", "9999-01-01").err
    short = ("consume", "short", "--until", "end", "--from")
    assert "expired: short partition 0 begins at offset 3" in cursus(*short, TIME).err
    assert "warning" not in cursus(*short, "2026-09-09").err


def test_the_advice_replays_with_a_new_group(client, cursus):
    ignored = cursus(*READ, "--group", "mail", "--commit", "--from", TIME)
    assert cursus("offset", "reset", "mail", "--to", "20260908").rows[0]["new"] == "20260908"
    refused = cursus("offset", "reset", "mail", "--to", TIME, "--execute")
    assert (refused.status, client.committed("mail", "orders", 0)) == (1, 5)
    for command in re.findall("`cursus (.*?)`", refused.err):
        assert command in ignored.err
        assert cursus(*shlex.split(command)).status == 0
    assert sorted(cursus(*READ, "--group", "NEW").out.split()) == LATER


def test_the_client_gives_a_start_that_includes_an_open_transaction(client):
    time = datetime.fromtimestamp(START + 60.5, timezone(timedelta(hours=-5)))
    with client.transaction("open") as transaction:
        transaction.send("orders", b"staged")
        start = client.offsets_since("orders", time)
    assert start == {0: 3, 1: 1}
    with Consumer(client, "orders", start=start, until="end") as records:
        assert sorted(record.value for record in records) == [*LATER, b"staged"]


def test_refusals(client, cursus, monkeypatch):
    for unclear in (datetime.fromisoformat("2026-09-08"), START, "yesterday", None):
        with pytest.raises(ValueError, match="time must be a datetime with a time zone"):
            client.offsets_since("orders", unclear)
    with pytest.raises(InvalidRequest, match="since"):
        client.portal.call(client.inner.ask(Command.LIST_OFFSETS, {"topic": "orders", "since": -1}))
    client.create_topic("secret", auth_policy="acl", read_acl=["ann"])
    with pytest.raises(PermissionDenied):
        client.offsets_since("secret", TIME)
    get = Call.get  # earlier brokers ignore the field
    monkeypatch.setattr(Call, "get", lambda call, name: "" if name == "since" else get(call, name))
    result = cursus(*READ, "--from", TIME)
    assert (result.status, result.out) == (1, b"")
    assert "cannot find records by time" in result.err
