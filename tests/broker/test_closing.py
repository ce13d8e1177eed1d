"""Storage that is closed: it writes nothing and opens nothing, whoever still has it."""

import asyncio
import os
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any, Final

import pytest
from support.eager_tasks import also_with_eager_tasks
from support.open_files import list_open_files

from cursus import layout
from cursus.broker.blocking import BlockingRuntime, BlockingStorage
from cursus.broker.runtime import Runtime
from cursus.broker.settings import Settings
from cursus.broker.storage import Storage
from cursus.formats import timestamps
from cursus.formats.record import Record
from cursus.storage.disk.locks import lock_log_directory, lock_partition
from cursus.storage.errors import StoreError
from cursus.storage.log_settings import LogSettings
from cursus.storage.metadata.manifest_store import TopicChange

#: Every operation that writes files or opens them.
OPERATIONS: Final[dict[str, Callable[[BlockingStorage, BlockingRuntime], object]]] = {
    "create_topic": lambda storage, _: storage.create_topic("new", {"partitions": 2}),
    "alter_topic": lambda storage, _: storage.alter_topic("orders", {"partitions": 3}),
    "delete_topic": lambda storage, _: storage.delete_topic("other"),
    "truncate_topic": lambda storage, _: storage.truncate_topic(
        "other", storage.topics["other"].revision
    ),
    "publish": lambda storage, _: storage.publish("orders", 0, [Record(payload=b"x")]),
    "partition": lambda storage, _: storage.partition("orders", 0),
    "producers": lambda storage, _: storage.producers("orders", 0),
    "partitions": lambda storage, _: storage.partitions,
    "publish, an event": lambda storage, _: storage.publish(
        "carts", 0, [Record(key=b"c", aggregate_version=2)]
    ),
    "enqueue": lambda storage, _: storage.enqueue("orders", 0, [Record(payload=b"x")]),
    "register_group": lambda storage, _: storage.register_group("h", "orders", 2),
    "register_group, again": lambda storage, _: storage.register_group("g", "orders", 2),
    "delete_group": lambda storage, _: storage.delete_group("g"),
    "commit_offsets": lambda storage, _: storage.commit_offsets("g", "orders", {0: 2}),
    "reset_offsets": lambda storage, _: storage.reset_offsets("g", "orders", {0: 2}),
    "journal_append": lambda storage, _: storage.journal_append(transaction("two")),
    "compact_journal": lambda storage, _: storage.compact_journal(),
    "finish_transaction": lambda storage, _: storage.finish_transaction("one"),
    "retain": lambda storage, _: storage.retain("orders", 0),
    "compact": lambda storage, _: storage.compact("compacted", 0),
    "forget_producers": lambda storage, _: storage.forget_producers("orders", 0, -(10**9)),
    "aggregates": lambda storage, _: storage.aggregates("carts", 0),
    "aggregates, opened now": lambda storage, _: storage.aggregates("carts", 1),
    "append_event": lambda storage, _: storage.append_event(
        "carts", 0, Record(key=b"c", aggregate_version=2)
    ),
    "save_aggregate_snapshot": lambda storage, _: storage.save_aggregate_snapshot(
        "carts", 0, b"c", 1, b"state"
    ),
    "checkpoint": lambda storage, _: storage.checkpoint(),
    "run": lambda storage, _: storage.run(storage.inner.checkpoint()),
}
#: What looks at memory only, and what ends a storage.
HARMLESS: Final = {
    "topics",
    "groups",
    "group_epoch",
    "transactions",
    "next_transaction_epoch",
    "require_possible_commit",
}
ROUNDS: Final = 6


def transaction(name: str) -> dict[str, object]:
    moment = timestamps.parse("2026-09-01T00:00:00Z")
    return {
        "id": name,
        "producer": f"txn-{name}",
        "state": "open",
        "revision": 1,
        "created_at": moment,
        "updated_at": moment,
    }


def filled(storage: BlockingStorage) -> None:
    """Something for every operation to work on."""
    storage.create_topic("orders", {"partitions": 2, "retention_bytes": 1})
    storage.create_topic("other", {"partitions": 1})
    storage.create_topic("compacted", {"partitions": 1, "cleanup_policy": "compact"})
    storage.create_topic("carts", {"partitions": 2, "event_sourcing": True})
    for number in range(1, 4):
        record = Record(payload=b"x" * 64, producer_id=b"desk", sequence=number)
        storage.publish("orders", 0, [record])
        storage.publish("compacted", 0, [Record(key=b"k", payload=b"%d" % number)])
        storage.partition("orders", 0).roll()
        storage.partition("compacted", 0).roll()
    storage.register_group("g", "orders", 2)
    storage.commit_offsets("g", "orders", {0: 1})
    storage.append_event("carts", 0, Record(key=b"c", aggregate_version=1))
    storage.save_aggregate_snapshot("carts", 0, b"c", 1, b"first")
    storage.journal_append(transaction("one"))
    storage.journal_append({**transaction("one"), "state": "committing", "revision": 2})


def everything(log_dir: Path) -> dict[str, tuple[object, ...]]:
    """Names, moments and bytes of all that stands there."""
    return {
        str(path): (path.lstat().st_mtime_ns, path.read_bytes() if path.is_file() else b"")
        for path in sorted(log_dir.rglob("*"))
    }


def closed(log_dir: Path) -> tuple[BlockingStorage, BlockingRuntime]:
    small = LogSettings(log_segment_bytes=4096, log_index_size_bytes=4096)
    runtime = BlockingRuntime.start(str(log_dir), Settings(log=small))
    storage = runtime.storage
    assert storage is not None, runtime.diagnostics
    filled(storage)
    runtime.close()
    assert not list_open_files(log_dir)
    return storage, runtime


def test_every_operation_of_a_storage_is_known_here() -> None:
    public = {name for name in dir(BlockingStorage) if not name.startswith("_")}
    assert public == {name.split(",")[0] for name in OPERATIONS} | HARMLESS


@pytest.mark.slow
@pytest.mark.parametrize("name", OPERATIONS)
def test_a_closed_storage_refuses_and_touches_no_file(tmp_path: Path, name: str) -> None:
    storage, runtime = closed(tmp_path)
    before = everything(tmp_path)
    with pytest.raises(StoreError) as told:
        OPERATIONS[name](storage, runtime)
    assert told.value.code == "storage_closed"
    assert everything(tmp_path) == before
    assert not list_open_files(tmp_path)
    with BlockingRuntime.start(str(tmp_path)) as after:
        assert after.storage is not None, after.diagnostics


@also_with_eager_tasks
def test_a_closed_storage_leaves_the_one_that_came_behind_it_alone(tmp_path: Path) -> None:
    storage, runtime = closed(tmp_path)
    with BlockingRuntime.start(str(tmp_path)) as behind:
        assert behind.storage is not None, behind.diagnostics
        before, held = everything(tmp_path), list_open_files(tmp_path)
        for act in OPERATIONS.values():
            with pytest.raises(StoreError):
                act(storage, runtime)
        runtime.close()
        assert everything(tmp_path) == before
        assert list_open_files(tmp_path) == held
        behind.storage.create_topic("later", {"partitions": 1})
    with BlockingRuntime.start(str(tmp_path)) as after:
        assert after.storage is not None, after.diagnostics
        assert "later" in after.storage.topics


def transactions_of(storage: Storage) -> list[Callable[[], Coroutine[Any, Any, object]]]:
    """What a server would ask for, as a coroutine each."""
    lifecycle, transactions = storage.lifecycle, storage.transactions
    names = (f"new-{number}" for number in range(1 << 20))

    async def published() -> object:
        return await storage.publish("orders", 0, [Record(payload=b"x")]).durable()

    async def committed() -> object:
        return await storage.commit_offsets("g", "orders", {0: 1 << 40}).durable()

    async def event() -> object:
        partition = storage.topics.partition("carts", 0)
        await partition.events.ensure_loaded()
        version = partition.events.version(b"c") + 1
        record = Record(key=b"c", aggregate_version=version)
        return await (await partition.append_event(record)).durable()

    return [
        published,
        committed,
        event,
        lambda: lifecycle.create_topic(next(names), {"partitions": 3}),
        lambda: lifecycle.register_group(next(names), "orders", 2),
        transactions.journal.compact,
        storage.checkpoint,
    ]


@pytest.mark.slow
def test_what_runs_into_the_closing_is_done_or_refused_and_leaves_nothing_open(
    tmp_path: Path,
) -> None:
    """Real threads behind the door; seven clients ask until they are refused."""

    async def run(log_dir: Path) -> tuple[set[str], set[str]]:
        runtime = await Runtime.start(str(log_dir))
        storage = runtime.storage
        assert storage is not None
        await storage.lifecycle.create_topic("orders", {"partitions": 2})
        await storage.lifecycle.create_topic("carts", {"partitions": 1, "event_sourcing": True})
        await storage.lifecycle.register_group("g", "orders", 2)

        async def client(ask: Callable[[], Coroutine[Any, Any, object]]) -> str:
            while True:
                await asyncio.sleep(0)
                try:
                    found = await ask()
                except StoreError as error:
                    return error.code
                if isinstance(found, TopicChange):
                    created.add(found.definition.name)

        created = set[str]()
        clients = [asyncio.ensure_future(client(ask)) for ask in transactions_of(storage)]
        await asyncio.sleep(0.03)
        await runtime.close()
        return set(await asyncio.gather(*clients)), created

    for number in range(ROUNDS):
        log_dir = tmp_path / str(number)
        codes, created = asyncio.run(run(log_dir))
        assert codes <= {"storage_closed", "journal_write_unavailable", "version_conflict"}
        assert not list_open_files(log_dir)
        for path in log_dir.glob("*/*.lock"):
            topic, partition = path.parent.name, int("".join(filter(str.isdigit, path.stem)))
            assert path.name == os.path.basename(layout.partition_lock(partition))
            lock_partition(str(log_dir), topic, partition).close()
        with BlockingRuntime.start(str(log_dir)) as after:
            assert after.storage is not None, after.diagnostics
            assert after.plan.verdict == "starts_clean"
            assert created <= set(after.storage.topics)


@also_with_eager_tasks
def test_closing_twice_at_once_ends_once(tmp_path: Path) -> None:
    async def close_twice() -> None:
        runtime = await Runtime.start(str(tmp_path))
        await asyncio.gather(runtime.close(), runtime.close())
        lock_log_directory(str(tmp_path)).close()

    asyncio.run(close_twice())
