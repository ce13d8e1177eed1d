"""Replay from a time, with the commands and the client, against a real broker."""

import re
import shlex
from datetime import datetime, timedelta, timezone

import pytest
from server.running import RunningBroker
from support.timed_stores import START, TimedStore

from cursus.cli.times import warn_if_offset_looks_like_time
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
    for text in ("2026-09-08 10:01:00.9+02", "8 Sep 2026, 08:01", "2026-09-08T080100Z.suspect"):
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


def test_consume_names_the_form_of_a_time_for_unix_seconds(client, cursus):
    result = cursus(*READ, "--from", "1788854460")
    assert (result.status, result.out) == (1, b"")
    assert f"which is at offset 5. If you mean a time, write --from {TIME}\n" in result.err
    assert f"--to {TIME}" in cursus(*READ, "--group", "g", "--from", "1788854460").err
    assert "a time" not in cursus(*READ, "--from", "99").err


def test_the_advice_replays_with_a_new_group(client, cursus):
    assert cursus(*READ, "--group", "mail", "--commit").status == 0
    with_group = cursus(*READ, "--group", "mail", "--from", TIME)
    assert cursus("offset", "reset", "mail", "--to", "20260908").rows[0]["new"] == "20260908"
    refused = cursus("offset", "reset", "mail", "--to", TIME, "--execute")
    assert (refused.status, client.committed("mail", "orders", 0)) == (1, 5)
    for command in re.findall("`cursus (.*?)`", refused.err):
        assert command in with_group.err
        assert cursus(*shlex.split(command)).status == 0
    assert sorted(cursus(*READ, "--group", "NEW").out.split()) == LATER


def test_a_reset_to_the_future_says_first_that_it_skips_for_good(client, cursus):
    assert cursus("group", "register", "mail", "orders").status == 0
    reset = ("offset", "reset", "mail", "--to", "2926-09-08")
    for options, committed in (((), 0), (("--execute",), 5)):
        result = cursus(*reset, *options)
        assert result.err.splitlines()[0] == (
            "warning: this move makes group mail skip 7 offsets for good, because 2926-09-08 "
            "00:00:00 UTC is in the future and selects the present end of the log. Offsets cannot "
            "move back, so check the time and this machine's clock"
        )
        assert result.err.count("in the future") == 1
        assert ("to the end of the log for good.\nNothing was" in result.err) == (not options)
        assert (result.status, client.committed("mail", "orders", 0)) == (0, committed)
    assert cursus(*reset).err.startswith("warning: 2926-09-08 00:00:00 UTC is in the future, so")


@pytest.mark.parametrize("number", ["1788854460", "1788854460999"])
def test_a_unix_time_stays_an_offset_and_gets_the_form_of_a_time(client, cursus, number):
    assert cursus("group", "register", "mail", "orders").status == 0
    refused = cursus("offset", "reset", "mail", "--to", number, "--execute")
    assert (refused.status, client.committed("mail", "orders", 0)) == (1, 0)
    assert f"--to {number} is an offset. If you mean a time, write --to {TIME}" in refused.err
    no_file = cursus("offset", "reset", "mail", "--from", number)
    assert (no_file.status, f"write --to {TIME}" in no_file.err) == (2, True)
    assert cursus("offset", "reset", "mail", "--to", TIME, "--execute").status == 0
    assert sorted(cursus(*READ, "--group", "mail").out.split()) == LATER


@pytest.mark.parametrize(
    ("text", "log_ends", "hint"),
    [
        ("20260908", [5], "write --from 2026-09-08T00:00:00Z"),
        ("20261308", [5], ""),
        ("1788854460", [5, 1788854460], ""),
        ("-1788854460", [5], ""),
        ("99", [5], ""),
    ],
)
def test_only_an_unlikely_offset_gets_the_form_of_a_time(text, log_ends, hint, capsys):
    warn_if_offset_looks_like_time("--from", text, log_ends)
    assert capsys.readouterr().err.partition("If you mean a time, ")[2].strip() == hint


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
