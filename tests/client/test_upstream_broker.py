"""The client on a broker that reads aggregates and ends memberships as upstream Cursus does."""

import json
from dataclasses import dataclass, replace

import pytest
from server.running import RunningBroker

from client.help import run
from cursus import client as aio
from cursus.client import AggregateSnapshot, BrokerFailed, Conflict
from cursus.client.events import read_events
from cursus.client.sync import Client, Consumer, EventStore
from cursus.server.commands import dispatch, groups
from cursus.server.context.responses import TwoFrames, refuse
from cursus.wire.batch import Batch, BatchHead, encode_batch
from cursus.wire.frame import Command
from cursus.wire.record import WireRecord


@dataclass
class Upstream:
    """One aggregate, whose log has the versions ``first`` to ``last``.

    ``page_size`` stands for the limit on bytes. Earlier releases lack the members in ``omitted``.
    """

    first: int = 1
    last: int = 10
    snapshot: int = 0
    page_size: int = 3
    identity: str = "instance:1:0"
    omitted: tuple[str, ...] = ()
    after_page: object = lambda: None

    def read(self, call):
        if int(call.get("max_events")) > 4096:
            raise refuse("invalid_max_events")
        if call.get("replay_identity") not in {"", self.identity}:
            raise refuse("stream_replay_identity_changed")
        start, last = int(call.get("from_version")), int(call.get("through_version") or self.last)
        head = {"status": "OK", "stream_version": last, "replay_identity": self.identity}
        if self.snapshot >= start and not call.get("through_version"):
            head["snapshot"] = {"version": self.snapshot, "payload": "state"}
            start = self.snapshot + 1
        unread = range(max(start, self.first), last + 1)
        page = unread[: min(self.page_size, int(call.get("max_events")))]
        head["has_more"] = len(page) < len(unread)
        for name in self.omitted:
            del head[name]
        records = [WireRecord(payload=b"x", key=b"a", aggregate_version=n) for n in page]
        self.after_page()
        batch = encode_batch(Batch(BatchHead(b"carts", 0, "1"), records))
        return TwoFrames(json.dumps(head).encode(), batch)


def leave(call):
    """Require a generation. The one that the client knows is outdated, because another joins."""
    if not call.get("generation"):
        call.services.members.join(call.services.storage.groups.get("billing"), "other", None)
    call.require_generation()
    return groups.leave(call)


@pytest.fixture(scope="module")
def address(tmp_path_factory):
    with RunningBroker(tmp_path_factory.mktemp("logs")) as broker:
        yield f"127.0.0.1:{broker.port}"


@pytest.fixture
def upstream(monkeypatch):
    upstream, commands = Upstream(), dict(dispatch.COMMANDS)

    async def read(call):
        return upstream.read(call)

    for command, handler in ((Command.READ_STREAM, read), (Command.LEAVE_GROUP, leave)):
        commands[command] = replace(commands[command], handler=handler)
    monkeypatch.setattr(dispatch, "COMMANDS", commands)
    return upstream


@pytest.fixture
def store(address, upstream):
    with Client(address) as client:
        yield EventStore(client, "carts")


def versions_of(history):
    return [event.aggregate_version for event in history.events]


@pytest.mark.parametrize("omitted", [(), ("stream_version", "replay_identity")])
def test_every_page_is_read(upstream, store, omitted):
    upstream.omitted = omitted
    assert versions_of(store.read("a")) == list(range(1, 11))
    upstream.last, upstream.page_size, upstream.snapshot = 4300, 5000, 4
    history = store.read("a")
    assert (history.snapshot, history.version) == (AggregateSnapshot(4, b"state"), 4300)
    assert versions_of(history) == list(range(5, 4301))


def test_a_snapshot_hides_no_event_from_a_read_without_snapshots(upstream, store, address):
    upstream.snapshot = 8
    history = store.read("a", 2, snapshot=False)
    assert (history.snapshot, versions_of(history)) == (None, list(range(2, 11)))

    async def read_as_an_import_does():
        async with aio.Client(address) as client:
            page = await read_events(aio.EventStore(client, "carts"), b"a", 2, 9000)
            assert (versions_of(page), page.version) == ([2, 3, 4], 10)

    run(read_as_an_import_does())
    upstream.omitted = ("stream_version", "replay_identity")
    with pytest.raises(BrokerFailed, match="cannot return the events before a snapshot"):
        store.read("a", snapshot=False)


def test_writes_between_two_pages_do_not_change_the_history(upstream, store):
    def write():
        upstream.last = upstream.snapshot = upstream.last + 5

    upstream.after_page = write
    history = store.read("a")
    assert (history.snapshot, versions_of(history)) == (None, list(range(1, 11)))


def test_a_truncation_between_two_pages_is_an_error(upstream, store):
    upstream.after_page = lambda: setattr(upstream, "identity", "instance:2:0")
    with pytest.raises(Conflict, match="truncated"):
        store.read("a")


@pytest.mark.parametrize("snapshot", [6, 10])
def test_events_that_retention_has_removed_are_an_error(upstream, store, snapshot):
    upstream.snapshot, upstream.first = snapshot, snapshot + 1
    history = store.read("a")
    assert (versions_of(history), history.version) == (list(range(snapshot + 1, 11)), 10)
    with pytest.raises(BrokerFailed, match=r"no longer has all events .* from version 1 on"):
        store.read("a", snapshot=False)


def test_a_closed_consumer_leaves_its_group_although_the_group_has_changed(upstream, address):
    with Client(address) as client:
        client.create_topic("orders", 2)
        with Consumer(client, "orders", group="billing"):
            (closed,) = client.group("billing").members
        (remaining,) = client.group("billing").members
        assert remaining.member_id != closed.member_id
