"""The event store: versions, snapshots, long histories and lost answers."""

import asyncio
from typing import Any

import pytest
from support.eager_tasks import also_with_eager_tasks

from client.help import BrokerProcess, Faults, run
from cursus.client import (
    AggregateSnapshot,
    Client,
    Conflict,
    EventStore,
    InvalidRequest,
    NotFound,
    OutcomeUnknown,
    VersionConflict,
    events,
    sync,
)
from cursus.wire.frame import Command


async def accounts(client: Client) -> EventStore:
    await client.create_topic("accounts", 3, event_sourcing=True)
    return EventStore(client, "accounts")


async def read_values(store: EventStore, key: str) -> list[bytes]:
    return [event.value for event in (await store.read(key, snapshot=False)).events]


@also_with_eager_tasks
def test_events_and_snapshots(served: BrokerProcess) -> None:
    with sync.Client(served.address, tls=served.tls) as client:
        client.create_topic("accounts", 1, event_sourcing=True)
        store = sync.EventStore(client, "accounts")
        assert (store.version("é"), store.snapshot("é"), store.read("é").version) == (0, None, 0)
        first = store.append(
            "é", '{"a":\n1}', version=1, event_type="Opened", schema_version=2, metadata="by me"
        )
        assert (first.version, first.offset, first.partition) == (1, 0, 0)
        store.append("é".encode(), b"\xff\0", version=2)
        for wrong in (2, 4):
            with pytest.raises(VersionConflict) as conflict:
                store.append("é", "late", version=wrong)
            assert (conflict.value.current, conflict.value.version) == (2, wrong)

        one, two = store.read("é").events
        assert (one.value, one.event_type, one.schema_version) == (b'{"a":\n1}', "Opened", 2)
        assert (one.metadata, two.value, two.aggregate_version) == (b"by me", b"\xff\0", 2)

        store.save_snapshot("é", 'a "state" \0 é', version=1)
        saved = AggregateSnapshot(1, 'a "state" \0 é'.encode())
        history = store.read("é")
        assert (history.snapshot, history.events, history.version) == (saved, [two], 2)
        assert store.snapshot("é") == saved
        assert store.read("é", 2).snapshot is None
        assert store.read("é", snapshot=False).events == [one, two]
        assert store.read("é", 9).version == 2
        with pytest.raises(Conflict, match="has only reached version 2"):
            store.save_snapshot("é", "state", version=3)


def test_what_cannot_be_stored_exactly_is_refused(served: BrokerProcess) -> None:
    async def main() -> None:
        async with Client(served.address, tls=served.tls) as client:
            store = await accounts(client)
            for key, value in [("a b", "x"), ("a", "x\n"), ("a", ""), ("", "x")]:
                with pytest.raises(InvalidRequest):
                    await store.append(key, value, version=1)
            with pytest.raises(TypeError):
                await store.append("a", {"cents": 5}, version=1)
            with pytest.raises(InvalidRequest) as refusal:
                await store.append("a", "x" * 100_000 + " ", version=1)
            assert len(str(refusal.value)) < 300
            assert await store.version("a") == 0
            with pytest.raises(InvalidRequest, match="UTF-8"):
                await store.save_snapshot("a", b"\xff", version=1)
            with pytest.raises(NotFound):
                await EventStore(client, "missing").read("a")
            assert (await store.read("a")).events == [], "the connection is still in step"

    run(main())


def test_a_long_history_is_read_in_parts(
    served: BrokerProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(events, "_MAX_PAGE_EVENTS", 20)

    async def main() -> None:
        async with Client(served.address, tls=served.tls) as client:
            store = await accounts(client)
            await asyncio.gather(*(store.append("a", str(n), version=n) for n in range(1, 71)))
            await store.save_snapshot("a", "state", version=5)
            for history in await asyncio.gather(store.read("a"), store.read("a")):
                assert [int(event.value) for event in history.events] == list(range(6, 71))
                assert (history.snapshot, history.version) == (AggregateSnapshot(5, b"state"), 70)

    run(main())


def test_an_append_without_an_answer_is_stored_once(served: BrokerProcess) -> None:
    async def main() -> None:
        faults = Faults()
        async with (
            Client(served.address, tls=served.tls, dial=faults.dial) as client,
            Client(served.address, tls=served.tls) as other,
        ):
            store, rival = await accounts(client), EventStore(other, "accounts")

            faults.lose_request(Command.APPEND_STREAM)
            assert (await store.append("a", "one", version=1)).offset == 0

            faults.lose_response(
                Command.APPEND_STREAM, lambda: rival.save_snapshot("a", "s", version=2)
            )
            assert (await store.append("a", "two", version=2, unique=True)).offset == 1

            faults.lose_request(
                Command.APPEND_STREAM, lambda: rival.append("a", "rival", version=3)
            )
            with pytest.raises(VersionConflict):
                await store.append("a", "three", version=3)

            # Success would be wrong here: two deposits were made, and the log has only one.
            faults.lose_request(Command.APPEND_STREAM, lambda: rival.append("a", "+5", version=4))
            with pytest.raises(OutcomeUnknown):
                await store.append("a", "+5", version=4)

            assert await read_values(store, "a") == [b"one", b"two", b"rival", b"+5"]
            assert not faults.planned

    run(main())


@pytest.mark.slow
def test_a_lost_answer_stays_unknown_if_the_broker_goes_away(served: BrokerProcess) -> None:
    async def main() -> None:
        faults, away = Faults(), False

        async def go_away() -> None:
            nonlocal away
            away = True
            raise ConnectionRefusedError

        async def dial(*arguments: Any) -> None:
            await (go_away() if away else faults.dial(*arguments))

        async with Client(served.address, tls=served.tls, dial=dial) as client:
            store = await accounts(client)
            faults.lose_response(Command.APPEND_STREAM, go_away)
            with pytest.raises(OutcomeUnknown):
                await store.append("a", "one", version=1, unique=True, timeout=1)
            away = False
            assert await store.version("a") == 1
            faults.lose_response(Command.SAVE_SNAPSHOT, go_away)
            with pytest.raises(OutcomeUnknown):
                await store.save_snapshot("a", "state", version=1, timeout=1)

    run(main())
