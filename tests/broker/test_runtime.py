"""Storage on real directories: captures, cases, two processes, refusals that touch nothing."""

import asyncio
import errno
import json
import os
import shutil
import stat
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping
from dataclasses import fields, replace
from pathlib import Path
from typing import Any

import pytest
from msgspec import structs
from support.forks import Child

from cursus import layout
from cursus.broker.blocking import BlockingRuntime, BlockingStorage
from cursus.broker.machine import Machine, this_machine
from cursus.broker.settings import Settings
from cursus.catalogue.findings import FormatError
from cursus.evidence.directory import LogDirectory
from cursus.formats import timestamps
from cursus.formats.metadata import journal as tj
from cursus.formats.record import Record, encode_frame
from cursus.replay.plan import Plan
from cursus.replay.startup import plan
from cursus.storage.disk.durable import Operation, real_file_system
from cursus.storage.disk.locks import StorageLockedError
from cursus.storage.errors import StoreError
from cursus.storage.log_settings import LogSettings
from inspect_db import fixtures

ROOT = Path(__file__).resolve().parents[2] / "fixtures"
FIXTURES = {item.name: item for item in fixtures.find(ROOT)}
NOBODY = 65534
#: What the cases call a start, in the words of the verdict.
EFFECTS = {"starts": "starts_clean"}

HOLD = """
import sys
from cursus.broker.blocking import BlockingRuntime
runtime = BlockingRuntime.start(sys.argv[1])
print(runtime.diagnostics.code if runtime.diagnostics else "running", flush=True)
sys.stdin.read()
runtime.close()
"""


def at_the_time_of(case: Mapping[str, Any]) -> Machine:
    """This machine, with the clock of the case."""
    if "as_of" not in case:
        return this_machine()
    now = timestamps.parse(case["as_of"]) - timestamps.from_unix_ns(0)
    return replace(this_machine(), now_ns=lambda: now)


def settings_of(case: Mapping[str, Any]) -> Settings:
    names = {field.name for field in fields(LogSettings)}
    log_settings = {key: value for key, value in case.get("settings", {}).items() if key in names}
    return Settings(log=LogSettings(**log_settings))


def tree(log_dir: Path) -> dict[str, tuple[object, ...]]:
    """Every entry as it stands, the lock file of the directory left out."""
    entries: dict[str, tuple[object, ...]] = {}
    for folder, folders, files in os.walk(log_dir):
        for name in [*folders, *files]:
            path = Path(folder, name)
            status = path.lstat()
            where = str(path.relative_to(log_dir))
            if where == layout.LOG_DIR_LOCK:
                continue
            if stat.S_ISREG(status.st_mode):
                # The index of an active segment is cut and filled up at each opening.
                moment = 0 if name.endswith(".index") else status.st_mtime_ns
                entries[where] = (status.st_mode, moment, path.read_bytes())
            else:
                entries[where] = (status.st_mode,)
    return entries


def plan_startup(log_dir: Path, machine: Machine, settings: Settings | None = None) -> Plan:
    config = (settings or Settings()).startup
    with LogDirectory.at(str(log_dir), holds_lock=True) as evidence:
        return plan(evidence, config, machine.moment())


@pytest.fixture
def log_dir(tmp_path: Path, request: pytest.FixtureRequest) -> Path:
    return fixtures.materialise(FIXTURES[request.param], tmp_path)


def cases(*wanted: str) -> list[Any]:
    """Fixtures whose ground truth is one of these effects."""
    return [
        pytest.param(name, name, id=name)
        for name, item in FIXTURES.items()
        if item.case["broker"]["effect"] in wanted
    ]


# -- cases and captures ----------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.sample(every=1)
@pytest.mark.parametrize(("log_dir", "name"), cases("refuses"), indirect=["log_dir"])
def test_a_directory_that_refuses_is_left_as_it_was(log_dir: Path, name: str) -> None:
    case = FIXTURES[name].case
    predicted = plan_startup(log_dir, at_the_time_of(case))
    before, truth = tree(log_dir), case["broker"]
    with BlockingRuntime.start(str(log_dir), settings_of(case), at_the_time_of(case)) as runtime:
        assert not runtime.ready
        diagnostics = runtime.diagnostics
        assert diagnostics is not None
        assert (diagnostics.step, diagnostics.path) == (truth["step"], truth["path"])
        # The plan is held to codes and positions of the ground truth by test_fixtures.
        first = predicted.first_refusal
        assert first is not None
        assert (diagnostics.code, diagnostics.position) == (first.code, first.position)
        assert diagnostics.reason
        assert diagnostics.action
        with pytest.raises(StorageLockedError):
            BlockingRuntime.start(str(log_dir))
    assert tree(log_dir) == before


@pytest.mark.slow
@pytest.mark.parametrize(
    ("log_dir", "name"),
    cases("starts", "starts_with_repairs", "starts_with_damage"),
    indirect=["log_dir"],
)
def test_startup_makes_the_planned_repairs_and_a_restart_changes_nothing(
    log_dir: Path, name: str
) -> None:
    case = FIXTURES[name].case
    machine, settings = at_the_time_of(case), settings_of(case)
    predicted = plan_startup(log_dir, machine, settings)
    before, effect = tree(log_dir), case["broker"]["effect"]
    with BlockingRuntime.start(str(log_dir), settings, machine) as runtime:
        assert runtime.diagnostics is None
        assert runtime.plan.verdict == predicted.verdict == EFFECTS.get(effect, effect)
        assert runtime.plan.actions == predicted.actions
    for repair in case["broker"].get("repairs", ()):
        whole, at = before[repair["path"]][2], repair["position"]
        repaired = (log_dir / repair["path"]).read_bytes()
        assert isinstance(whole, bytes)
        assert repaired[:at] == whole[:at]
        assert not repaired[at:].startswith(whole[at:]), "the torn tail is still there"
    after = tree(log_dir)
    gone = {path for path in before.keys() - after.keys() if path.endswith(".log")}
    assert not gone, "a start removed a log"
    again = plan_startup(log_dir, machine, settings)
    assert again.actions == ()
    assert again.verdict in {"starts_clean", "starts_with_damage"}
    with BlockingRuntime.start(str(log_dir), settings, machine) as runtime:
        assert runtime.ready
    assert tree(log_dir) == after, "the second start changed something"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("log_dir", "name"),
    [(name, name) for name in ("small-healthy", "shop-healthy", "shop-killed")],
    indirect=["log_dir"],
)
def test_a_capture_is_read_back_whole(log_dir: Path, name: str) -> None:
    """Every record byte for byte; groups, offsets, transactions, producers, aggregates."""
    case = FIXTURES[name].case
    expected = json.loads((ROOT / name / "expected.json").read_text("utf-8"))
    logs = {path: path.read_bytes() for path in log_dir.rglob("*.log")}
    with BlockingRuntime.start(str(log_dir), settings_of(case), at_the_time_of(case)) as runtime:
        storage = runtime.storage
        assert storage is not None, runtime.diagnostics
        assert storage.topics.keys() == expected["topics"].keys()
        committing = {
            key for key, item in expected["transactions"].items() if item["state"] == "committing"
        }
        for topic, facts in expected["topics"].items():
            definition = storage.topics[topic]
            assert definition.partitions == len(facts["partitions"])
            for field in ("revision", "lifecycle_epoch", "idempotent", "event_sourcing"):
                assert getattr(definition, field) == facts["definition"][field]
            for truth in facts["partitions"]:
                _check_partition(storage, topic, truth, log_dir, logs, committing)
        _check_groups(storage, expected)
        _check_transactions(storage, expected)


def _check_partition(
    storage: BlockingStorage,
    topic: str,
    truth: Mapping[str, Any],
    log_dir: Path,
    logs: Mapping[Path, bytes],
    committing: set[str],
) -> None:
    partition = truth["partition"]
    log = storage.partition(topic, partition)
    assert log.log_start == truth["log_start_base"]
    stored = list(log.records())
    captured = [record for record in stored if record.offset < truth["log_end"]]
    added_at_startup = stored[len(captured) :]
    assert len(captured) == truth["records"]
    files = [
        logs[log_dir / topic / layout.segment_log(partition, item["base_offset"])][: item["bytes"]]
        for item in truth["segments"]
    ]
    assert b"".join(map(encode_frame, captured)) == b"".join(files)
    for record in added_at_startup:
        assert record.transactional_id.decode() in committing
    if not added_at_startup:
        assert log.leo == log.hwm == truth["log_end"]
    states = storage.producers(topic, partition).state
    for producer, item in truth["producers_after_start"].items():
        assert (states[producer].epoch, states[producer].sequence) == (item["epoch"], item["seq"])
    if truth.get("stream_files"):
        aggregates = storage.aggregates(topic, partition)
        for key, version in truth["streams"].items():
            assert aggregates.version(key.encode()) == version
            assert len(aggregates.offsets(key.encode(), 1)) == version
        for key, item in truth["latest_snapshots"].items():
            snapshot = aggregates.snapshot(key.encode())
            assert snapshot is not None
            assert (snapshot[0], len(snapshot[1])) == (item["version"], item["payload_bytes"])


def _check_groups(storage: BlockingStorage, expected: Mapping[str, Any]) -> None:
    live = {k: v for k, v in expected["consumer_groups"].items() if v["state"] == "live"}
    assert storage.groups.keys() == live.keys()
    for name, truth in expected["consumer_groups"].items():
        assert storage.group_epoch(name) == truth["epoch"]
    for name, truth in live.items():
        group = storage.groups[name]
        assert (group.topic, group.partition_count) == (truth["topic"], truth["partition_count"])
        committed = {
            topic: {int(p): offset for p, offset in items.items()}
            for topic, items in truth["committed"].items()
        }
        assert group.offsets == committed
        assert group.revisions == truth["revisions"]


def _check_transactions(storage: BlockingStorage, expected: Mapping[str, Any]) -> None:
    assert storage.transactions.keys() == expected["transactions"].keys()
    for name, truth in expected["transactions"].items():
        state = storage.transactions[name]
        assert (state.epoch, state.producer, state.expired) == (
            truth["epoch"],
            truth["producer"],
            truth["expired"],
        )
        if truth["state"] == "committing":
            assert (state.state, state.revision) == ("committed", truth["revision"] + 1)
        else:
            assert (state.state, state.revision) == (truth["state"], truth["revision"])


@pytest.mark.parametrize("name", [case.values[1] for case in cases("undetermined")])
def test_unreadable_file_leads_to_diagnostics_mode(name: str) -> None:
    if os.geteuid() != 0:
        pytest.skip("this account cannot become another one; as root everything may be read")
    with tempfile.TemporaryDirectory() as folder:
        Path(folder).chmod(0o755)
        log_dir = fixtures.materialise(FIXTURES[name], Path(folder))
        for path in [log_dir, *log_dir.rglob("*")]:
            if path.is_dir() or path.stat().st_mode & 0o400:  # what is closed stays closed
                os.chown(path, NOBODY, NOBODY)

        def start_as_nobody() -> object:
            os.setgroups([])
            os.setgid(NOBODY)
            os.setuid(NOBODY)
            return BlockingRuntime.start(str(log_dir)).diagnostics

        with Child(start_as_nobody) as child:
            assert child().code == FIXTURES[name].case["broker"]["code"]


# -- two processes ---------------------------------------------------------------------------


def _hold(log_dir: Path) -> tuple[subprocess.Popen[str], str]:
    process = subprocess.Popen(
        [sys.executable, "-c", HOLD, str(log_dir)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    assert process.stdout is not None
    return process, process.stdout.readline().strip()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("log_dir", "state", "ready"),
    [("small-healthy", "running", True), ("empty-manifest", "manifest_json_invalid", False)],
    indirect=["log_dir"],
)
def test_a_second_process_is_refused_at_once(log_dir: Path, state: str, ready: bool) -> None:
    first, printed = _hold(log_dir)
    try:
        assert printed == state
        before = tree(log_dir)
        with pytest.raises(StorageLockedError) as refused:
            BlockingRuntime.start(str(log_dir))
        assert refused.value.code == "storage_locked"
        second = subprocess.run(
            [sys.executable, "-c", HOLD, str(log_dir)], capture_output=True, text=True, check=False
        )
        assert second.returncode != 0
        assert "StorageLockedError" in second.stderr
        assert tree(log_dir) == before
    finally:
        first.communicate("")
    assert first.returncode == 0
    with BlockingRuntime.start(str(log_dir)) as runtime:
        assert runtime.ready is ready


@pytest.mark.slow
@pytest.mark.parametrize("log_dir", ["small-healthy"], indirect=True)
def test_the_lock_of_a_killed_process_is_free(log_dir: Path) -> None:
    first, printed = _hold(log_dir)
    assert printed == "running"
    first.kill()
    first.communicate()
    with BlockingRuntime.start(str(log_dir)) as runtime:
        assert runtime.ready


# -- what goes wrong while a start acts ---------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("log_dir", ["shop-killed"], indirect=True)
def test_a_start_whose_repair_fails_ends_in_diagnostics_and_the_next_one_goes_on(
    log_dir: Path,
) -> None:
    """The cut of a torn tail meets an error; nothing of the log is lost by that."""

    def full(operation: Operation) -> None:
        if operation.kind == "truncate" and operation.path.endswith(".log"):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), operation.path)

    case = FIXTURES["shop-killed"].case
    machine = at_the_time_of(case)
    logs = {path: path.read_bytes() for path in log_dir.rglob("*.log")}
    failing = replace(machine, files=real_file_system(full))
    with BlockingRuntime.start(str(log_dir), settings_of(case), failing) as runtime:
        assert runtime.diagnostics is not None
        assert runtime.diagnostics.step == 2
        assert "No space left" in runtime.diagnostics.reason
    assert {path: path.read_bytes() for path in log_dir.rglob("*.log")} == logs
    with BlockingRuntime.start(str(log_dir), settings_of(case), machine) as runtime:
        assert runtime.ready


def test_a_fresh_directory_has_the_internal_topic_and_an_empty_journal(tmp_path: Path) -> None:
    log_dir = tmp_path / "not" / "there"
    with BlockingRuntime.start(str(log_dir)) as runtime:
        assert runtime.storage is not None
        assert runtime.storage.topics.keys() == {layout.INTERNAL_TOPIC}
    assert stat.S_IMODE(log_dir.stat().st_mode) & 0o777 == 0o750 & ~_umask()
    assert (log_dir / layout.JOURNAL).stat().st_size == 0
    assert plan_startup(log_dir, this_machine()).verdict == "starts_clean"


def test_a_lock_that_is_no_file_refuses_before_everything_else(tmp_path: Path) -> None:
    (tmp_path / layout.LOG_DIR_LOCK).mkdir()
    with BlockingRuntime.start(str(tmp_path)) as runtime:
        assert runtime.diagnostics is not None
        assert (runtime.diagnostics.step, runtime.diagnostics.code) == (1, "not_regular_file")
    assert [path.name for path in tmp_path.iterdir()] == [layout.LOG_DIR_LOCK]


def test_an_internal_topic_of_two_partitions_is_grown_as_foreseen(tmp_path: Path) -> None:
    BlockingRuntime.start(str(tmp_path)).close()
    manifest = tmp_path / layout.MANIFEST
    manifest.write_text(manifest.read_text().replace('"partitions": 4', '"partitions": 2'))
    for path in (tmp_path / layout.INTERNAL_TOPIC).glob("partition_[23]*"):
        path.unlink()
    predicted = plan_startup(tmp_path, this_machine())
    assert [action.kind for action in predicted.actions] == ["grow_internal_topic"]
    with BlockingRuntime.start(str(tmp_path)) as runtime:
        assert runtime.storage is not None
        assert runtime.storage.topics[layout.INTERNAL_TOPIC].partitions == 4
    assert plan_startup(tmp_path, this_machine()).actions == ()


def test_a_link_to_the_directory_is_accepted(tmp_path: Path) -> None:
    (tmp_path / "there").mkdir()
    (tmp_path / "link").symlink_to(tmp_path / "there")
    with BlockingRuntime.start(str(tmp_path / "link")) as runtime:
        assert runtime.ready
        with pytest.raises(StorageLockedError):
            BlockingRuntime.start(str(tmp_path / "there"))


def _umask() -> int:
    value = os.umask(0)
    os.umask(value)
    return value


def test_operations_that_are_refused_change_nothing(tmp_path: Path) -> None:
    with BlockingRuntime.start(str(tmp_path)) as runtime:
        storage = runtime.storage
        assert storage is not None
        storage.create_topic("orders", {"partitions": 1})
        storage.create_topic("once", {"partitions": 1, "idempotent": True})
        storage.register_group("g", "orders", 1)
        storage.commit_offsets("g", "orders", {0: 4})
        refused = {
            "internal_topic_write_forbidden": lambda: storage.publish(
                layout.INTERNAL_TOPIC, 0, [Record()]
            ),
            "internal_topic_delete_forbidden": lambda: storage.delete_topic(layout.INTERNAL_TOPIC),
            "topic_not_found": lambda: storage.publish("nothing", 0, [Record()]),
            "offset_regression": lambda: storage.commit_offsets("g", "orders", {0: 3}),
            "topic_mismatch": lambda: storage.register_group("g", "other", 1),
            "event_sourcing_required": lambda: storage.aggregates("orders", 0),
            "first_sequence_not_one": lambda: storage.publish(
                "once", 0, [Record(producer_id=b"p", sequence=2)]
            ),
        }
        before = tree(tmp_path)
        for code, act in refused.items():
            with pytest.raises(StoreError) as caught:
                act()
            assert caught.value.code == code
        assert tree(tmp_path) == before


def test_a_group_that_outlived_its_topic_blocks_a_new_one_of_that_name(tmp_path: Path) -> None:
    """A crash between the manifest and the tombstones leaves such a group."""
    with BlockingRuntime.start(str(tmp_path)) as runtime:
        assert runtime.storage is not None
        runtime.storage.create_topic("orders", {"partitions": 1})
        runtime.storage.register_group("g", "orders", 1)
        runtime.storage.create_topic("other", {"partitions": 1})
        manifest = runtime.storage.inner.lifecycle.manifest
        manifest.undeclare("other")
        manifest.remove_leftover("other")
        manifest.undeclare("orders")
        manifest.remove_leftover("orders")
    with BlockingRuntime.start(str(tmp_path)) as runtime:
        storage = runtime.storage
        assert storage is not None
        with pytest.raises(StoreError) as refused:
            storage.create_topic("orders", {"partitions": 1})
        assert refused.value.code == "topic_lifecycle_cleanup_pending"
        storage.delete_group("g")
        storage.create_topic("orders", {"partitions": 1})


def decide(storage: BlockingStorage, epoch: int) -> None:
    """A transaction with one record for ``orders``, decided and not carried out."""
    moment = timestamps.parse("2026-09-01T00:00:00Z")
    message = tj.Message(producer_id="txn-pay", sequence=1, epoch=epoch, transactional_id="pay")
    values = {
        "id": "pay",
        "producer": "txn-pay",
        "epoch": epoch,
        "messages": [tj.StagedRecord("orders", 0, message)],
        "created_at": moment,
        "updated_at": moment,
    }
    storage.journal_append({**values, "state": "open", "revision": 3 * epoch + 1})
    storage.journal_append({**values, "state": "committing", "revision": 3 * epoch + 2})


def decide_offsets(storage: BlockingStorage, group: str, topic: str) -> None:
    """A transaction with one offset of a group, decided and not carried out."""
    moment = timestamps.parse("2026-09-01T00:00:00Z")
    item = tj.StagedOffset(
        topic=topic,
        group=group,
        member="",
        generation=0,
        partition=0,
        offset=7,
        registration_epoch=storage.groups[group].epoch,
    )
    values = {
        "id": "pay",
        "producer": "txn-pay",
        "offsets": [item],
        "created_at": moment,
        "updated_at": moment,
    }
    storage.journal_append({**values, "state": "open", "revision": 1})
    storage.journal_append({**values, "state": "committing", "revision": 2})


@pytest.mark.parametrize(
    ("remove_group", "code", "path"),
    [
        (lambda storage: storage.delete_group("all"), "group_referenced", "__consumer_offsets"),
        (lambda storage: storage.delete_topic("ordinary"), "topic_referenced", "ordinary"),
        (lambda storage: storage.truncate_topic("ordinary", 1), "topic_referenced", "ordinary"),
    ],
    ids=["delete_group", "delete_topic", "truncate_topic"],
)
def test_a_group_of_a_decided_commit_is_not_deleted(
    remove_group: Callable[[BlockingStorage], object], code: str, path: str, tmp_path: Path
) -> None:
    """Without the group, no later startup could finish the commit."""
    with BlockingRuntime.start(str(tmp_path)) as runtime:
        storage = runtime.storage
        assert storage is not None
        for topic in ("orders", "ordinary", "others"):
            storage.create_topic(topic, {"partitions": 1})
        storage.register_group("all", "ord*", 1)
        storage.register_group("unconcerned", "others", 1)
        storage.commit_offsets("all", "ordinary", {0: 1})
        decide_offsets(storage, "all", "orders")

        with pytest.raises(StoreError) as refused:
            remove_group(storage)
        assert (refused.value.code, refused.value.path) == (code, path)
        assert {"all", "unconcerned"} <= set(storage.groups)
        assert "ordinary" in storage.topics
        storage.delete_group("unconcerned")
        storage.delete_topic("others")
    with BlockingRuntime.start(str(tmp_path)) as runtime:
        storage = runtime.storage
        assert storage is not None, runtime.diagnostics
        assert storage.groups["all"].offsets["orders"] == {0: 7}
        assert storage.transactions["pay"].state == "committed"


def test_commit_during_another_publish_keeps_its_producer_sequence(tmp_path: Path) -> None:
    """A commit is carried out while a batch of somebody else is on its way to the disk."""
    with BlockingRuntime.start(str(tmp_path)) as runtime:
        storage = runtime.storage
        assert storage is not None
        storage.create_topic("orders", {"partitions": 1, "idempotent": True})
        decide(storage, 0)
        storage.finish_transaction("pay")
        decide(storage, 1)

        async def beside() -> None:
            inner = storage.inner
            record = Record(payload=b"x", producer_id=b"desk", sequence=1)
            published = inner.publish("orders", 0, [record])
            await asyncio.gather(inner.transactions.finish("pay"), published.durable())

        storage.run(beside())
        log = storage.partition("orders", 0)
        producer_prefixes = [record.producer_id[:4] for record in log.records()]
        assert sorted(producer_prefixes) == [b"desk"] + [b"txn-"] * 4
        again = Record(producer_id=b"txn-pay", sequence=1, epoch=1)
        assert not storage.publish("orders", 0, [again])
        assert log.leo == 5


IDEMPOTENT = {"partitions": 1, "idempotent": True}


async def truncate_orders(lifecycle: Any) -> None:
    await lifecycle.truncate_topic("orders", 1)


async def recreate_orders(lifecycle: Any) -> None:
    await lifecycle.delete_topic("orders")
    await lifecycle.create_topic("orders", IDEMPOTENT)


@pytest.mark.parametrize("empty_topic", [truncate_orders, recreate_orders])
def test_truncated_or_recreated_topic_forgets_the_sequence_of_a_batch_in_flight(
    tmp_path: Path, empty_topic: Callable[[Any], Any]
) -> None:
    """The topic is emptied between the write of a batch and its acknowledgement."""
    record = Record(payload=b"x", producer_id=b"desk", sequence=1)
    with BlockingRuntime.start(str(tmp_path)) as runtime:
        storage = runtime.storage
        assert storage is not None
        storage.create_topic("orders", IDEMPOTENT)

        async def meanwhile() -> None:
            published = storage.inner.publish("orders", 0, [record])
            await empty_topic(storage.inner.lifecycle)
            assert await published.durable() == range(1), "it was answered before its log closed"

        storage.run(meanwhile())
    with BlockingRuntime.start(str(tmp_path)) as runtime:
        assert runtime.storage is not None
        assert runtime.storage.publish("orders", 0, [record]) == range(1), "not a duplicate"


def test_an_empty_batch_waits_for_the_records_before_it(tmp_path: Path) -> None:
    with BlockingRuntime.start(str(tmp_path)) as runtime:
        storage = runtime.storage
        assert storage is not None
        storage.create_topic("orders", {"partitions": 1})

        async def both() -> None:
            ends = [storage.inner.publish("orders", 0, batch).end for batch in ([Record()], [])]
            assert ends == [1, 1]

        storage.run(both())


def test_publish_and_commit_are_refused_during_topic_deletion(tmp_path: Path) -> None:
    """From the first moment of its deletion; others are used as before."""
    outcomes: list[str] = []
    with BlockingRuntime.start(str(tmp_path)) as runtime:
        storage = runtime.storage
        assert storage is not None
        for name in ("carts", "orders"):
            storage.create_topic(name, {"partitions": 1, "event_sourcing": True})
        storage.register_group("g", "carts", 1)

        async def meanwhile() -> None:
            inner = storage.inner
            gone = asyncio.ensure_future(inner.lifecycle.delete_topic("carts"))
            while not gone.done():
                await asyncio.sleep(0)
                for ask in (
                    lambda: inner.publish("carts", 0, [Record()]),
                    lambda: inner.commit_offsets("g", "carts", {0: 1}),
                ):
                    try:
                        accepted = ask()
                    except StoreError as error:
                        outcomes.append(error.code)
                    else:
                        await accepted.durable()
                await inner.publish("orders", 0, [Record()]).durable()

        storage.run(meanwhile())
    assert set(outcomes) >= {"topic_lifecycle_in_progress"}
    assert set(outcomes) <= {"topic_lifecycle_in_progress", "topic_not_found", "group_not_found"}


def test_an_event_that_is_published_counts_in_its_aggregate(tmp_path: Path) -> None:
    """By an ordinary publish, and by the commit of a transaction: the log is the truth."""
    with BlockingRuntime.start(str(tmp_path)) as runtime:
        storage = runtime.storage
        assert storage is not None
        storage.create_topic("carts", {"partitions": 1, "event_sourcing": True})
        assert storage.append_event("carts", 0, Record(key=b"c", aggregate_version=1)) == 0
        storage.publish("carts", 0, [Record(key=b"c", aggregate_version=2)])
        with pytest.raises(StoreError) as refused:
            storage.append_event("carts", 0, Record(key=b"c", aggregate_version=2))
        assert refused.value.code == "version_conflict"

        async def decided() -> None:
            partition = storage.inner.topics.partition("carts", 0)
            record = Record(key=b"c", aggregate_version=3)
            await partition.add_transactional([record]).durable()

        storage.run(decided())
        assert storage.append_event("carts", 0, Record(key=b"c", aggregate_version=4)) == 3
        assert storage.aggregates("carts", 0).version(b"c") == 4
    with BlockingRuntime.start(str(tmp_path)) as runtime:
        assert runtime.storage is not None
        assert runtime.plan.actions == (), "the index beside the log is up to date"
        assert runtime.storage.aggregates("carts", 0).version(b"c") == 4


def test_an_event_under_a_sequence_that_was_used_is_refused(tmp_path: Path) -> None:
    with BlockingRuntime.start(str(tmp_path)) as runtime:
        storage = runtime.storage
        assert storage is not None
        topic_settings = {"partitions": 1, "event_sourcing": True, "idempotent": True}
        storage.create_topic("carts", topic_settings)
        first = Record(key=b"c", aggregate_version=1, producer_id=b"desk", sequence=1)
        assert storage.append_event("carts", 0, first) == 0
        with pytest.raises(StoreError) as refused:
            storage.append_event("carts", 0, structs.replace(first, aggregate_version=2))
        assert refused.value.code == "event_sequence_used"
        assert storage.aggregates("carts", 0).version(b"c") == 1
        assert storage.partition("carts", 0).leo == 1


def test_a_producer_is_remembered_when_retention_takes_its_records(tmp_path: Path) -> None:
    """A process that is killed right after a retention pass has written no other checkpoint."""
    topic_settings = {"partitions": 1, "idempotent": True, "retention_bytes": 1}
    record = Record(payload=b"x", producer_id=b"desk", sequence=1)
    with BlockingRuntime.start(str(tmp_path / "log")) as runtime:
        storage = runtime.storage
        assert storage is not None
        storage.create_topic("orders", topic_settings)
        assert storage.publish("orders", 0, [record]) == range(1)
        storage.partition("orders", 0).roll()
        storage.publish("orders", 0, [Record(producer_id=b"other", sequence=1)])
        assert storage.retain("orders", 0).removed == (0,)
        shutil.copytree(tmp_path / "log", tmp_path / "as killed")
    with BlockingRuntime.start(str(tmp_path / "as killed")) as runtime:
        assert runtime.storage is not None
        assert not runtime.storage.publish("orders", 0, [record]), "it was there before"


def test_retention_waits_for_a_checkpoint_that_cannot_be_written(tmp_path: Path) -> None:
    refused = False

    def observer(operation: Operation) -> None:
        if refused and ".producers" in operation.path:
            raise OSError(errno.ENOSPC, "no space", operation.path)

    machine = this_machine(real_file_system(observer))
    with BlockingRuntime.start(str(tmp_path), machine=machine) as runtime:
        storage = runtime.storage
        assert storage is not None
        storage.create_topic("orders", {"partitions": 1, "retention_bytes": 1})
        storage.publish("orders", 0, [Record(producer_id=b"desk", sequence=1)])
        storage.partition("orders", 0).roll()
        refused = True
        assert storage.retain("orders", 0).skipped_reason == "checkpoint_not_written"
        refused = False
        assert storage.retain("orders", 0).removed == (0,)


def test_retention_removes_nothing_from_an_event_sourcing_topic(tmp_path: Path) -> None:
    """docs/spec/manifest.md, section 2.4: an aggregate is built from all of its events."""
    log = LogSettings(log_segment_bytes=1024, log_retention_hours=1, log_retention_bytes=1)
    years = replace(this_machine(), now_ns=lambda: time.time_ns() + 10**17)
    with BlockingRuntime.start(str(tmp_path), Settings(log=log), years) as runtime:
        storage = runtime.storage
        assert storage is not None
        for name, events in (("carts", True), ("orders", False)):
            storage.create_topic(name, {"partitions": 1, "event_sourcing": events})
            for version in range(1, 13):
                event = Record(key=b"c", aggregate_version=version, payload=bytes(300))
                storage.publish(name, 0, [event])
        assert storage.retain("orders", 0).removed
        assert storage.retain("carts", 0).removed == ()
        assert len(list(storage.partition("carts", 0).records())) == 12


# -- transactions that clients and restored files meet ------------------------------------------


def staged_record(topic: str, number: int) -> tj.StagedRecord:
    message = tj.Message(producer_id="txn-a", sequence=number, payload=f"p{number}")
    return tj.StagedRecord(topic, 0, message)


def decided(epoch: int = 0, **more: Any) -> dict[str, Any]:
    moment = this_machine().moment()
    return {
        "id": "a",
        "producer": "txn-a",
        "epoch": epoch,
        "revision": 3,
        "state": "committing",
        "messages": [staged_record("orders", 1)],
        "created_at": moment,
        "updated_at": moment,
        **more,
    }


def count_commit_markers(storage: BlockingStorage) -> int:
    stored = storage.partition("orders", 0).records()
    return sum(1 for record in stored if record.transaction_marker == b"commit")


def test_producer_id_of_a_transaction_marker_is_reserved(tmp_path: Path) -> None:
    """docs/spec/README.md, decision 60; an older build let it in."""
    marker = Record(producer_id=b"txn-marker:a:commit", sequence=1, payload=b"x")
    with BlockingRuntime.start(str(tmp_path)) as runtime:
        storage = runtime.storage
        assert storage is not None
        storage.create_topic("orders", {"partitions": 1})
        with pytest.raises(StoreError) as refused:
            storage.publish("orders", 0, [marker])
        assert refused.value.code == "invalid_producer_id"
        storage.partition("orders", 0).append(marker)
    with BlockingRuntime.start(str(tmp_path)) as runtime:
        storage = runtime.storage
        assert storage is not None
        storage.journal_append(decided())
        storage.finish_transaction("a")
        assert count_commit_markers(storage) == 1


def test_require_possible_commit_rejects_bad_topics_and_the_last_revision(tmp_path: Path) -> None:
    with BlockingRuntime.start(str(tmp_path)) as runtime:
        storage = runtime.storage
        assert storage is not None
        storage.create_topic("orders", {"partitions": 1})
        storage.require_possible_commit(decided())
        for more, code in (
            ({"messages": [staged_record("bills", 1)]}, "txn_reference_missing"),
            (
                {"messages": [staged_record("__consumer_offsets", 1)]},
                "txn_internal_topic_reference",
            ),
            ({"revision": 2**64 - 1}, "counter_exhausted"),
        ):
            with pytest.raises((StoreError, FormatError)) as refused:
                storage.require_possible_commit(decided(**more))
            assert refused.value.code == code
        assert count_commit_markers(storage) == 0


def test_the_next_epoch_is_above_those_of_the_logs(tmp_path: Path) -> None:
    """docs/spec/README.md, decision 41: the journal is gone, or older than the logs."""
    with BlockingRuntime.start(str(tmp_path)) as runtime:
        storage = runtime.storage
        assert storage is not None
        storage.create_topic("orders", {"partitions": 1})
        assert storage.next_transaction_epoch("a") == 0
        storage.journal_append(decided(epoch=4))
        storage.finish_transaction("a")
        assert storage.next_transaction_epoch("a") == 5
    (tmp_path / layout.JOURNAL).unlink()
    with BlockingRuntime.start(str(tmp_path)) as runtime:
        storage = runtime.storage
        assert storage is not None
        assert runtime.plan.verdict == "starts_with_damage"
        assert storage.next_transaction_epoch("a") == 5
