"""``cursus txn`` and ``cursus aggregate`` against a real broker."""

# A transaction raises its error in any of its calls, or at the end of its block.
# ruff: noqa: PT012

import asyncio

import pytest
from cli.conftest import Cursus
from server.running import RunningBroker

from cursus.client import Fenced, TransactionAborted, sync


def test_aggregate(broker: RunningBroker, cursus: Cursus) -> None:
    def aggregate(command: str, *words: str, stdin: bytes = b""):
        return cursus("aggregate", command, "accounts", "alice", *words, stdin=stdin)

    assert aggregate("read").status == 1
    cursus("topic", "create", "accounts", "--partitions", "1", "--event-sourcing", "true")
    assert (aggregate("version").out, aggregate("snapshot").status) == (b"0\n", 1)
    first = aggregate("append", "500", "--type", "Opened", "--version", "1", "--metadata", "by me")
    assert first.rows == [{"version": "1", "offset": "0", "partition": "0"}]
    late = aggregate("append", "600", "--version", "1")
    assert (late.status, late.out) == (1, b"")
    assert "alice has version 1, so its next version is 2, not 1" in late.err
    assert aggregate("append", "-", "--json", stdin=b"a\n\xff\n").json["version"] == 2
    assert aggregate("append", " padded").status == 1
    assert aggregate("snapshot", "state").status == 2
    assert aggregate("snapshot", "state", "--version", "3").status == 1
    assert aggregate("snapshot", "state", "--version", "1").status == 0

    assert (aggregate("version").out, aggregate("snapshot").out) == (b"2\n", b"state\n")
    assert aggregate("read").out.decode().splitlines() == [
        "version\tkind\ttype\tvalue",
        "1\tsnapshot\t\tstate",
        "2\tevent\t\ta\\n\\xff",
    ]
    result = aggregate("read", "--no-snapshot", "--json").json
    assert result["snapshot"] is None
    assert [(event["metadata"], event["value"]) for event in result["events"]] == [
        ("by me", "500"),
        ("", {"base64": "YQr/"}),
    ]


def test_txn(broker: RunningBroker, cursus: Cursus) -> None:
    assert cursus("txn", "abort", "t").status == 1
    assert cursus("txn", "status", "t").status == 1, "the abort has not created the ID"
    with sync.Client(f"127.0.0.1:{broker.port}") as client:
        client.create_topic("out", 1)
        with pytest.raises(Fenced), client.transaction("t") as transaction:
            transaction.send("out", "x")
            (row,) = cursus("txn", "status", "t").rows
            assert (row["state"], row["messages"]) == ("open", "1")
            assert cursus("txn", "abort", "t").status == 0
        assert cursus("txn", "abort", "t").status == 0
        with client.transaction("t") as transaction:
            transaction.put("out", "y")
    assert cursus("txn", "abort", "t").status == 1
    assert cursus("txn", "status", "t", "--json").json["state"] == "committed"
    assert cursus("consume", "out", "--until", "end").out == b"y\n"


@pytest.mark.parametrize("next_call", ["send", "commit"])
def test_a_timeout_is_named_until_the_broker_restarts(cursus, tmp_path, caplog, next_call):
    def status():
        return cursus("txn", "status", "slow", "--json", "--broker", f"127.0.0.1:{broker.port}")

    timeout_message = "longer than its time-out of 60000 ms"
    with RunningBroker(tmp_path) as broker, sync.Client(f"127.0.0.1:{broker.port}") as client:
        client.create_topic("out", 1)
        with (
            pytest.raises(TransactionAborted, match=timeout_message),
            client.transaction("slow") as slow,
        ):
            slow.send("out", "x")
            assert status().json["exceeded_timeout_ms"] is None
            coordinator = broker.storage.coordinator
            clock = coordinator._clock
            coordinator._clock = lambda: clock() + 61 * 10**9
            asyncio.run_coroutine_threadsafe(
                coordinator.abort_overdue(60_000), broker.loop
            ).result()
            if next_call == "send":
                slow.send("out", "y")
        result = status()
        assert (result.json["state"], result.json["exceeded_timeout_ms"]) == ("aborted", 60_000)
        assert timeout_message in result.err
        assert timeout_message in caplog.text
    with RunningBroker(tmp_path) as broker:
        result = status()
        assert (result.json["state"], result.json["exceeded_timeout_ms"]) == ("aborted", None)


def test_none_as_a_value_is_a_clear_type_error(broker):
    with sync.Client(f"127.0.0.1:{broker.port}") as client:
        client.create_topic("out", 1)
        with pytest.raises(TypeError, match=r"bytes or str.*None"), client.transaction("t") as txn:
            txn.put("out", None)
        with (
            pytest.raises(TypeError, match=r"bytes or str.*None"),
            sync.Producer(client) as producer,
        ):
            producer.send("out", None)
