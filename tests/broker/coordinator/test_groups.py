"""Golden write paths of ``__consumer_offsets``, on real files, and what may go wrong there."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from support.consumer_vectors import VECTORS, as_vector
from support.group_storage import Storage
from support.store_help import NOW, OperationRecorder, plan_of

from cursus import layout
from cursus.broker.coordinator.group_offsets import MAX_GROUP_NAME_BYTES
from cursus.catalogue import look_up_error
from cursus.formats.consumer_offsets import records as cm
from cursus.formats.consumer_offsets.keys import (
    SNAPSHOT,
    TOMBSTONE,
    OffsetItem,
    count_internal_partitions,
    group_key,
    offset_key,
    partition_of,
)
from cursus.formats.record import Record
from cursus.storage.errors import StoreError, WriteRefusedError
from cursus.storage.log.partition_log import PartitionLog


def refuse_append(*_: object, **__: object) -> None:
    """Instead of adding a record: nothing is written."""
    raise WriteRefusedError("insufficient_disk_space", "injected append failure")


# -- vectors -------------------------------------------------------------------------

#: Members, generations and ownership belong to the group coordinator, which is built with the
#: broker's commands. Its operations write nothing; they are not run here:
COORDINATOR_OPERATIONS = {
    "join",
    "sync_or_resume",
    "heartbeat",
    "leave",
    "expire",
    "assignments",
    "transaction_prepare",
}
#: Nor are the refusals of its fence, in operations that are otherwise run without one:
COORDINATOR_CODES = {"generation_mismatch", "member_not_found", "missing_member", "not_owner"}


#: The catalogue has this name for something else.
RENAMED_CODES = {"partition_count_mismatch": "group_partition_count_mismatch"}


def run(storage: Storage, step: dict[str, Any]) -> Any:
    """One step of a vector; the disk is full where it says that appends fail."""
    if storage.failing and step["op"] != "set_append_failure":
        with patch.object(PartitionLog, "add", refuse_append):
            return run_step(storage, step)
    return run_step(storage, step)


def run_step(storage: Storage, step: dict[str, Any]) -> Any:
    groups, args = storage, step["args"]
    where = (args.get("group"), args.get("topic"))
    items = [(item["partition"], item["offset"]) for item in args.get("offsets") or []]
    match step["op"]:
        case "register_group":
            return groups.register(args["topic"], args["group"], args["partition_count"])
        case "delete_group":
            members = int(step.get("code") == "group_has_active_members")  # the coordinator's
            return groups.delete(args["group"], members)
        case "commit_offset_unfenced" | "commit_offset":
            return groups.commit(*where, args["partition"], args["offset"])
        case "batch_commit":
            return groups.commit_batch(*where, items)
        case "transaction_commit_offsets":
            return groups.commit_prepared(*where, dict(items), args["registration_epoch"])
        case "set_append_failure":
            storage.failing = args["on"]
        case "fetch_offset":
            committed = storage.groups.committed(*where, args["partition"])
            assert step["result"] == {"found": committed is not None, "offset": committed or 0}
        case "restart":
            storage.restart()
            assert storage.check_startup().consumers.status.as_dict() == step["status"]
        case other:
            raise AssertionError(other)


@pytest.mark.slow
@pytest.mark.parametrize("vector", VECTORS["write_path"], ids=lambda v: str(v["name"]))
def test_group_operations_append_the_records_of_the_vectors(
    vector: dict[str, Any], tmp_path: Path
) -> None:
    storage = Storage(tmp_path)
    written = 0
    for step in vector["steps"]:
        if step["op"] in COORDINATOR_OPERATIONS or step.get("code") in COORDINATOR_CODES:
            assert not step["appended"]
            continue
        if "code" in step:
            with pytest.raises(StoreError) as error:
                run(storage, step)
            code = RENAMED_CODES.get(step["code"], step["code"])
            assert (error.value.code, error.value.message) == (code, step["error"])
            assert look_up_error(code)
        else:
            run(storage, step)
        records = storage.records()
        written += len(step["appended"])
        assert len(records) == written
        for item in step["appended"]:
            assert (item["partition"], item["offset"], item["key"], item["payload"]) in records
    assert as_states(storage.groups.states) == without_members(vector["final"]["groups"])
    assert storage.groups.partitions == vector["internal_partitions_at_end"]
    storage.restart()
    after = vector["after_restart"]
    assert as_states(storage.groups.states) == without_members(after["groups"])
    for group, epoch in after["group_epochs"].items():
        assert storage.groups.epoch(group) == epoch
    assert storage.check_startup().consumers.status.as_dict() == vector["after_restart_status"]
    storage.close()


def as_states(groups: Any) -> Any:
    return without_members({name: as_vector(group) for name, group in groups.items()})


def without_members(groups: Any) -> Any:
    """The durable part of a group state."""
    return {
        name: {key: item for key, item in group.items() if key not in {"members", "generation"}}
        for name, group in groups.items()
    }


def test_skipped_vector_steps_are_those_of_the_group_coordinator() -> None:
    """Every operation and code of the vectors is either run above or named there."""
    steps = [step for vector in VECTORS["write_path"] for step in vector["steps"]]
    assert {step["op"] for step in steps} >= COORDINATOR_OPERATIONS
    other_steps = [step for step in steps if step["op"] not in COORDINATOR_OPERATIONS]
    codes = {step["code"] for step in other_steps if "code" in step}
    assert codes >= {"generation_mismatch", "not_owner"}
    assert codes - COORDINATOR_CODES >= {"topic_mismatch", "invalid_partition", "group_not_found"}


@pytest.mark.parametrize("vector", VECTORS["internal_partition_count"], ids=str)
def test_internal_partition_count_follows_the_number_of_groups(vector: dict[str, Any]) -> None:
    assert count_internal_partitions(vector["groups"]) == vector["partitions"]


# -- what is refused before it is written ----------------------------------------------


@pytest.fixture
def storage(tmp_path: Path) -> Any:
    opened = Storage(tmp_path)
    yield opened
    opened.close()


@pytest.mark.parametrize(
    "name",
    ["a\0b", "\udcff", "x" * (MAX_GROUP_NAME_BYTES + 1), "é" * (MAX_GROUP_NAME_BYTES // 2 + 1)],
    ids=["NUL", "bytes", "long", "long in bytes"],
)
def test_group_name_with_nul_invalid_utf8_or_too_many_bytes_is_rejected(
    storage: Storage, name: str
) -> None:
    with pytest.raises(StoreError) as error:
        storage.register("events", name, 1)
    assert error.value.code == "invalid_group_name"
    assert storage.records() == []
    assert storage.register("events", "x" * MAX_GROUP_NAME_BYTES, 1)
    assert storage.register("events", "é" * (MAX_GROUP_NAME_BYTES // 2), 1)


def test_topic_name_with_nul_or_invalid_utf8_is_rejected(storage: Storage) -> None:
    for topic in ("a\0b", "\udcff"):
        with pytest.raises(StoreError):
            storage.register(topic, "g", 1)
    storage.register("*", "g", 1)
    for topic in ("a\0b", "\udcff"):
        with pytest.raises(StoreError) as error:
            storage.commit("g", topic, 0, 1)
        assert error.value.code == "invalid_group_name"
    assert len(storage.records()) == 1


@pytest.mark.parametrize(
    ("request_", "code"),
    [
        (lambda g: g.register("t", "g2", 2**63), "invalid_partition_count"),
        (lambda g: g.commit("g", "t", 0, 2**64), "invalid_offset"),
        (lambda g: g.commit("g", "t", 0, -1), "offset_regression"),
        (lambda g: g.commit_batch("g", "t", [(0, 9), (1, -1)]), "offset_regression"),
        (lambda g: g.commit_batch("g", "t", [(0, 9), (7, 1)]), "invalid_partition"),
        (lambda g: g.commit_batch("no", "t", [(0, 9)]), "group_not_found"),
        (lambda g: g.groups.committed("no", "t", 0), "group_not_found"),
    ],
)
def test_invalid_offset_partition_or_group_writes_no_record(
    storage: Storage, request_: Callable[[Storage], object], code: str
) -> None:
    storage.register("t", "g", 2)
    with pytest.raises(StoreError) as error:
        request_(storage)
    assert error.value.code == code
    assert len(storage.records()) == 1


def test_the_largest_numbers_are_written_and_read(storage: Storage) -> None:
    storage.register("t", "g", 2**63 - 1)
    storage.commit("g", "t", 2**63 - 2, 2**64 - 1)
    storage.restart()
    assert storage.groups.committed("g", "t", 2**63 - 2) == 2**64 - 1


def test_epochs_go_above_every_record_of_the_group(tmp_path: Path) -> None:
    """Offsets whose registration is lost must not come alive with the next one (11.7)."""
    storage = Storage(tmp_path)
    lost = cm.ConsumerRecord(
        SNAPSHOT, "g", 3, topic="t", revision=1, offsets=(OffsetItem(0, 500),), timestamp=NOW
    )
    key = lost.key()
    log = storage.storage.partition(layout.INTERNAL_TOPIC, partition_of(key, 4))
    log.append(Record(key=key.encode(), payload=cm.encode(lost)))
    storage.restart()
    assert not storage.groups.states
    storage.register("t", "g", 1)
    assert storage.groups.states["g"].epoch == 4
    storage.commit("g", "t", 0, 1)
    storage.restart()
    assert storage.groups.committed("g", "t", 0) == 1
    storage.close()


# -- failures ------------------------------------------------------------------------------


@pytest.mark.parametrize(("kind", "good_operations"), [("write", 0), ("fsync", 1)])
def test_commit_is_not_visible_after_a_failed_write_or_fsync(
    kind: str, good_operations: int, tmp_path: Path
) -> None:
    recorder = OperationRecorder()
    storage = Storage(tmp_path, recorder)
    storage.register("t", "g", 1)
    storage.commit("g", "t", 0, 5)
    recorder.fail_at = len(recorder.operations) + good_operations
    with pytest.raises(StoreError) as error:
        storage.commit("g", "t", 0, 9)
    assert error.value.code == "append_failed"
    assert recorder.operations[recorder.fail_at].kind == kind
    assert storage.groups.committed("g", "t", 0) == 5
    with pytest.raises(StoreError):  # that partition takes nothing until a restart
        storage.commit("g", "t", 0, 7)
    storage.close()
    replayed = plan_of(tmp_path).consumers
    assert replayed.groups["g"].offsets["t"][0] == 5
    assert replayed.failure is None


def test_the_internal_topic_does_not_grow_behind_a_failed_write(tmp_path: Path) -> None:
    """A key would move away from a record of unknown outcome that has its revision."""
    recorder = OperationRecorder()
    storage = Storage(tmp_path, recorder)
    for number in range(49):
        storage.register("t", f"g{number}", 1)
    failed = partition_of(offset_key("g0", "t"), 4)
    storage.commit("g0", "t", 0, 1)
    recorder.fail_at = len(recorder.operations)
    with pytest.raises(StoreError):
        storage.commit("g0", "t", 0, 9)
    name = next(n for n in map(str, range(99)) if partition_of(group_key(n), 4) != failed)
    storage.register("t", name, 1)
    assert (len(storage.groups), storage.groups.partitions) == (50, 4)
    storage.restart()
    storage.register("t", "next", 1)
    assert storage.groups.partitions == 5
    storage.close()


def test_registration_succeeds_if_the_internal_topic_cannot_grow(tmp_path: Path) -> None:
    recorder = OperationRecorder()
    storage = Storage(tmp_path, recorder)
    for number in range(49):
        storage.register("t", f"g{number}", 1)
    recorder.fail_at = len(recorder.operations) + 3  # behind the registration and its checksum
    assert storage.register("t", "fiftieth", 1)
    assert recorder.failed
    assert storage.storage.inner.lifecycle.group_steps.internal_topic_warning is not None
    assert (storage.groups.partitions, len(storage.groups.states)) == (4, 50)
    assert storage.commit("fiftieth", "t", 0, 1)
    storage.restart()
    assert len(storage.groups.states) == 50
    storage.close()


def test_a_deleted_topic_takes_its_groups_along(storage: Storage) -> None:
    storage.storage.create_topic("orders", {"partitions": 1})
    storage.register("orders", "exact", 1)
    storage.register("ord*", "pattern", 1)
    storage.register("other", "stays", 1)
    assert storage.groups.find_groups_using("orders") == ["exact"]
    storage.commit("pattern", "orders", 0, 1)
    storage.commit("pattern", "ordinals", 0, 1)
    assert storage.groups.find_groups_using("orders") == ["exact", "pattern"]
    assert storage.storage.delete_topic("orders")
    assert storage.groups.find_groups_using("orders") == []
    types = [json.loads(payload)["type"] for _, _, _, payload in storage.records()]
    assert types.count(TOMBSTONE) == 2
    storage.restart()
    assert set(storage.groups.states) == {"stays"}


def test_others_see_an_offset_when_it_is_durable(storage: Storage) -> None:
    """The next commit is judged by it at once."""
    storage.register("t", "g", 2)
    storage.commit("g", "t", 0, 5)

    async def commits() -> None:
        groups = storage.groups
        first = groups.commit("g", "t", [(0, 9)])
        assert groups.committed("g", "t", 0) == 5
        with pytest.raises(StoreError) as refused:
            groups.commit("g", "t", [(0, 7)])
        assert refused.value.code == "offset_regression"
        same = groups.commit("g", "t", [(0, 9)])
        assert (len(same.offsets), same.end) == (0, first.end), "it waits for the first one"
        other = groups.commit("g", "t", [(1, 1)])
        await first.durable()
        assert groups.committed("g", "t", 0) == 9
        await other.durable()

    storage.run(commits())
    assert storage.groups.states["g"].offsets == {"t": {0: 9, 1: 1}}


def test_commits_do_not_modify_the_startup_plan(storage: Storage) -> None:
    storage.register("t", "g", 1)
    storage.restart()
    replayed = storage.runtime.plan.consumers
    storage.commit("g", "t", 0, 1)
    storage.delete("g")
    assert replayed.groups["g"].offsets == {}
