"""The rules of consumer groups over a real socket, with two and with fifty members.

The expected values come from docs/spec/consumer-metadata.md, sections 7 and 8.
"""

import asyncio
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from server.commands.group_scene import BILLING, Scene
from server.running import RefusedError, wait_for

#: Commands that only a current member may send.
MEMBER_COMMANDS = (
    "JOIN_GROUP",
    "SYNC_GROUP",
    "HEARTBEAT",
    "LEAVE_GROUP",
    "COMMIT_OFFSET",
    "BATCH_COMMIT",
)
#: Fields that complete each of these commands.
COMMIT_FIELDS = {"partition": 0, "offset": 1, "offsets": "P0:1"}


@pytest.fixture(params=[2, 50])
def size(request: pytest.FixtureRequest) -> int:
    """The number of members."""
    return request.param


@pytest.fixture
def scene(tmp_path: Path, size: int) -> Iterator[Scene]:
    """The first member gets partitions 0 and 1, and each other member gets one partition."""
    found = Scene(tmp_path / "logs", size + 1)
    with found.open:
        yield found


# -- registration and deletion -------------------------------------------------------------


def test_a_group_is_registered_once(scene: Scene, size: int) -> None:
    scene.ask("REGISTER_GROUP", **BILLING)
    assert (scene.status()["generation"], scene.status()["state"]) == (0, "Dead")
    scene.join(size)
    scene.ask("REGISTER_GROUP", **BILLING)
    assert (scene.status()["generation"], scene.status()["state"]) == (size, "Stable")
    (record,) = scene.read_stored_records("group_registration")
    assert (record["epoch"], record["topic"], record["partition_count"]) == (1, "orders", size + 1)


def test_a_group_keeps_its_topic(scene: Scene, size: int) -> None:
    scene.join(size)
    scene.ask("CREATE", topic="prices")
    refusal = scene.refusal("REGISTER_GROUP", topic="prices", group="billing")
    reason = "topic mismatch (existing: orders, requested: prices)"
    assert (refusal.code, refusal.fields["reason"]) == ("register_group_failed", reason)


def test_only_a_registration_or_a_first_join_creates_a_group(scene: Scene) -> None:
    for command in (*MEMBER_COMMANDS, "FETCH_OFFSET"):
        refusal = scene.refusal(command, **BILLING, member="m", generation=1, **COMMIT_FIELDS)
        assert (refusal.code, refusal.fields) == ("group_not_found", {"group": "billing"})
    assert scene.refusal("GROUP_STATUS", group="billing").code == "group_status_failed"
    for command in ("REGISTER_GROUP", "JOIN_GROUP"):
        for topic, code in (
            ("x", "topic_not_found"),
            ("ord*", "topic_not_found"),
            ("", "missing_topic"),
        ):
            assert scene.refusal(command, topic=topic, group="billing", member="m").code == code
        assert scene.refusal(command, topic="orders", member="m").code == "missing_group"
    for name in ("ä", "Z"):
        scene.ask("REGISTER_GROUP", topic="orders", group=name)
    assert scene.ask("LIST_GROUPS").decode() == "OK count=3 groups=Z,default-group,ä"


@pytest.mark.slow
@pytest.mark.parametrize("command", ["DELETE", "TRUNCATE"])
def test_a_group_ends_with_its_topic(command: str, scene: Scene, size: int) -> None:
    members = scene.join(size)
    scene.ask("COMMIT_OFFSET", **members[0], partition=0, offset=9)
    for left, member in enumerate(members):
        refusal = scene.refusal(command, topic="orders", expected_revision=1)
        assert refusal.code == f"topic_{command.lower()}_blocked"
        assert f"has {size - left} active member(s)" in refusal.fields["reason"]
        scene.ask("LEAVE_GROUP", **BILLING, member=member["member"])
    scene.ask(command, topic="orders", expected_revision=1)
    assert scene.ask("LIST_GROUPS") == b"OK count=0 groups="
    scene.ask("CREATE", topic="orders")
    assert scene.join(1)[0]["generation"] == 1
    assert [record["epoch"] for record in scene.read_stored_records("group_registration")] == [1, 3]
    assert [record["epoch"] for record in scene.read_stored_records("group_tombstone")] == [2]
    assert scene.offset(0) == 0
    scene.restart()
    assert scene.offset(0) == 0


def test_a_repeated_deletion_removes_the_groups_that_were_left(scene: Scene) -> None:
    scene.ask("REGISTER_GROUP", **BILLING)
    scene.controls.broken = "__consumer_offsets"
    assert scene.ask("DELETE", topic="orders").endswith(b"deleted=true cleanup_pending=true")
    scene.controls.broken = None
    scene.restart()
    assert "cleanup is pending" in scene.refusal("CREATE", topic="orders").fields["reason"]
    notes = scene.log_dir / "orders" / "notes.txt"
    notes.parent.mkdir()
    notes.write_text("The broker did not create this directory.")
    assert scene.ask("DELETE", topic="orders", if_exists="true") == b"OK topic=orders deleted=false"
    assert scene.ask("LIST_GROUPS") == b"OK count=0 groups="
    notes.unlink()
    scene.ask("CREATE", topic="orders")


def send_while_disk_is_paused(scene: Scene, *requests: tuple[str, dict[str, Any]]) -> list[str]:
    """Send requests while an earlier change waits for the disk. Return their error codes."""
    clients = []
    with scene.controls.paused():
        for command, fields in (("REGISTER_GROUP", BILLING | {"group": "slow"}), *requests):
            clients.append(scene.open.enter_context(scene.broker.client()))
            clients[-1].begin(command, **fields)
            for _ in range(3):  # each answer takes at least one turn of the event loop
                scene.ask("LIST")
    codes = []
    for client in clients[1:]:
        try:
            client.reply()
            codes.append("")
        except RefusedError as error:
            codes.append(error.code)
    return codes


@pytest.mark.parametrize("command", ["REGISTER_GROUP", "JOIN_GROUP"])
def test_no_group_is_registered_behind_the_deletion_of_its_topic(
    command: str, scene: Scene
) -> None:
    requests = ("DELETE", {"topic": "orders"}), (command, BILLING | {"member": "m"})
    assert send_while_disk_is_paused(scene, *requests) == ["", "topic_not_found"]
    assert scene.ask("LIST_GROUPS") == b"OK count=0 groups="


def test_only_one_of_two_waiting_deletions_finds_the_topic(scene: Scene) -> None:
    request = "DELETE", {"topic": "orders"}
    assert send_while_disk_is_paused(scene, request, request) == ["", "topic_not_found"]


def test_a_group_gets_the_partitions_that_exist_when_it_is_registered(scene: Scene) -> None:
    requests = ("CREATE", {"topic": "orders", "partitions": 52}), ("REGISTER_GROUP", BILLING)
    assert send_while_disk_is_paused(scene, *requests) == ["", ""]
    assert scene.status()["partition_count"] == 52


def test_no_member_joins_a_group_that_is_being_deleted(scene: Scene) -> None:
    scene.ask("REGISTER_GROUP", **BILLING)
    with scene.broker.client() as admin:
        with scene.controls.paused():
            admin.begin("DELETE", topic="orders")
            wait_for(scene.controls.fsync_waits.is_set)
            for topic, code in (("orders", "topic_lifecycle_pending"), ("*", "join_group_failed")):
                refusal = scene.refusal("JOIN_GROUP", topic=topic, group="billing", member="m")
                assert refusal.code == code
        assert admin.reply() == b"OK topic=orders deleted=true"


# -- commits -------------------------------------------------------------------------------


def test_each_change_writes_one_complete_snapshot(scene: Scene, size: int) -> None:
    members = scene.join(size)
    for _ in range(2):  # the repeated commits write nothing
        scene.ask("COMMIT_OFFSET", **members[0], partition=0, offset=0)
        for partition, member in enumerate(members, 1):
            scene.ask("COMMIT_OFFSET", **member, partition=partition, offset=2**64 - partition)
    expected = [{"partition": n, "offset": n and 2**64 - n} for n in range(size + 1)]
    found = [
        (record["revision"], record["offsets"])
        for record in scene.read_stored_records("offset_snapshot")
    ]
    assert found == [(n, expected[:n]) for n in range(1, size + 2)]
    assert [scene.offset(n) for n in (-1, 1, size + 1)] == [0, 2**64 - 1, 0]


def test_a_batch_is_accepted_or_refused_as_a_whole(scene: Scene, size: int) -> None:
    me = scene.join(size)[0]
    assert scene.ask("BATCH_COMMIT", **me, offsets="P0:5,P1:5") == b"OK batched=2"
    for offsets, code in (
        ("P0:9,P1:4", "offset_regression"),
        ("P0:9,P2:9", "NOT_OWNER"),
        ("P0:4,P99:9", "NOT_OWNER"),
        ("P0:9,P0:10", "invalid_batch_commit_entry"),
        (f"P0:9,P1:{2**64}", "invalid_batch_commit_entry"),
    ):
        assert scene.refusal("BATCH_COMMIT", **me, offsets=offsets).code == code
    scene.ask("BATCH_COMMIT", **me, offsets="P0:5,P1:5")
    scene.ask("COMMIT_OFFSET", **me, partition=0, offset=9, validate_only="true")
    assert len(scene.read_stored_records("offset_snapshot")) == 1
    scene.ask("BATCH_COMMIT", **me, offsets="P0:5,P1:6")
    assert [scene.offset(partition) for partition in range(3)] == [5, 6, 0]


@pytest.mark.slow
def test_offsets_survive_a_restart_and_members_do_not(scene: Scene, size: int) -> None:
    for _ in range(2):
        members = scene.join(size)
        assert members[0]["generation"] == size
        for partition, member in enumerate(members, 1):
            if not scene.offset(partition):
                scene.ask("COMMIT_OFFSET", **member, partition=partition, offset=partition)
            lower = {"partition": partition, "offset": partition - 1}
            assert scene.refusal("COMMIT_OFFSET", **member, **lower).code == "offset_regression"
        scene.restart()
        assert [scene.offset(n) for n in range(size + 1)] == list(range(size + 1))
        assert scene.refusal("HEARTBEAT", **members[0]).code == "member_not_found"
        assert scene.status()["last_rebalance"] == "0001-01-01T00:00:00Z"


def test_others_see_a_commit_only_after_its_fsync(scene: Scene, size: int) -> None:
    me = scene.join(size)[0]
    scene.ask("COMMIT_OFFSET", **me, partition=0, offset=1)
    with scene.broker.client() as client:
        with scene.controls.paused():
            client.begin("COMMIT_OFFSET", **me, partition=0, offset=5)
            wait_for(lambda: len(scene.read_stored_records("offset_snapshot")) == 2)
            assert scene.offset(0) == 1
            refusal = scene.refusal("COMMIT_OFFSET", **me, partition=0, offset=4)
            assert refusal.code == "offset_regression"
        assert client.reply() == b"OK"
    assert scene.offset(0) == 5


@pytest.mark.slow
def test_a_repeated_commit_is_answered_after_its_key_has_moved(scene: Scene, size: int) -> None:
    """With more groups, the internal topic grows, and the snapshots go to another partition."""
    me = scene.join(size)[0]
    for offset in range(1, 41):
        scene.ask("COMMIT_OFFSET", **me, partition=0, offset=offset)
    for number in range(70):
        scene.ask("REGISTER_GROUP", topic="orders", group=f"other-{number}")
        scene.ask("COMMIT_OFFSET", **me, partition=0, offset=40)
    assert scene.client.values("METADATA", topic="__consumer_offsets")["partitions"] == "7"


def test_a_failed_commit_stops_commits_until_a_restart(scene: Scene, size: int) -> None:
    me = scene.join(size)[0]
    scene.ask("COMMIT_OFFSET", **me, partition=0, offset=1)
    for broken, offset in (("__consumer_offsets", 5), (None, 5), (None, 6), (None, 4)):
        scene.controls.broken = broken
        refusal = scene.refusal("COMMIT_OFFSET", **me, partition=0, offset=offset)
        assert (refusal.code, scene.offset(0)) == ("coordinator_error", 1)
    scene.restart()
    scene.ask("COMMIT_OFFSET", **scene.join(1)[0], partition=0, offset=2)


# -- members -------------------------------------------------------------------------------


def test_partitions_are_assigned_in_ranges(scene: Scene, size: int) -> None:
    for number, member in enumerate(scene.join(size)):
        assert re.fullmatch(rf"m{number:02}-\d{{4}}", member["member"])
        assigned = number + 1 if number else "0 1"
        answer = f"OK generation={size} member={member['member']} assignments=[{assigned}]".encode()
        assert scene.ask("SYNC_GROUP", **member) == answer
        assert scene.ask("JOIN_GROUP", **BILLING, member=member["member"]) == answer
        assert scene.ask("JOIN_GROUP", **member) == answer + b" resumed=true"
    scene.join(2)
    assigned = [item["assignments"] for item in scene.status()["members"]]
    assert assigned == [*([partition] for partition in range(size + 1)), []]


@pytest.mark.slow
def test_every_command_of_a_member_is_fenced(scene: Scene, size: int) -> None:
    members = scene.join(size)
    for member in members:
        for command in MEMBER_COMMANDS:
            for wrong, code in (
                ({"member": "", "generation": 0}, "missing_member"),
                ({"member": "stranger", "generation": 0}, "member_not_found"),
                ({"generation": size - 1}, "GEN_MISMATCH"),
                ({"generation": size + 1}, "GEN_MISMATCH"),
                ({"generation": -1}, "invalid_generation"),
                ({"topic": "prices"}, "topic_not_assigned_to_group"),
            ):
                assert scene.refusal(command, **member | wrong, **COMMIT_FIELDS).code == code, (
                    command
                )
    for member in members[1:]:
        assert scene.refusal("COMMIT_OFFSET", **member, **COMMIT_FIELDS).code == "NOT_OWNER"
    assert scene.status()["generation"] == size
    assert not scene.read_stored_records("offset_snapshot")


def test_each_departure_begins_a_generation(scene: Scene, size: int) -> None:
    for left, member in enumerate(scene.join(size)):
        owned = [n for item in scene.status()["members"] for n in item["assignments"]]
        assert owned == list(range(size + 1))
        scene.ask("LEAVE_GROUP", **member | {"generation": size + left})
    status = scene.status()
    assert (status["generation"], status["state"], status["members"]) == (2 * size, "Dead", [])


@pytest.mark.slow
@pytest.mark.parametrize("command", ["HEARTBEAT", "SYNC_GROUP", "JOIN_GROUP"])
def test_silent_members_expire_together(command: str, scene: Scene, size: int) -> None:
    members = scene.join(size)
    scene.controls.seconds = 1
    scene.ask(command, **members[-1])
    scene.ask("COMMIT_OFFSET", **members[0], **COMMIT_FIELDS)  # a commit does not renew a session
    scene.controls.seconds = 11  # the last member has been silent for exactly one session
    wait_for(lambda: scene.status()["generation"] > size)
    assert scene.status()["generation"] == size + 1
    (alive,) = scene.status()["members"]
    assert (alive["member_id"], alive["assignments"]) == (members[-1]["member"], [*range(size + 1)])
    assert scene.refusal("COMMIT_OFFSET", **members[0], **COMMIT_FIELDS).code == "member_not_found"
    scene.controls.seconds = 12
    wait_for(lambda: scene.status()["state"] == "Dead")
    assert scene.status()["generation"] == size + 2


# -- patterns ------------------------------------------------------------------------------


def test_a_pattern_in_a_request_means_the_topic_of_the_group(scene: Scene, size: int) -> None:
    scene.ask("COMMIT_OFFSET", **scene.join(size)[0] | {"topic": "ord*"}, partition=0, offset=3)
    assert scene.offset(0) == scene.offset(0, topic="*") == 3


def test_a_pattern_group_has_offsets_for_each_topic(scene: Scene, size: int) -> None:
    scene.ask("CREATE", topic="orders-eu", partitions=1)
    registering = scene.broker.storage.lifecycle.register_group("billing", "orders*", size + 1)
    asyncio.run_coroutine_threadsafe(registering, scene.broker.loop).result()
    me = scene.join(size)[0]
    scene.ask("COMMIT_OFFSET", **me, partition=0, offset=7)
    scene.ask("COMMIT_OFFSET", **me | {"topic": "orders-eu"}, partition=0, offset=3)
    assert [record["revision"] for record in scene.read_stored_records("offset_snapshot")] == [1, 1]
    assert scene.refusal("DELETE", topic="orders-eu").code == "topic_delete_blocked"
    scene.restart()
    assert (scene.offset(0), scene.offset(0, topic="orders-eu")) == (7, 3)
    scene.ask("DELETE", topic="orders-eu")
    assert scene.ask("LIST_GROUPS") == b"OK count=1 groups=default-group"


def test_a_pattern_has_at_most_256_characters(scene: Scene) -> None:
    scene.ask("REGISTER_GROUP", **BILLING)
    assert scene.offset(0, topic="*" * 256) == 0
    refusal = scene.refusal("FETCH_OFFSET", topic="*" * 257, group="billing", partition=0)
    assert refusal.code == "topic_not_assigned_to_group"
