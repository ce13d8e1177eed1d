"""A group grows with its topic, and can begin at the latest records, over a real socket."""

import threading
from unittest.mock import patch

import pytest

from cursus.broker.blocking import BlockingRuntime
from cursus.broker.coordinator.group_offsets import Groups
from server.commands.group_scene import BILLING, Scene
from server.running import RefusedError, RunningBroker


@pytest.fixture
def scene(tmp_path):
    found = Scene(tmp_path / "logs", partitions=2)
    with found.open:
        yield found


def join(client, **fields):
    """Join with handovers, and return the fields that name the member in later requests."""
    joined = client.values("JOIN_GROUP", **BILLING, member="m", handover_ms=9000, **fields)
    return BILLING | {"member": joined["member"], "generation": joined["generation"]}


def publish(scene, partition, count):
    for _ in range(count):
        scene.ask("PUBLISH", topic="orders", partition=partition, producerId="p", message="m")


def test_the_members_stay_and_share_the_added_partitions(scene):
    first, _ = scene.join(2)
    scene.ask("COMMIT_OFFSET", **first, partition=0, offset=7)
    scene.ask("CREATE", topic="orders", partitions=5)
    status = scene.status()
    assert (status["generation"], status["partition_count"]) == (3, 5)
    assert [member["assignments"] for member in status["members"]] == [[0, 1, 2], [3, 4]]
    assert scene.refusal("HEARTBEAT", **first).code == "GEN_MISMATCH"
    default = scene.status("default-group")
    assert (default["generation"], default["partition_count"]) == (0, 5)
    _, grown = sorted(scene.read_stored_records("group_registration"), key=lambda it: it["epoch"])
    assert (grown["epoch"], grown["partition_count"]) == (2, 5)
    offsets = [{"partition": 0, "offset": 7}]
    assert grown["initial_offsets"] == [{"topic": "orders", "revision": 1, "offsets": offsets}]


@pytest.mark.parametrize(
    ("command", "fields", "expected"),
    [
        ("COMMIT_OFFSET", {"partition": 0, "offset": 4}, b"OK"),
        ("BATCH_COMMIT", {"offsets": "P0:4"}, b"OK batched=1"),
        ("JOIN_GROUP", {"generation": ""}, b"assignments=[0 1 2]"),
        ("GROUP_STATUS", {}, b'"partition_count":3'),
        (
            "SEND_OFFSETS_TO_TXN",
            {"transactional_id": "pay", "producerId": "p", "offsets": "P0:4"},
            b"GEN_MISMATCH",
        ),
    ],
)
def test_a_request_waits_for_the_growth(scene, command, fields, expected):
    member, build, is_growing = join(scene.client), Groups.build_growth, threading.Event()

    async def build_and_pause(groups, *arguments):
        record = await build(groups, *arguments)
        if record.group == "billing":
            scene.open.enter_context(pause)
            is_growing.set()
        return record

    pause = scene.controls.paused()
    with patch.object(Groups, "build_growth", build_and_pause), scene.broker.client() as admin:
        admin.begin("CREATE", topic="orders", partitions=3)
        assert is_growing.wait(60)
        scene.client.begin(command, **member | fields)
        with scene.broker.client() as later:  # by its response, the broker has read the request
            later.ask("LIST_GROUPS")
        pause.__exit__(None, None, None)
        admin.reply()
    try:
        response = scene.client.reply()
    except RefusedError as error:
        response = error.code.encode()
    assert expected in response


def test_a_group_that_was_stored_too_small_grows_at_startup(tmp_path):
    with BlockingRuntime.start(tmp_path) as runtime:
        storage = runtime.storage
        storage.create_topic("orders", {"partitions": 3})
        storage.register_group("billing", "orders", 1)
        storage.commit_offsets("billing", "orders", {0: 4})
    with RunningBroker(tmp_path) as broker:
        state = broker.storage.groups.states["billing"]
        assert (state.partition_count, state.offsets) == (3, {"orders": {0: 4}})


def test_a_new_group_stores_its_start_with_its_registration(scene):
    publish(scene, partition=1, count=3)
    assert scene.ask("JOIN_GROUP", **BILLING, member="m", start="latest").endswith(b"start=latest")
    publish(scene, partition=0, count=1)
    scene.restart()
    join(scene.client, start="latest")
    assert [scene.offset(0), scene.offset(1)] == [0, 3]
    (registration,) = scene.read_stored_records("group_registration")
    start = {"topic": "orders", "revision": 0, "offsets": [{"partition": 1, "offset": 3}]}
    assert registration["initial_offsets"] == [start]


def test_an_existing_group_without_offsets_ignores_the_start(scene):
    scene.ask("REGISTER_GROUP", **BILLING)
    publish(scene, partition=0, count=1)
    join(scene.client, start="latest")
    assert scene.offset(0) == 0


def test_an_unknown_start_creates_no_group(scene):
    refusal = scene.refusal("JOIN_GROUP", **BILLING, member="m", start="newest")
    assert refusal.fields["reason"] == "start must be latest, or be left out"
    assert b"billing" not in scene.ask("LIST_GROUPS")
