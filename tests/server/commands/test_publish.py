"""Which partition a record goes to, and what an idempotent producer is told."""

import json
from collections import Counter
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from wire.vectors import GOLDEN

from cursus.formats.metadata.manifest import Policy, TopicDefinition
from cursus.server.commands.publish import choose_partition
from cursus.wire.batch import Batch, BatchHead, encode_batch
from cursus.wire.frame import Command
from cursus.wire.record import WireRecord
from server.running import Client, RefusedError, RunningBroker

VECTORS = json.loads((GOLDEN.parent / "broker" / "vectors.json").read_text("utf-8"))


@pytest.mark.parametrize("case", VECTORS["partitioner"]["cases"], ids=lambda case: case["key"])
def test_a_key_has_the_partition_of_the_reference(case: dict[str, Any]) -> None:
    services: Any = SimpleNamespace(partition_counters=Counter())
    for count, partition in case["partition_for_count"].items():
        topic = TopicDefinition(name="t", partitions=int(count))
        assert choose_partition(services, topic, -1, case["key"].encode()) == partition


def test_records_without_a_key_are_dealt_out_in_turn() -> None:
    services: Any = SimpleNamespace(partition_counters=Counter())
    keyed = TopicDefinition(name="t", partitions=3)
    turning = TopicDefinition(name="u", partitions=3, policy=Policy(partitioner="round_robin"))
    assert [choose_partition(services, keyed, -1, b"") for _ in range(4)] == [0, 1, 2, 0]
    assert [choose_partition(services, turning, -1, b"same") for _ in range(4)] == [0, 1, 2, 0]


def send(client: Client, first: int, last: int, epoch: int = 0) -> Any:
    """A batch of an idempotent producer; the answer, or the reason of the refusal."""
    records = [
        WireRecord(payload=b"%d" % n, producer_id=b"p", sequence=n, epoch=epoch)
        for n in range(first, last + 1)
    ]
    head = BatchHead(b"orders", 0, "all", True)
    client.send(Command.PUBLISH, encode_batch(Batch(head, records)))
    try:
        return json.loads(client.reply())["last_offset"]
    except RefusedError as error:
        return error.fields["reason"]


@pytest.mark.parametrize("size", [2, 50], ids=["few records", "in columns"])
def test_a_repeated_batch_is_answered_like_the_first(size: int, tmp_path: Path) -> None:
    with RunningBroker(tmp_path / "logs") as broker, broker.client() as client:
        client.ask("CREATE", topic="orders", partitions=1)
        assert send(client, 1, size) == size - 1
        assert send(client, size + 1, 2 * size) == 2 * size - 1
        assert send(client, 1, size) == size - 1, "the offset of its own last record"
        assert send(client, size, 2 * size + 1) == 2 * size, "only the last one is new"
        assert "idempotency gap" in send(client, 9 * size, 9 * size)
        assert "idempotency error: first message" in send(client, 2, 2, epoch=1)
        assert send(client, 1, 1, epoch=1) == 2 * size + 1
        assert "stale_producer_epoch" in send(client, 2 * size + 2, 2 * size + 2)
    with RunningBroker(tmp_path / "logs") as broker, broker.client() as client:
        assert send(client, 1, 1, epoch=1) == 2 * size + 1, "also after a restart"
        assert send(client, 2, 2, epoch=1) == 2 * size + 2


def test_sequences_of_ordinary_producers_are_not_judged(tmp_path: Path) -> None:
    with RunningBroker(tmp_path / "logs") as broker, broker.client() as client:
        client.ask("CREATE", topic="orders", partitions=1)
        for number in (7, 3, 3):
            fields = {"topic": "orders", "producerId": "p", "seqNum": number, "message": "x"}
            client.ask("PUBLISH", **fields)
        assert client.values("LIST_OFFSETS", topic="orders")["offsets"].endswith("hwm=3")


def test_a_failed_write_says_whether_the_records_may_be_there(tmp_path: Path) -> None:
    fields = {"topic": "orders", "partition": 0, "producerId": "p", "message": "x"}
    with RunningBroker(tmp_path / "logs") as broker, broker.client() as client:
        client.ask("CREATE", topic="orders", partitions=1)
        log = broker.partition("orders", 0).log
        client.ask("PUBLISH", **fields)
        log._queue._write = _fail  # type: ignore[assignment]
        for outcome in ("unknown", "not_accepted"):
            with pytest.raises(RefusedError) as raised:
                client.ask("PUBLISH", **fields)
            assert raised.value.fields["outcome"] == outcome
            assert raised.value.reply.retryable
        assert broker.serving.services.counters.publish_results == {
            ("1", "success"): 1,
            ("1", "failure"): 2,
        }


def _fail(_: object) -> None:
    raise OSError(5, "Input/output error")
