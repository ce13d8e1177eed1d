"""Consumer groups over real connections: members that come and go at the same time.

``test_group_rules.py`` has the rules of the specification, one by one.
"""

import json
import random
import threading
import time
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest

from cursus.wire.batch import decode_batch
from server.running import Client, Controls, RefusedError, RunningBroker, wait_for

ORDERS = {"topic": "orders", "group": "billing"}


@pytest.fixture
def controls() -> Controls:
    return Controls()


@pytest.fixture
def broker(tmp_path: Path, controls: Controls) -> Iterator[RunningBroker]:
    with RunningBroker(
        tmp_path / "logs", controls.machine, consumer_heartbeat_check_ms=10
    ) as found:
        with found.client() as client:
            client.ask("CREATE", topic="orders", partitions=7)
        yield found


def join(client: Client, name: str, **more: object) -> dict[str, str]:
    """Join, and what the member sends from then on."""
    words = client.values("JOIN_GROUP", **ORDERS, member=name, **more)
    return ORDERS | {"member": words["member"], "generation": words["generation"]}


def status(client: Client) -> dict[str, list[int]]:
    """Partitions by member."""
    document = json.loads(client.ask("GROUP_STATUS", group="billing"))
    return {item["member_id"]: item["assignments"] for item in document["members"]}


def test_partitions_are_dealt_out_in_the_order_of_ids(broker: RunningBroker) -> None:
    with broker.client() as client:
        for name in ("a", "c", "b"):
            last = join(client, name)
        assert last["generation"] == "3"
        assert [found for _, found in sorted(status(client).items())] == [[0, 1, 2], [3, 4], [5, 6]]


def test_who_acts_on_an_old_state_is_fenced(broker: RunningBroker) -> None:
    with broker.client() as client:
        first = join(client, "a")
        second = join(client, "b")
        assert client.refusal("HEARTBEAT", **first).code == "GEN_MISMATCH"
        assert (
            client.refusal("COMMIT_OFFSET", **first, partition=0, offset=1).code == "GEN_MISMATCH"
        )
        assert client.refusal("COMMIT_OFFSET", **second, partition=0, offset=1).code == "NOT_OWNER"
        again = join(client, first["member"])
        assert again == first | {"generation": "2"}, "a member that comes back keeps its id"
        client.ask("COMMIT_OFFSET", **again, partition=0, offset=1)
        client.ask("LEAVE_GROUP", **{key: again[key] for key in ("topic", "group", "member")})
        assert client.refusal("HEARTBEAT", **again).code == "member_not_found"
        assert list(status(client).values()) == [[0, 1, 2, 3, 4, 5, 6]]


def test_a_bare_uuid_finds_its_member_and_other_names_are_shared(broker: RunningBroker) -> None:
    with broker.client() as client:
        name = str(uuid.uuid4())
        assert join(client, name) == join(client, name)
        assert join(client, "worker")["member"] != join(client, "worker")["member"]


@pytest.mark.slow
def test_after_a_storm_every_partition_has_one_living_owner(
    broker: RunningBroker, controls: Controls
) -> None:
    """Fifty members join, beat, commit, leave and fall silent; then the living settle."""
    over, committed, lock = threading.Event(), [0] * 7, threading.Lock()
    living: dict[str, dict[str, str]] = {}
    failures: list[BaseException] = []

    fenced = {"GEN_MISMATCH", "member_not_found", "NOT_OWNER"}

    def live(number: int) -> None:
        rng, name = random.Random(number), f"m{number}"
        try:
            with broker.client() as client:
                me = join(client, name)
                while not over.is_set():
                    time.sleep(rng.uniform(0.01, 0.1))
                    try:
                        client.ask("HEARTBEAT", **me)
                        assigned = client.values("SYNC_GROUP", **me)["assignments"]
                        for partition in [int(assigned)] if assigned.isdigit() else []:
                            with lock:
                                offset = committed[partition] + 1
                                client.ask(
                                    "COMMIT_OFFSET", **me, partition=partition, offset=offset
                                )
                                committed[partition] = offset
                    except RefusedError as error:
                        if error.code not in fenced:
                            raise
                        me = join(
                            client, me["member"] if error.code != "member_not_found" else name
                        )
                    if number % 5 == 0 and rng.random() < 0.2:
                        return  # silent from now on
                living[me["member"]] = me
        except BaseException as error:
            failures.append(error)

    threads = [threading.Thread(target=live, args=(number,)) for number in range(50)]
    for thread in threads:
        thread.start()
    while controls.seconds < 40 or not (failures or any(committed)):
        time.sleep(0.04)
        controls.seconds += 1  # a session lasts 10 seconds
    over.set()
    for thread in threads:
        thread.join()
    assert not failures, failures[0]
    with broker.client() as client:
        controls.seconds += 6
        survivors = {join(client, member)["member"] for member in living}
        controls.seconds += 6
        wait_for(lambda: set(status(client)) == survivors)
        owners = status(client)
        assert sorted(n for found in owners.values() for n in found) == list(range(7))
        for partition, offset in enumerate(committed):
            words = client.values("FETCH_OFFSET", **ORDERS, partition=partition)
            assert int(words["offset"]) == offset


class ExistingConsumer:
    """Behaves like the official client, which opens a connection for nearly every request."""

    def __init__(self, broker: RunningBroker, name: str) -> None:
        self._broker = broker
        self.me = {"topic": "shared", "group": "readers", "member": name}
        self.received: list[bytes] = []
        self._ask("FIND_COORDINATOR", group="readers")
        self._join()

    def _ask(self, command: str, **fields: object) -> bytes:
        with self._broker.client() as client:
            return client.ask(command, **fields)

    def _join(self) -> None:
        self.me.pop("generation", None)
        words, _, assigned = self._ask("JOIN_GROUP", **self.me).decode().partition(" assignments=")
        self.me |= dict(word.split("=") for word in words.split()[1:])
        self.positions = {}
        for partition in map(int, assigned.strip("[]").split()):
            answer = self._ask("FETCH_OFFSET", topic="shared", group="readers", partition=partition)
            self.positions[partition] = int(answer.removeprefix(b"OK offset="))
        self._ask("METADATA", topic="shared")

    def poll(self) -> None:
        """Fetch and commit each partition, and then send a heartbeat."""
        try:
            for partition, offset in self.positions.items():
                place = self.me | {"partition": partition}
                records = decode_batch(self._ask("CONSUME", **place, offset=offset)).records
                self.received += [record.payload for record in records]
                self.positions[partition] += len(records)
                self._ask("COMMIT_OFFSET", **place, offset=self.positions[partition])
            self._ask("HEARTBEAT", **self.me)
        except RefusedError as error:
            if error.code != "GEN_MISMATCH":
                raise
            self._join()


@pytest.mark.slow
def test_two_existing_consumers_share_a_topic_and_settle(broker: RunningBroker) -> None:
    with broker.client() as producer:
        producer.ask("CREATE", topic="shared", partitions=4)
        consumers = [ExistingConsumer(broker, "a")]
        for turn in range(10):
            for number in range(turn * 8, turn * 8 + 8):
                producer.ask("PUBLISH", topic="shared", producerId="p", message=number)
            if turn == 3:
                consumers.append(ExistingConsumer(broker, "b"))
            for consumer in consumers:
                consumer.poll()
    assert {int(item) for consumer in consumers for item in consumer.received} == set(range(80))
    assert [consumer.me["generation"] for consumer in consumers] == ["2", "2"]
    assert [consumer.positions for consumer in consumers] == [{0: 20, 1: 20}, {2: 20, 3: 20}]
