"""Topics on disk: every step of create, grow, delete and truncate may fail or be the last."""

import json
import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from support.manifest_vectors import GOLDEN, VECTORS, definition_json, definition_of
from support.store_help import OperationRecorder, Topics, files, plan_of, refusal_of, tree_of

from cursus import layout
from cursus.catalogue import look_up_error
from cursus.catalogue.findings import FormatError
from cursus.formats.metadata import checkpoints
from cursus.formats.metadata import manifest as tm
from cursus.storage.errors import StoreError
from cursus.storage.metadata.manifest_store import TopicLimits

LOG = layout.segment_log(0, 0)


def create_orders(directory: Path) -> None:
    """Write the internal topic, and the topic "orders" with records in one of two partitions."""
    store = Topics(files(), str(directory))
    store.ensure_internal_topic()
    store.create("orders", {"partitions": 2})
    shutil.copy(GOLDEN / "manifest" / "blobs" / "orders_p0_0-1.log", directory / "orders" / LOG)


def manifest_of(directory: Path) -> dict[str, tm.TopicDefinition]:
    data = (directory / layout.MANIFEST).read_bytes()
    return {item.name: item for item in tm.decode(data).definitions}


# -- vectors -------------------------------------------------------------------------


@pytest.mark.parametrize("vector", VECTORS["canonical_saves"], ids=lambda v: str(v["name"]))
def test_a_save_is_byte_for_byte_that_of_the_vector(vector: dict[str, Any], tmp_path: Path) -> None:
    definitions = [definition_of(d) for d in vector["input_definitions"]]
    assert Topics(files(), str(tmp_path), definitions).save()
    expected = (GOLDEN / "manifest" / vector["file"]).read_bytes()
    assert tree_of(tmp_path) == {layout.MANIFEST: expected}
    assert (tmp_path / layout.MANIFEST).stat().st_mode & 0o777 == 0o600


#: A store holds each name once and forces the internal policy, so only the codec has these errors.
CODEC_ONLY = {"topic_duplicate", "internal_topic_contract_mismatch"}
REJECTED_SAVES = [
    vector
    for vector in VECTORS["rejected_saves"]
    if vector["code"] not in CODEC_ONLY and vector["name"] != "oversize"
]


def assert_save_is_rejected(
    directory: Path, definitions: list[tm.TopicDefinition], code: str
) -> None:
    with pytest.raises(FormatError) as error:
        Topics(files(), str(directory))._save({item.name: item for item in definitions})
    assert error.value.code == code
    assert tree_of(directory) == {}


@pytest.mark.parametrize("vector", REJECTED_SAVES, ids=lambda v: str(v["name"]))
def test_invalid_definition_is_not_saved(vector: dict[str, Any], tmp_path: Path) -> None:
    definitions = [definition_of(item) for item in vector["input_definitions"]]
    assert_save_is_rejected(tmp_path, definitions, vector["code"])


def test_oversize_manifest_is_not_saved(tmp_path: Path) -> None:
    """The vector "oversize" describes its input only in words."""
    policy = tm.Policy(read_acl=("x" * tm.MAX_BYTES,))
    definition = tm.TopicDefinition("a", 1, 1, 1, 1, policy=policy)
    assert_save_is_rejected(tmp_path, [definition], "manifest_too_large")


VALID_PATCHES = [vector for vector in VECTORS["definition_patches"] if "result" in vector]
INVALID_PATCHES = [vector for vector in VECTORS["definition_patches"] if "result" not in vector]


def open_before_patch(vector: dict[str, Any], directory: Path) -> Topics:
    if not vector["topic_exists"]:
        return Topics(files(), str(directory))
    current = definition_of(vector["current"])
    topic_dir = directory / current.name
    topic_dir.mkdir()
    for partition in range(current.partitions):
        (topic_dir / layout.segment_log(partition, 0)).touch()
    marker = checkpoints.encode_lifecycle_epoch(current.lifecycle_epoch)
    (topic_dir / layout.LIFECYCLE_EPOCH).write_bytes(marker)
    store = Topics(files(), str(directory), [current])
    store.save()
    return store


@pytest.mark.parametrize("vector", VALID_PATCHES, ids=lambda v: str(v["name"]))
def test_valid_patch_is_saved_in_the_manifest(vector: dict[str, Any], tmp_path: Path) -> None:
    name = vector["current"]["name"]
    expected = definition_json(definition_of(vector["result"]))
    change = open_before_patch(vector, tmp_path).create(name, vector["patch"])
    assert definition_json(change.definition) == expected
    assert definition_json(manifest_of(tmp_path)[name]) == expected
    assert refusal_of(tmp_path) is None


@pytest.mark.parametrize("vector", INVALID_PATCHES, ids=lambda v: str(v["name"]))
def test_invalid_patch_changes_no_file(vector: dict[str, Any], tmp_path: Path) -> None:
    store = open_before_patch(vector, tmp_path)
    before = tree_of(tmp_path)
    with pytest.raises(FormatError) as error:
        store.create(vector["current"]["name"], vector["patch"])
    assert error.value.code == vector["code"]
    assert tree_of(tmp_path) == before


# -- what each operation leaves -------------------------------------------------------


def test_order_of_file_operations_in_create_truncate_and_delete(tmp_path: Path) -> None:
    recorder = OperationRecorder()
    store = Topics(files(recorder), str(tmp_path))
    save = [
        "create __topic_metadata.json.tmp",
        "write __topic_metadata.json.tmp",
        "fsync __topic_metadata.json.tmp",
        "rename __topic_metadata.json",
        f"sync_directory {tmp_path.name}",
    ]
    store.create("orders", {"partitions": 2})
    assert recorder.kinds() == [
        "mkdir orders",
        f"sync_directory {tmp_path.name}",
        f"create {LOG}",
        f"create {layout.segment_log(1, 0)}",
        "sync_directory orders",
        *save,
    ]
    recorder.operations.clear()
    store.truncate("orders", 1)
    assert recorder.kinds() == [
        "create .cursus_lifecycle_epoch.tmp",
        "write .cursus_lifecycle_epoch.tmp",
        "fsync .cursus_lifecycle_epoch.tmp",
        "sync_directory orders",
        *save,
        f"unlink {LOG}",
        f"unlink {layout.segment_log(1, 0)}",
        "sync_directory orders",
        f"create {LOG}",
        f"create {layout.segment_log(1, 0)}",
        "sync_directory orders",
        "rename .cursus_lifecycle_epoch",
        "sync_directory orders",
    ]
    recorder.operations.clear()
    assert store.delete("orders")
    assert recorder.kinds() == [
        *save,
        f"unlink {LOG}",
        f"unlink {layout.segment_log(1, 0)}",
        "sync_directory orders",
        "unlink .cursus_lifecycle_epoch",
        "sync_directory orders",
        "rmdir orders",
        f"sync_directory {tmp_path.name}",
    ]


def test_revision_and_epoch_through_create_alter_truncate_and_delete(tmp_path: Path) -> None:
    store = Topics(files(), str(tmp_path))
    store.ensure_internal_topic()
    assert store.create("orders", {"partitions": 1}).opened == range(1)
    grown = store.create("orders", {"partitions": 3, "retention_hours": 24})
    assert (grown.created, grown.changed, grown.opened) == (False, True, range(1, 3))
    assert grown.definition.revision == 2
    assert not store.create("orders", {"partitions": 3}).changed
    assert store.alter("orders", {"min_in_sync_replicas": 2}).definition.revision == 3
    assert store.alter("orders", {"min_in_sync_replicas": 2}).definition.revision == 3
    assert store.alter("orders", {"min_in_sync_replicas": None}).definition.revision == 4
    emptied = store.truncate("orders", 4)
    assert (emptied.revision, emptied.lifecycle_epoch) == (5, 2)
    assert (tmp_path / "orders" / layout.LIFECYCLE_EPOCH).read_bytes() == b"2\n"
    assert manifest_of(tmp_path)["orders"] == store.definitions["orders"] == emptied
    assert plan_of(tmp_path).verdict == "starts_clean"
    assert store.delete("orders")
    assert not (tmp_path / "orders").exists()
    again = store.create("orders", {}).definition
    assert (again.revision, again.lifecycle_epoch, again.partitions) == (1, 1, 4)
    assert plan_of(tmp_path).verdict == "starts_clean"
    assert Topics.opened(tmp_path).definitions == store.definitions


def test_internal_topic_keeps_its_policy_and_cannot_be_deleted_or_truncated(tmp_path: Path) -> None:
    store = Topics(files(), str(tmp_path), defaults={"cleanup_policy": "delete"})
    made = store.create(layout.INTERNAL_TOPIC, {"event_sourcing": True, "retention_hours": 1})
    assert made.definition.policy == tm.INTERNAL_POLICY
    assert (made.definition.partitions, made.definition.event_sourcing) == (4, False)
    assert store.ensure_internal_topic(6).opened == range(4, 6)
    assert not store.ensure_internal_topic(5).opened
    for refused, code in (
        (lambda: store.delete(layout.INTERNAL_TOPIC), "internal_topic_delete_forbidden"),
        (lambda: store.truncate(layout.INTERNAL_TOPIC, 2), "internal_topic_truncate_forbidden"),
    ):
        with pytest.raises(StoreError) as error:
            refused()
        assert error.value.code == code
        assert look_up_error(code)


def test_a_manifest_with_another_internal_policy_is_not_rewritten_but_forced(
    tmp_path: Path,
) -> None:
    Topics(files(), str(tmp_path)).ensure_internal_topic()
    path = tmp_path / layout.MANIFEST
    weaker = path.read_bytes().replace(b'"compact"', b'"delete"')
    path.write_bytes(weaker)
    store = Topics.opened(tmp_path)
    assert store.definitions[layout.INTERNAL_TOPIC].policy == tm.INTERNAL_POLICY
    assert path.read_bytes() == weaker
    store.create("orders", {})
    assert manifest_of(tmp_path)[layout.INTERNAL_TOPIC].policy == tm.INTERNAL_POLICY


@pytest.mark.parametrize(
    ("request_", "code"),
    [
        (lambda s: s.create("a b", {}), "topic_name_invalid_character"),
        (lambda s: s.create("raft", {}), "topic_name_reserved_by_broker"),
        (lambda s: s.create("more", {"partitions": 9}), "topic_capacity_exceeded"),
        (lambda s: s.create("more", {"partitions": 7}), "topic_capacity_exceeded"),
        (lambda s: s.create("orders", {"partitions": 1}), "partitions_decrease_forbidden"),
        (lambda s: s.delete("nobody"), "topic_not_found"),
        (lambda s: s.truncate("nobody", 1), "topic_not_found"),
        (lambda s: s.truncate("orders", 2), "topic_revision_conflict"),
        (lambda s: s.remove_leftover("orders"), "topic_storage_declared"),
        (lambda s: s.alter("orders", {"min_in_sync_replicas": 9}), "min_in_sync_replicas_invalid"),
        (lambda s: s.resume_truncation("orders"), "topic_not_found"),
    ],
)
def test_refused_requests_change_nothing(
    request_: Callable[[Topics], object], code: str, tmp_path: Path
) -> None:
    create_orders(tmp_path)
    store = Topics.opened(tmp_path)
    store._limits = TopicLimits(max_partitions_per_topic=8, max_partitions=12)
    before = tree_of(tmp_path)
    with pytest.raises((StoreError, FormatError)) as error:
        request_(store)
    assert error.value.code == code
    assert look_up_error(code)
    assert tree_of(tmp_path) == before


# -- a failure of each step, the process lives on --------------------------------------

OPERATIONS: dict[str, Callable[[Topics], object]] = {
    "create": lambda s: s.create("more", {"partitions": 2}),
    "grow": lambda s: s.create("orders", {"partitions": 3}),
    "alter": lambda s: s.create("orders", {"retention_hours": 1}),
    "delete": lambda s: s.delete("orders"),
    "truncate": lambda s: s.truncate("orders", 1),
}


def every_failure(name: str, directory: Path, *, dead: bool) -> Any:
    """Run the operation with each of its steps failing, each in a directory of its own."""
    number = 0
    while True:
        place = directory / str(number)
        place.mkdir()
        create_orders(place)
        before = manifest_of(place)
        recorder = OperationRecorder(number, dead=dead)
        store = Topics.opened(place, recorder)
        error = None
        try:
            OPERATIONS[name](store)
        except StoreError as raised:
            error = raised
        if not recorder.failed:
            return
        yield place, store, error, before, recorder.operations[number]
        number += 1


@pytest.mark.slow
@pytest.mark.parametrize("name", OPERATIONS)
def test_an_error_leaves_memory_and_disk_agreed(name: str, tmp_path: Path) -> None:
    seen = 0
    for place, store, error, before, operation in every_failure(name, tmp_path, dead=False):
        seen += 1
        assert manifest_of(place) == dict(store.definitions), operation
        if error is not None and error.code != "topic_lifecycle_pending":
            assert dict(store.definitions) == before, operation
            assert plan_of(place).verdict == "starts_clean", operation
            assert not (place / layout.MANIFEST_TEMP).exists()
        if error is not None:
            OPERATIONS[name](store)  # the same request again succeeds
        for left in store.leftover_directories:
            assert store.remove_leftover(left), operation
        assert not store.truncating_topics
        assert plan_of(place).verdict == "starts_clean", operation
        assert Topics.opened(place).definitions == store.definitions
    assert seen >= 4


def test_a_lost_sync_after_the_rename_is_a_warning(tmp_path: Path) -> None:
    create_orders(tmp_path)
    recorder = OperationRecorder(4)
    store = Topics.opened(tmp_path, recorder)
    changed = store.create("orders", {"retention_hours": 1})
    assert recorder.operations[4].kind == "sync_directory"
    assert manifest_of(tmp_path)["orders"] == changed.definition
    assert store.durability_warning is not None
    assert store.durability_warnings == 1
    store.create("orders", {})
    assert store.durability_warning is None
    assert store.durability_warnings == 1


def test_delete_keeps_the_logs_if_the_manifest_is_not_durable(
    tmp_path: Path,
) -> None:
    create_orders(tmp_path)
    recorder = OperationRecorder(4)
    store = Topics.opened(tmp_path, recorder)
    assert not store.delete("orders")
    assert (tmp_path / "orders" / LOG).stat().st_size
    assert store.leftover_directories == {"orders"}
    assert store.remove_leftover("orders")
    assert not (tmp_path / "orders").exists()


# -- a crash at each step ----------------------------------------------------------------

#: What a start says to a crash inside an operation (docs/spec/README.md, decision 34), by
#: what it left.
ALLOWED = {
    "create": {None, "undeclared_persisted_topic"},
    "grow": {None, "declared_topic_partition_out_of_range"},
    "alter": {None},
    "delete": {None, "undeclared_persisted_topic"},
    "truncate": {None},
}


def remove_empty_partition(directory: Path) -> None:
    extra = directory / "orders" / layout.segment_log(2, 0)
    assert extra.stat().st_size == 0
    extra.unlink()


#: What docs/spec/manifest.md, section 5.3 tells the operator to do.
REMEDIES: dict[str, Callable[[Path], None]] = {
    "create": lambda directory: shutil.rmtree(directory / "more"),
    "grow": remove_empty_partition,
    "delete": lambda directory: shutil.rmtree(directory / "orders"),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", OPERATIONS)
def test_crash_in_a_topic_operation_has_a_documented_remedy(name: str, tmp_path: Path) -> None:
    refusal_codes = set()
    for place, _, _, before, operation in every_failure(name, tmp_path, dead=True):
        code = refusal_of(place)
        refusal_codes.add(code)
        assert code in ALLOWED[name], operation
        if code is not None:
            REMEDIES[name](place)
            assert refusal_of(place) is None, operation
        store = Topics.opened(place)
        store.sync_earlier_renames()
        for pending in store.truncating_topics:
            store.resume_truncation(pending)
        assert plan_of(place).verdict == "starts_clean", operation
        now = manifest_of(place)
        assert now.keys() <= {"__consumer_offsets", "orders", "more"}
        if now.get("orders") == before["orders"]:
            assert (place / "orders" / LOG).stat().st_size, operation
    assert refusal_codes == ALLOWED[name]


def test_a_resumed_truncation_that_crashes_is_resumed_again(tmp_path: Path) -> None:
    number = 0
    while True:
        place = tmp_path / str(number)
        place.mkdir()
        create_orders(place)
        with pytest.raises(StoreError):
            Topics.opened(place, OperationRecorder(9, dead=True)).truncate("orders", 1)
        recorder = OperationRecorder(number, dead=True)
        store = Topics.opened(place, recorder)
        assert store.truncating_topics == {"orders"}
        with suppress(StoreError):
            store.resume_truncation("orders")
        if not recorder.failed:
            break
        assert refusal_of(place) is None, recorder.operations[-1]
        again = Topics.opened(place)
        for name in again.truncating_topics:
            again.resume_truncation(name)
        assert (place / "orders" / LOG).stat().st_size == 0
        assert plan_of(place).verdict == "starts_clean"
        number += 1
    assert number >= 8


def test_a_truncation_that_is_not_sealed_is_pending(tmp_path: Path) -> None:
    create_orders(tmp_path)
    store = Topics.opened(tmp_path)
    store.decide_truncation("orders", 1)
    assert (tmp_path / "orders" / LOG).stat().st_size
    store.empty_truncating_topic("orders")
    assert not (tmp_path / "orders" / layout.LIFECYCLE_EPOCH).exists()
    with pytest.raises(StoreError) as error:
        store.create("orders", {})
    assert error.value.code == "topic_lifecycle_pending"
    assert Topics.opened(tmp_path).truncating_topics == {"orders"}
    with pytest.raises(StoreError) as error:
        store.truncate("orders", 2)
    assert error.value.code == "topic_revision_conflict"
    assert store.truncate("orders", 1).revision == 2
    assert plan_of(tmp_path).verdict == "starts_clean"


# -- what stands there already -----------------------------------------------------------


def test_what_a_deletion_left_is_cleared_by_the_next_creation(tmp_path: Path) -> None:
    create_orders(tmp_path)
    directory = tmp_path / "orders"
    (directory / layout.hwm_file_name(0)).write_bytes(b"500\n")
    (directory / layout.producers_file_name(0)).write_bytes(b"{}\n")
    (directory / layout.partition_lock(0)).touch()
    (directory / layout.LIFECYCLE_EPOCH).write_bytes(b"9\n")
    (directory / "partition_0").mkdir()
    (directory / "partition_0" / "partition_0_stream.idx").write_bytes(bytes(32))
    crashed = Topics.opened(tmp_path, OperationRecorder(8, dead=True))  # behind the logs
    assert not crashed.delete("orders")
    assert refusal_of(tmp_path) is None
    assert directory.exists()
    store = Topics.opened(tmp_path)
    store.create("orders", {"partitions": 1})
    assert {path.name for path in directory.iterdir()} == {LOG}
    assert store.truncate("orders", 1).lifecycle_epoch == 2


@pytest.mark.parametrize(
    "name",
    [
        LOG,
        layout.deleted_file_name(LOG),
        "partition_0/partition_0_snapshots.dat",
        "notes.txt",
        "partition_01_segment_0.log",
    ],
)
def test_create_refuses_a_directory_that_has_data(name: str, tmp_path: Path) -> None:
    store = Topics(files(), str(tmp_path))
    store.ensure_internal_topic()
    (tmp_path / "orders").mkdir()
    (tmp_path / "orders" / name).parent.mkdir(exist_ok=True)
    (tmp_path / "orders" / name).write_bytes(b"evidence")
    (tmp_path / "orders" / layout.hwm_file_name(0)).write_bytes(b"1\n")
    before = tree_of(tmp_path)
    with pytest.raises(StoreError) as error:
        store.create("orders", {})
    assert error.value.code == "topic_storage_without_definition"
    assert tree_of(tmp_path) == before


def test_delete_and_create_follow_no_symlink(tmp_path: Path) -> None:
    outside = tmp_path / "outside"
    outside.mkdir()
    (outside / "kept").write_bytes(b"x")
    log_dir = tmp_path / "log"
    log_dir.mkdir()
    create_orders(log_dir)
    store = Topics.opened(log_dir)
    (log_dir / "orders" / "link").symlink_to(outside)
    (log_dir / "orders" / "deep").mkdir()
    (log_dir / "orders" / "deep" / "link").symlink_to(outside)
    assert store.delete("orders")
    assert (outside / "kept").read_bytes() == b"x"
    (log_dir / "more").symlink_to(outside)
    with pytest.raises(StoreError):
        store.create("more", {})
    assert {path.name for path in outside.iterdir()} == {"kept"}


def test_the_written_manifest_is_what_the_reference_reads(tmp_path: Path) -> None:
    create_orders(tmp_path)
    document = json.loads((tmp_path / layout.MANIFEST).read_text("utf-8"))
    assert document["version"] == 3
    assert [item["name"] for item in document["topics"]] == ["__consumer_offsets", "orders"]
