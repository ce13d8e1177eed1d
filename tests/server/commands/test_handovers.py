"""The fields of a handover, over real connections."""

import time
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest

from server.running import Controls, RefusedError, RunningBroker, wait_for

GROUP = {"topic": "t", "group": "g"}


@pytest.fixture
def controls():
    return Controls()


@pytest.fixture
def broker(tmp_path, controls):
    with RunningBroker(tmp_path, controls.machine, consumer_heartbeat_check_ms=10) as found:
        yield found


@pytest.fixture
def client(broker):
    with broker.client() as found:
        found.ask("CREATE", topic="t", partitions=2)
        yield found


class Member:
    """Of two members, the one with the lower number is assigned partition 0."""

    def __init__(self, client, number):
        self.client, self.name = client, str(uuid.UUID(int=number))

    def join(self, **fields):
        """Return the partitions that the member holds."""
        values = self.client.values("JOIN_GROUP", **GROUP, member=self.name, **fields)
        self.fields = GROUP | {"member": values["member"], "generation": values["generation"]}
        return values.get("holding")

    def hold(self, holding=None):
        return self.join(handover_ms=5000, **({"holding": holding} if holding else {}))

    def commit(self, partition):
        try:
            self.client.ask("BATCH_COMMIT", **self.fields, offsets=f"P{partition}:1")
        except RefusedError as error:
            return error.code
        return "ok"


@pytest.fixture
def members(client):
    return Member(client, 1), Member(client, 2)


def test_a_partition_moves_when_its_holder_releases_it(members):
    first, second = members
    assert (first.hold(), second.hold()) == ("0,1", "none")
    assert first.commit(1) == "ok"  # in the old generation
    assert (first.hold("0,1"), second.hold("1")) == ("0,1", "none")
    assert (first.hold("0"), second.hold("none")) == ("0", "1")
    assert first.commit(1) == "NOT_OWNER"


def test_a_transaction_cannot_commit_a_partition_that_is_only_held(client, members):
    first, second = members
    first.hold(), second.hold(), first.hold("0,1")
    session = client.values("INIT_PRODUCER_ID", transactional_id="pay")
    owner = {"transactional_id": "pay"} | {key: session[key] for key in ("producerId", "epoch")}
    client.ask("BEGIN_TXN", **owner)
    with pytest.raises(RefusedError, match="NOT_OWNER"):
        client.ask("SEND_OFFSETS_TO_TXN", **owner, **first.fields, offsets="P1:1")


def test_a_member_without_handovers_takes_its_partition_at_once(members):
    first, second = members
    assert (first.hold(), second.join()) == ("0,1", None)
    assert (first.commit(1), second.commit(1)) == ("GEN_MISMATCH", "ok")
    assert first.hold("0,1") == "0"


def pass_seconds(controls, seconds, *members):
    for _ in range(seconds):
        controls.seconds += 1
        for member in members:
            member.client.ask("HEARTBEAT", **member.fields)
    time.sleep(0.03)  # for the broker's check


def test_a_hold_ends_a_session_after_its_handover_timeout(controls, members):
    first, second = members
    first.hold(), second.hold(), first.hold("0,1")
    pass_seconds(controls, 15, first, second)
    assert (first.hold("0,1"), second.hold("none")) == ("0,1", "none")
    pass_seconds(controls, 1, first, second)
    wait_for(lambda: second.hold("none") == "1")


def test_a_member_that_returns_after_a_restart_reserves_the_other_partitions(controls, members):
    first, _ = members
    assert first.hold("0") == "0"
    pass_seconds(controls, 10, first)
    assert first.hold("0") == "0"
    pass_seconds(controls, 1, first)
    wait_for(lambda: first.hold("0") == "0,1")


def test_a_member_claims_its_reserved_partition_after_a_spare_one_has_returned(members):
    first, second = members
    assert (first.hold("none"), second.hold("0,1")) == ("none", "0,1")


def test_a_sync_waits_until_a_partition_is_free(broker, members):
    first, second = members
    first.hold(), second.hold()
    with broker.client() as waiting, ThreadPoolExecutor() as pool:
        assert "rejoin" not in waiting.values("SYNC_GROUP", **second.fields, wait_ms=1)
        answer = pool.submit(waiting.values, "SYNC_GROUP", **second.fields, wait_ms=30_000)
        time.sleep(0.05)
        assert not answer.done()
        first.hold("0")
        assert answer.result(20)["rejoin"] == "true"


def test_a_waiting_sync_ends_when_the_hold_is_overdue(broker, controls, members):
    first, second = members
    first.hold(), second.hold(), first.hold("0,1")
    pass_seconds(controls, 15, first, second)
    with broker.client() as waiting:
        waiting.begin("SYNC_GROUP", **second.fields, wait_ms=30_000)
        time.sleep(0.05)
        controls.seconds += 1
        assert b"rejoin=true" in waiting.reply()


def test_a_waiting_sync_does_not_hold_up_the_next_request(broker, members):
    first, _ = members
    first.hold()
    with broker.client() as waiting:
        waiting.begin("SYNC_GROUP", **first.fields, wait_ms=30_000)
        time.sleep(0.05)
        waiting.begin("LIST_GROUPS")
        assert b"rejoin" not in waiting.reply()


@pytest.mark.parametrize(
    "fields",
    [
        {"handover_ms": "-1"},
        {"handover_ms": 2**31},
        {"handover_ms": 1, "holding": "0,x"},
        {"handover_ms": 1, "holding": "0," * 100_000 + "0"},
    ],
)
def test_a_malformed_join_changes_nothing(client, members, fields):
    with pytest.raises(RefusedError, match="invalid_handover"):
        members[0].join(**fields)
    assert "g" not in client.values("LIST_GROUPS")["groups"].split(",")
