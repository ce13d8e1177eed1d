"""Programs that use the Python names of an earlier release still do what they did."""

import asyncio
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from importlib import import_module
from pkgutil import resolve_name
from unittest.mock import MagicMock, create_autospec, patch

import pytest
from msgspec import structs

import inspect_db
from cursus.broker.blocking import BlockingRuntime
from cursus.broker.runtime import Runtime
from cursus.compatibility import MOVED, RENAMED
from cursus.formats.metadata.checkpoints import ProducerEntry
from cursus.formats.record import Record
from cursus.storage.disk.durable import Durable
from cursus.storage.disk.locks import StorageLockedError
from cursus.storage.errors import StoreError


def eventually(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)


def test_old_paths_give_the_same_objects_as_new_paths():
    for old, new in MOVED.items():
        imported = {}
        exec(f"from {old} import *", imported)
        public = {key: value for key, value in vars(import_module(new)).items() if key[0] != "_"}
        assert public.items() <= imported.items()
        assert not hasattr(import_module(old), "no_such_name")
    for old, new in RENAMED.items():
        assert resolve_name(old) is resolve_name(new)


@pytest.mark.parametrize("package", sorted({name.rpartition(".")[0] for name in MOVED}))
def test_an_old_path_can_be_the_first_import(package):
    name = next(name for name in MOVED if name.startswith(package))
    loaded = package == "cursus.client"  # that package imports all its classes
    program = f"import sys, {name}; assert ({MOVED[name]!r} in sys.modules) is {loaded}"
    subprocess.run([sys.executable, "-c", program], check=True)


def test_threads_share_a_runtime_that_is_not_awaited(tmp_path):
    from cursus.broker.open_storage import OpenStorage

    with Runtime.start(str(tmp_path)) as runtime, ThreadPoolExecutor(4) as threads:
        storage = runtime.storage
        assert isinstance(storage, OpenStorage)
        storage.create_topic("t", {"partitions": 1})
        payloads = [b"%d" % number for number in range(40)]
        offsets = threads.map(lambda one: storage.publish("t", 0, [Record(payload=one)]), payloads)
        sent = {offset[0]: one for offset, one in zip(offsets, payloads, strict=True)}
        assert {one.offset: one.payload for one in storage.partition("t", 0).records()} == sent
        with pytest.raises(StorageLockedError), Runtime.start(str(tmp_path)):
            pass
    with pytest.raises(StoreError) as refused:
        storage.publish("t", 0, [Record()])
    assert refused.value.code == "storage_closed"
    eventually(lambda: "cursus-storage" not in [one.name for one in threading.enumerate()])


def test_queued_records_and_checkpoints_are_written_between_calls(tmp_path):
    runtime = Runtime.start(str(tmp_path))
    try:
        runtime.storage.create_topic("t", {"partitions": 1})
        runtime.storage.enqueue("t", 0, [Record(payload=b"x")] * 3)
        hwm = tmp_path / "t" / "partition_0.hwm"
        eventually(lambda: hwm.exists() and int(hwm.read_text()) == 3)
        assert runtime.background.failures == {}
    finally:
        runtime.close()
    assert not runtime.ready


def test_without_background_work_the_caller_does_it(tmp_path):
    with Runtime.start(str(tmp_path), background=False) as runtime:
        storage = runtime.storage
        storage.create_topic("t", {"partitions": 1})
        log = storage.partition("t", 0)
        log.wait(log.write([Record(payload=b"x")]).stop)
        storage.enqueue("t", 0, [Record(payload=b"y")])
        log.service()
        storage.checkpoint_due()
        assert (runtime.background, int((tmp_path / "t/partition_0.hwm").read_text())) == (None, 2)
        storage.register_group("g", "t", 1)
        storage.commit_prepared("g", "t", {0: 2}, storage.group_epoch("g"))
        assert storage.inner.groups.committed("g", "t", 0) == 2


def test_settings_accept_their_old_keywords():
    from cursus.broker.background import BackgroundSettings

    from cursus.broker.runtime import Settings
    from cursus.storage.log_settings import LogSettings

    log = LogSettings(linger_ms=5, log_retention_hours=3)
    settings = Settings(log, background=BackgroundSettings(producer_state_ttl_ms=7))
    assert settings.background is settings.upkeep
    assert (settings.upkeep.producer_state_ttl_ms, settings.log.log_retention_hours) == (7, 3)


def test_the_start_is_still_a_coroutine(tmp_path):
    with asyncio.Runner() as runner:
        runtime = runner.run(Runtime.start(str(tmp_path)))
        assert isinstance(runtime, Runtime)
        runner.run(runtime.close())


@pytest.mark.parametrize(
    ("place", "method"),
    [
        *(("cursus.client:Consumer", name) for name in ("get", "get_many", "page")),
        ("cursus:AsyncConsumer", "anext"),
    ],
)
def test_a_mock_of_a_method_that_was_async_can_be_awaited(place, method):
    async def read(consumer):
        getattr(consumer, method).return_value = "record"
        return await getattr(consumer, method)()

    kind = resolve_name(place)
    for consumer in (create_autospec(kind, instance=True), MagicMock(spec=kind)):
        assert asyncio.run(read(consumer)) == "record"


def test_a_patched_start_can_be_awaited():
    with patch.object(Runtime, "start", return_value="runtime"):
        assert asyncio.run(Runtime.start("logs")) == "runtime"


def test_partition_checkpoints_wait_for_their_interval_and_report_failures(tmp_path):
    from cursus.storage.checkpoint_store import PartitionCheckpoints

    now = 0
    producers = {"till": ProducerEntry(1, 7)}
    place = (Durable(), str(tmp_path), "t", 0)
    kept = PartitionCheckpoints(
        *place, stored_hwm=None, hwm=5, producers=lambda: producers, clock=lambda: now
    )
    kept.note_producers()
    assert not kept.flush()
    assert "could not be written" in kept.warning
    (tmp_path / "t").mkdir()
    kept.note_hwm(4)
    assert not kept.flush_if_due()
    now = 250_000_000
    assert (kept.flush_if_due(), kept.dirty, kept.warning) == (True, False, None)
    assert int((tmp_path / "t/partition_0.hwm").read_text()) == 5
    assert "till" in (tmp_path / "t/partition_0.producers").read_text()


def test_the_error_of_a_second_engine_keeps_its_import_path(tmp_path):
    from cursus.storage import locks

    with BlockingRuntime.start(str(tmp_path)), pytest.raises(locks.StorageLockedError):
        BlockingRuntime.start(str(tmp_path))


def test_an_embedded_transaction_commits_with_the_names_of_0_7_0(tmp_path):
    from cursus.broker.coordinator import Owner, Published

    async def commit(storage):
        coordinator = storage.coordinator
        state = coordinator.initialise("till")
        owner = Owner(state.id, state.producer, state.epoch)
        coordinator.begin(owner)
        coordinator.stage_record(owner, Published(1, "t", 0, "key", "paid"), 0)
        coordinator.decide(owner)
        assert (await storage.transactions.journal.decided("till")).state == "committing"
        await storage.transactions.finish("till")

    with BlockingRuntime.start(str(tmp_path)) as runtime:
        storage = runtime.storage
        storage.create_topic("t", {"partitions": 1})
        storage.run(commit(storage.inner))
        assert storage.transactions["till"].state == "committed"
        assert storage.partition("t", 0).read(0, max_records=1)[0].payload == b"paid"


def test_the_parts_of_a_plan_and_of_a_judgement_keep_their_attributes(tmp_path):
    logs = tmp_path / "logs"
    with BlockingRuntime.start(logs) as runtime:
        runtime.storage.create_topic("t", {"partitions": 1})
        runtime.storage.publish("t", 0, [Record(payload=b"x")] * 3)
        runtime.storage.register_group("g", "t", 1)
        runtime.storage.commit_offsets("g", "t", {0: 3})
    with next(logs.glob("t/*.log")).open("r+b") as segment:
        segment.write(b"\1")
    with BlockingRuntime.start(logs) as runtime:
        plan = runtime.plan
    assert plan.partitions["t", 0].live
    assert [row.record.group for row in plan.consumers.others] == ["g"]
    assert plan.journal.salvage == plan.consumers.adopted == ()
    inspect_db.build(logs, tmp_path / "t.db", jobs=1)
    with inspect_db.open(tmp_path / "t.db") as database:
        (step,) = (item for item in database.judgement.assessment.way_out if item.owner)
    assert "reprocess" in step.without
    assert list(structs.asdict(step)) == ["text", "command", "owner", "without"]
    assert not replace(plan.partitions["t", 0], live=False).live
    assert replace(plan.consumers, others=()).others == ()
