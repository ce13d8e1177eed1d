"""A call from another thread, event loop or process works, or is refused before it writes."""

import asyncio
import inspect
import os
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import NamedTuple

import pytest
from support.forks import Child, fork_from_c, outcome

from cursus.broker.blocking import BlockingRuntime, BlockingStorage
from cursus.broker.coordinator.transaction_coordinator import Owner
from cursus.broker.runtime import Runtime
from cursus.formats import timestamps
from cursus.formats.record import Record
from cursus.storage.blocking_log import BlockingLog
from cursus.storage.disk.durable import real_file_system
from cursus.storage.disk.locks import StorageLockedError

REFUSED = "storage_not_owned"
ONE = [Record(payload=b"one")]
EVENT = Record(key=b"k", aggregate_version=2)
TIME = timestamps.parse("2033-05-18T03:33:20Z")
DECIDED = {"id": "tx", "producer": "p", "revision": 1, "state": "committing"}
DECIDED |= {"created_at": TIME, "updated_at": TIME}
#: The arguments of every public method that needs some.
ARGUMENTS = {
    "aggregates": ("carts", 0),
    "append": (ONE[0],),
    "append_batch": (ONE,),
    "alter_topic": ("t", {"retention_hours": 5}),
    "append_event": ("carts", 0, EVENT),
    "beside": (list,),
    "commit_offsets": ("g", "t", {0: 1}),
    "reset_offsets": ("g", "t", {0: 1}),
    "compact": ("t", 0),
    "create_topic": ("new", {"partitions": 1}),
    "cut": (None,),
    "decision": (b"tx", 0),
    "delete_group": ("unused",),
    "delete_topic": ("deleted",),
    "enqueue": ("t", 0, ONE),
    "finish_transaction": ("tx",),
    "forget_producers": ("t", 0, 0),
    "group_epoch": ("g",),
    "journal_append": ({**DECIDED, "id": "other", "state": "open"},),
    "next_transaction_epoch": ("tx",),
    "offsets": (b"k", 1),
    "partition": ("t", 0),
    "producers": ("t", 0),
    "publish": ("t", 0, ONE),
    "read": (0,),
    "register_group": ("new", "t", 1),
    "require_possible_commit": (DECIDED,),
    "retain": ("t", 0),
    "save_aggregate_snapshot": ("carts", 0, b"k", 1, b"state"),
    "save_snapshot": (b"k", 1, b"state"),
    "snapshot": (b"k",),
    "truncate": (1,),
    "truncate_topic": ("emptied", 1),
    "version": (b"k",),
    "BlockingLog.compact": (),
    "BlockingLog.enqueue": (ONE,),
}
#: These make an object, or are tested below.
NOT_CALLED = {"start", "open", "close", "run"}
#: Calls of the storage's components.
COMPONENT_CALLS = {
    "create": lambda storage: storage.lifecycle.create_topic("new", {}),
    "delete": lambda storage: storage.lifecycle.delete_group("g"),
    "commit": lambda storage: storage.groups.commit("g", "t", [(0, 1)]),
    "initialise": lambda storage: storage.coordinator.initialise("new"),
    "abort": lambda storage: storage.coordinator.abort(Owner("tx", "p", 0)),
    "finish": lambda storage: storage.transactions.finish("tx"),
    "add": lambda storage: storage.transactions.add({**DECIDED, "id": "other"}),
    "journal": lambda storage: storage.transactions.journal.compact(),
    "accept": lambda storage: storage.topics.partition("t", 0).accept(ONE),
    "roll": lambda storage: storage.topics.partition("t", 0).log.roll(),
    "read": lambda storage: storage.topics.partition("t", 0).log.read(0),
    "event": lambda storage: storage.topics.partition("carts", 0).append_event(EVENT),
}


def list_public_members(target):
    return [name for name in dir(type(target)) if name[0] != "_" and name not in NOT_CALLED]


def bind_calls(objects):
    """A function for each public member of ``objects``, by name."""

    def call(target, name, member):
        returned = getattr(target, member)
        if not inspect.ismethod(returned):
            return returned
        returned = returned(*ARGUMENTS.get(name, ARGUMENTS.get(member, ())))
        return list(returned) if inspect.isgenerator(returned) else returned

    calls_by_name = {}
    for target in objects:
        class_name = type(target).__name__
        for member in list_public_members(target):
            name = f"{class_name}.{member}"
            calls_by_name[name] = partial(call, target, name, member)
    return calls_by_name


def stat_files(log_dir):
    paths = [path for path in log_dir.rglob("*") if path.is_file()]
    return {path: (path.stat().st_size, path.stat().st_mtime_ns) for path in paths}


def payloads(log_dir):
    with BlockingRuntime.start(log_dir) as runtime:
        assert runtime.plan.verdict == "starts_clean"
        return [record.payload for record in runtime.storage.partition("t", 0).records()]


def put(storage, text):
    return storage.publish("t", 0, [Record(payload=text.encode())])[0]


@pytest.fixture
def runtime(tmp_path):
    with BlockingRuntime.start(tmp_path) as started:
        started.storage.create_topic("t", {"partitions": 1})
        put(started.storage, "first")
        yield started


@pytest.fixture(params=["from Python", "from C"])
def both_forks(request, monkeypatch):
    if request.param == "from C":
        monkeypatch.setattr(os, "fork", fork_from_c)


class BlockingObjects(NamedTuple):
    runtime: BlockingRuntime
    storage: BlockingStorage
    log: BlockingLog
    aggregates: object


@pytest.fixture
def objects(runtime):
    storage = runtime.storage
    for name in ("carts", "deleted", "emptied"):
        storage.create_topic(name, {"partitions": 1, "event_sourcing": name == "carts"})
    storage.append_event("carts", 0, Record(key=b"k", aggregate_version=1))
    for name in ("g", "unused"):
        storage.register_group(name, "t", 1)
    storage.journal_append(DECIDED)
    return BlockingObjects(
        runtime, storage, storage.partition("t", 0), storage.aggregates("carts", 0)
    )


def attempt(work):
    """Run ``work``, on a new event loop if it is a coroutine, and say how it has ended."""

    def run():
        if inspect.iscoroutine(returned := work()):
            asyncio.run(returned)
        return "works"

    return outcome(run)


def attempt_all(works):
    return {name: attempt(work) for name, work in works.items()}


def test_every_blocking_call_works_from_another_thread_after_the_running_one(objects, tmp_path):
    storage, waiting = objects.storage, []
    with ThreadPoolExecutor(100) as pool:

        async def long_call():
            before = stat_files(tmp_path)
            waiting.extend(pool.submit(attempt, work) for work in bind_calls(objects).values())
            threading.Event().wait(0.1)
            assert (stat_files(tmp_path), objects.log.inner.next) == (before, 1)

        storage.run(long_call())
    assert {future.result() for future in waiting} == {"works"}
    objects.runtime.close()
    assert payloads(tmp_path)[0] == b"first"


def test_a_blocking_call_inside_an_event_loop_works_or_changes_nothing(objects, tmp_path):
    async def main():
        outcomes = attempt_all(bind_calls(objects))
        return outcomes | {"close": attempt(objects.runtime.close)}

    before, outcomes = stat_files(tmp_path), asyncio.run(main())
    assert set(outcomes.values()) == {"works", REFUSED}
    assert (outcomes["BlockingStorage.publish"], outcomes["close"]) == (REFUSED, REFUSED)
    assert stat_files(tmp_path) == before
    assert put(objects.storage, "last") == 3  # after the two records that were enqueued


@pytest.mark.usefixtures("both_forks")
def test_every_blocking_call_works_in_a_child_that_goes_on_alone(objects, tmp_path):
    works = bind_calls(objects)
    with Child(partial(attempt_all, works)) as child:
        assert child() == dict.fromkeys(works, "works")
    assert "new" in objects.storage.topics
    objects.runtime.close()
    assert payloads(tmp_path)[0] == b"first"


@pytest.mark.usefixtures("both_forks")
def test_a_child_writes_nothing_beside_a_parent_that_writes(objects, tmp_path):
    works = bind_calls(objects) | {"close a log": objects.log.close, "close": objects.runtime.close}
    with Child(partial(attempt_all, works)) as child:
        put(objects.storage, "second")
        before, outcomes = stat_files(tmp_path), child()
        assert stat_files(tmp_path) == before
    assert set(outcomes.values()) == {"works", REFUSED}
    assert outcomes["BlockingLog.records"] == "works"
    assert outcomes["BlockingLog.enqueue"] == REFUSED
    assert outcomes["close"] == "works"
    with pytest.raises(StorageLockedError):
        BlockingRuntime.start(tmp_path)
    assert put(objects.storage, "third") == 2


async def attempt_in_a_thread(works):
    return await asyncio.to_thread(attempt_all, works)


async def attempt_on_another_loop(works):
    async def call(work):
        if inspect.iscoroutine(returned := work()):
            await returned

    return await attempt_in_a_thread({name: partial(call, work) for name, work in works.items()})


async def attempt_in_a_child(works):
    # These two are allowed, because they close only the child's copy of the engine.
    closing = {name: works.pop(name) for name in ("Storage.abandon", "close")}

    def leave_loop_and_attempt():
        # After a fork from C, Python still sees the parent's loop and task
        # as running, and asyncio.run() would refuse before the engine is asked.
        if (loop := asyncio._get_running_loop()) is not None:
            asyncio.tasks._leave_task(loop, asyncio.current_task())
            asyncio._set_running_loop(None)
        return attempt_all(works)

    with Child(leave_loop_and_attempt, partial(attempt_all, closing)) as child:
        outcomes = child(0)
        assert child(1) == {"Storage.abandon": "works", "close": "works"}
    return outcomes


@pytest.mark.parametrize(
    ("attempt_elsewhere", "fork"),
    [
        pytest.param(attempt_in_a_thread, os.fork, id="thread"),
        pytest.param(attempt_on_another_loop, os.fork, id="loop"),
        pytest.param(attempt_in_a_child, os.fork, id="process"),
        pytest.param(attempt_in_a_child, fork_from_c, id="process from C"),
    ],
)
def test_asyncio_engine_refuses_other_threads_loops_and_processes(
    objects, tmp_path, attempt_elsewhere, fork, monkeypatch
):
    monkeypatch.setattr(os, "fork", fork)
    objects.runtime.close()

    async def main():
        async with await Runtime.start(tmp_path, upkeep=False) as runtime:
            storage = runtime.storage
            await storage.publish("t", 0, ONE).durable()
            works = bind_calls([runtime, storage]) | {"close": runtime.close}
            works |= {name: partial(call, storage) for name, call in COMPONENT_CALLS.items()}
            before = stat_files(tmp_path)
            outcomes = await attempt_elsewhere(works)
            await asyncio.sleep(0.01)
            assert stat_files(tmp_path) == before
            assert {name for name, result in outcomes.items() if result != REFUSED} == {
                "Runtime.ready",
                "Storage.decision",
                "Storage.step",
            }
            with pytest.raises(StorageLockedError):
                await Runtime.start(tmp_path)
            assert await storage.publish("t", 0, ONE).durable() == range(2, 3)

    asyncio.run(main())


def test_an_engine_whose_loop_has_ended_releases_its_directory(tmp_path):
    runtime = asyncio.run(Runtime.start(tmp_path))
    assert attempt(lambda: runtime.storage.lifecycle.create_topic("t", {})) == REFUSED
    assert attempt(runtime.close) == REFUSED
    with BlockingRuntime.start(tmp_path) as again:
        assert "t" not in again.storage.topics


def test_a_stopped_loop_takes_calls_and_can_move_to_another_thread(runtime, tmp_path):
    runtime.close()
    with asyncio.Runner() as runner, ThreadPoolExecutor(1) as pool:
        engine = runner.get_loop().run_until_complete(Runtime.start(tmp_path))
        accepted = pool.submit(engine.storage.publish, "t", 0, ONE).result()
        run = runner.get_loop().run_until_complete
        assert pool.submit(run, accepted.durable()).result() == range(1, 2)
        run(engine.close())


@pytest.mark.usefixtures("both_forks")
def test_of_two_workers_one_writes_and_the_parent_can_always_go_on(runtime, tmp_path):
    storage, log = runtime.storage, runtime.storage.partition("t", 0)
    with Child(lambda: put(storage, "a")) as one, Child(lambda: put(storage, "b")) as two:
        assert [one(), two(), one()] == [1, REFUSED, 2]
        assert len(list(log.records())) == 1  # reading takes the turn from nobody
        assert one() == 3
        assert log.append(Record(payload=b"parent")) == 4
        assert [one(), two()] == [REFUSED, REFUSED]
        runtime.close()
        assert [two(), one()] == [5, REFUSED]
    assert payloads(tmp_path) == [b"first", b"a", b"a", b"a", b"parent", b"b"]


@pytest.mark.usefixtures("both_forks")
def test_a_child_is_refused_until_a_parent_that_wrote_after_the_fork_has_closed(runtime, tmp_path):
    storage = runtime.storage
    with Child(lambda: put(storage, "child")) as child:
        assert [put(storage, "parent"), child(), put(storage, "parent")] == [1, REFUSED, 2]
        runtime.close()
        assert child() == 3
    assert payloads(tmp_path) == [b"first", b"parent", b"parent", b"child"]


@pytest.mark.usefixtures("both_forks")
def test_an_engine_that_a_child_has_started_is_its_own(tmp_path):
    async def main():
        async with await Runtime.start(tmp_path, upkeep=False) as runtime:
            await runtime.storage.lifecycle.create_topic("t", {"partitions": 1})
            return await runtime.storage.publish("t", 0, ONE).durable()

    with Child(lambda: asyncio.run(main())) as child:
        assert child() == range(1)


@pytest.mark.usefixtures("both_forks")
def test_closing_a_child_leaves_the_waiting_records_to_the_parent(runtime, tmp_path):
    runtime.storage.enqueue("t", 0, ONE)
    before = stat_files(tmp_path)
    with Child(runtime.close, lambda: put(runtime.storage, "x")) as child:
        assert (child(0), stat_files(tmp_path)) == (None, before)
        runtime.close()
        assert payloads(tmp_path) == [b"first", b"one"]  # the child has no lock any more


@pytest.mark.usefixtures("both_forks")
def test_flush_in_a_child_fails_after_the_parent_has_taken_over(runtime):
    storage = runtime.storage
    log = storage.partition("t", 0)
    with Child(lambda: storage.enqueue("t", 0, ONE), log.flush) as child:
        assert child(0) == range(1, 2)
        assert put(storage, "parent") == 1
        runtime.close()
        assert child(1) == REFUSED


def test_an_idle_child_does_not_keep_a_partition_locked(runtime):
    with Child():
        runtime.storage.run(runtime.storage.partition("t", 0).inner.release_files())
        assert put(runtime.storage, "second") == 1


@pytest.mark.usefixtures("both_forks")
def test_child_forked_during_a_call_is_refused_until_the_parent_closes(runtime):
    inside, leave = threading.Event(), threading.Event()

    async def long_call():
        inside.set()
        leave.wait()

    with ThreadPoolExecutor(1) as pool:
        pool.submit(runtime.storage.run, long_call())
        inside.wait()
        with Child(lambda: put(runtime.storage, "child")) as child:
            refusal = child()
            leave.set()
            runtime.close()
            assert (refusal, child()) == (REFUSED, 1)


@pytest.mark.usefixtures("both_forks")
def test_standalone_blocking_log_lets_only_one_child_write(tmp_path):
    log = BlockingLog.open(real_file_system(), tmp_path, "t", 0)
    with Child(lambda: log.append(ONE[0])) as one, Child(lambda: log.append(ONE[0])) as two:
        log.close()
        assert [one(), two(), one()] == [0, REFUSED, 1]


DAEMON = """
import os, sys
from cursus.broker.blocking import BlockingRuntime
from cursus.formats.record import Record

with BlockingRuntime.start(sys.argv[1], upkeep=True) as runtime:
    runtime.storage.enqueue("t", 0, [Record(payload=b"parent")])
    for leave in os._exit, sys.exit:
        if os.fork():
            leave(0)
    print(runtime.storage.publish("t", 0, [Record(payload=b"daemon")]))
"""


@pytest.mark.slow
def test_daemon_can_publish_after_a_double_fork(runtime, tmp_path):
    runtime.close()
    ended = subprocess.run(
        [sys.executable, "-c", DAEMON, os.fspath(tmp_path)], capture_output=True, check=True
    )
    assert (ended.stdout, ended.stderr) == (b"range(2, 3)\n", b"")
    assert payloads(tmp_path) == [b"first", b"parent", b"daemon"]


def test_a_block_calls_the_close_of_a_subclass(tmp_path):
    closed = []

    def make_subclass(base):
        class Subclass(base):
            def close(self):
                closed.append(base)
                return super().close()

        return Subclass

    async def main():
        async with await make_subclass(Runtime).start(tmp_path):
            pass

    asyncio.run(main())
    with make_subclass(BlockingRuntime).start(tmp_path):
        pass
    with make_subclass(BlockingLog).open(real_file_system(), tmp_path, "t", 0):
        pass
    assert closed == [Runtime, BlockingRuntime, BlockingLog]
