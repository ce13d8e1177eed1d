"""A running broker is never called broken, whatever it does between two calls of a reader.

The storage engine runs in a thread of its own and stops before each of its durable
operations. The reader lets it go on at each of its own system calls, from call number N
on, for many N: by one operation, or to the end. So every step of what a broker does
falls between every two steps of a look.
"""

import os
import shutil
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from support.upkeep_help import COMPACTS, DELETES, ManualMachine, Store, store

from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.evidence import confirm
from cursus.evidence.confirm import Concern, confirmed_report, open_and_check
from cursus.evidence.directory import LogDirectory
from cursus.evidence.fs import listing
from cursus.evidence.inventory import Inventory, InventoryError, take_inventory
from cursus.formats import timestamps
from cursus.formats.metadata import journal as tj
from cursus.formats.record import Record
from cursus.replay.startup import plan
from cursus.storage.disk.durable import Operation

#: System calls of a reader.
CALLS = ("listdir", "lstat", "open", "fstat", "pread", "preadv")
NEVER = 1 << 60


class Lockstep:
    """Runs an action of the engine, one durable operation at a time."""

    def __init__(self, world: ManualMachine) -> None:
        self.world = world
        self.reader = threading.get_ident()
        self.calls = 0
        self.pace = 1
        self._begin_at = 0
        self.failure: BaseException | None = None
        self._permits = threading.Semaphore(0)
        self._waiting = threading.Semaphore(0)
        self._thread: threading.Thread | None = None
        self._free = True
        world.before = self._before

    def _before(self, _: Operation) -> None:
        if not self._free and threading.current_thread() is self._thread:
            self._waiting.release()
            self._permits.acquire()

    def begin(self, action: Callable[[], object], at: int) -> None:
        """From the reader's call number ``at`` on, let ``action`` go on with each call."""

        def run() -> None:
            try:
                self._permits.acquire()
                action()
            except BaseException as error:
                self.failure = error
            finally:
                self._free = True
                self._waiting.release()

        self.calls, self._begin_at, self._free = 0, at, False
        self._thread = threading.Thread(target=run)
        self._thread.start()

    def call(self) -> None:
        """The reader makes a system call."""
        if threading.get_ident() != self.reader:
            return
        self.calls += 1
        if self.calls > self._begin_at:
            self.advance(self.pace)

    def advance(self, operations: int) -> None:
        """Let the action go on, up to the operation after so many."""
        for _ in range(operations):
            if not self._free:
                self._permits.release()
                self._waiting.acquire()

    @property
    def is_over(self) -> bool:
        """Has the action run to its end?"""
        return self._free

    def finish(self) -> None:
        """Let the action run to its end."""
        self._free = True
        self._permits.release()
        if self._thread is not None:
            self._thread.join()
            self._permits = threading.Semaphore(0)
            self._waiting = threading.Semaphore(0)
        if self.failure is not None:
            raise self.failure


@pytest.fixture
def steps(monkeypatch: pytest.MonkeyPatch) -> Lockstep:
    found = Lockstep(ManualMachine())

    def intercepted(name: str) -> Callable[..., Any]:
        real = getattr(os, name)

        def call(*given: Any, **more: Any) -> Any:
            result = real(*given, **more)
            found.call()
            return result

        return call

    for name in CALLS:
        monkeypatch.setattr(os, name, intercepted(name))
    monkeypatch.setattr(confirm, "RETRY_SECONDS", 0.001)
    return found


@contextmanager
def broker(log_dir: Path, world: ManualMachine) -> Iterator[Store]:
    """A broker with something of everything."""
    with store(log_dir, world) as running:
        storage = running.storage
        storage.create_topic("orders", {"partitions": 2, "idempotent": True})
        storage.create_topic("prices", COMPACTS)
        storage.create_topic("logs", DELETES)
        storage.register_group("billing", "orders", 2)
        for partition in range(2):
            storage.publish("orders", partition, [Record(payload=b"x")])
        storage.commit_offsets("billing", "orders", {0: 1, 1: 1})
        yield running


def transaction(running: Store) -> None:
    """Decide a transaction and carry it out."""
    storage = running.storage
    known = storage.transactions.get("pay")
    epoch = known.epoch + 1 if known else 0
    moment = timestamps.from_unix_ns(running.world.now)
    record = tj.Message(
        producer_id="txn-pay",
        sequence=1,
        epoch=epoch,
        payload="paid",
        transactional_id="pay",
        transaction_state="open",
    )
    values: dict[str, Any] = {
        "id": "pay",
        "producer": "txn-pay",
        "epoch": epoch,
        "messages": [tj.StagedRecord("orders", 0, record)],
        "created_at": moment,
        "updated_at": moment,
    }
    revision = known.revision if known else 0
    storage.journal_append({**values, "state": "open", "revision": revision + 1})
    storage.journal_append({**values, "state": "committing", "revision": revision + 2})
    storage.finish_transaction("pay")


def commit(running: Store) -> None:
    """Publish, and commit behind what was published; rolls now and then."""
    offsets = running.storage.publish("orders", 0, [Record(payload=b"x" * 700)])
    running.storage.commit_offsets("billing", "orders", {0: offsets.stop})


def regroup(running: Store) -> None:
    running.storage.register_group("mailer", "orders", 2)
    running.storage.commit_offsets("mailer", "orders", {0: 1})
    running.storage.delete_group("mailer")


def nothing(_: Store) -> None:
    """There is nothing to prepare."""


def create(running: Store) -> None:
    if "churn" not in running.storage.topics:
        running.storage.create_topic("churn", {"partitions": 1})
        running.storage.publish("churn", 0, [Record(payload=b"first")])


def delete(running: Store) -> None:
    if "churn" in running.storage.topics:
        running.storage.delete_topic("churn")


def grow(running: Store) -> None:
    running.storage.alter_topic("churn", {"partitions": 3})


def truncate(running: Store) -> None:
    running.storage.truncate_topic("churn", running.storage.topics["churn"].revision)


def renew(running: Store) -> None:
    delete(running)
    create(running)


Act = Callable[[Store], object]
ACTIONS: dict[str, tuple[Act, Act]] = {
    "publish and commit": (nothing, commit),
    "compact": (
        lambda it: it.fill("prices", 5, key=b"item"),
        lambda it: it.storage.compact("prices", 0),
    ),
    "retain": (lambda it: it.fill("logs", 5), lambda it: it.storage.retain("logs", 0)),
    "create a topic": (delete, create),
    "grow a topic": (renew, grow),
    "truncate a topic": (create, truncate),
    "delete a topic": (create, delete),
    "register and delete a group": (nothing, regroup),
    "run a transaction": (nothing, transaction),
    "compact the journal": (transaction, lambda it: it.storage.compact_journal()),
    "checkpoint": (commit, lambda it: it.storage.checkpoint()),
}


def concerns(found: Inventory) -> list[Concern]:
    return [Concern(item.path, item.message) for item in found.problems]


def find_false_alarm(log_dir: Path, *, inventory: bool) -> str:
    """What a command has against a directory in which nothing is wrong."""
    if inventory:
        found = confirmed_report(
            str(log_dir),
            take_inventory,
            lambda it: [Concern(i.path, i.message) for i in it.problems],
        )
        return " ".join(map(str, found.problems))
    with open_and_check(str(log_dir)) as (_, plan):
        return "" if plan.verdict == "starts_clean" else f"{plan.verdict} {plan.first_cause}"


@pytest.mark.slow
@pytest.mark.sample(every=3)
@pytest.mark.parametrize("pace", [1, 10_000])
@pytest.mark.parametrize("name", ACTIONS)
def test_no_step_of_a_broker_looks_like_damage(
    name: str, pace: int, steps: Lockstep, tmp_path: Path
) -> None:
    """The broker goes on while the directory is being looked at."""
    steps.pace = pace
    prepare, act = ACTIONS[name]
    wrong = []
    with broker(tmp_path, steps.world) as running:
        steps.calls = 0
        find_false_alarm(tmp_path, inventory=False)
        for at in range(0, steps.calls, 1 + steps.calls // 10):
            prepare(running)
            steps.begin(lambda: act(running), at)
            wrong.append(find_false_alarm(tmp_path, inventory=at % 3 == 0))
            steps.finish()
    assert not any(wrong), "\n".join(wrong)


@pytest.mark.slow
@pytest.mark.sample(every=3)
@pytest.mark.parametrize("name", ACTIONS)
def test_a_broker_in_the_middle_of_something_is_not_broken(
    name: str, steps: Lockstep, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The broker does nothing during the first look, and has finished before the second."""
    prepare, act = ACTIONS[name]
    sleep = time.sleep

    def finish_first(seconds: float) -> None:
        if threading.get_ident() == steps.reader:
            steps.finish()
        sleep(seconds)

    monkeypatch.setattr(time, "sleep", finish_first)
    wrong = []
    with broker(tmp_path, steps.world) as running:
        over, operations = False, 0
        while not over:
            prepare(running)
            steps.begin(lambda: act(running), NEVER)
            operations += 1
            steps.advance(operations)
            over = steps.is_over
            wrong.append(find_false_alarm(tmp_path, inventory=operations % 3 == 0))
            steps.finish()
    assert not any(wrong), "\n".join(wrong)


@pytest.mark.slow
def test_damage_beside_a_broker_is_reported_when_two_looks_agree(tmp_path: Path) -> None:
    with store(tmp_path, ManualMachine()):
        write_undeclared_log(tmp_path)
        with open_and_check(str(tmp_path)) as (_, plan):
            assert plan.in_use
            assert plan.verdict == "refuses"
            assert plan.first_cause is not None
            assert plan.first_cause.code == "undeclared_persisted_topic"


def test_what_never_holds_still_is_undetermined(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    waits: list[float] = []
    with store(tmp_path, ManualMachine()):
        write_undeclared_log(tmp_path)
        monkeypatch.setattr(
            time, "sleep", lambda it: (waits.append(it), write_undeclared_log(tmp_path))
        )
        with open_and_check(str(tmp_path)) as (_, plan):
            cause = plan.first_cause
        with pytest.raises(InventoryError, match="kept changing"):
            confirmed_report(str(tmp_path), take_inventory, lambda _: [Concern("stray", "wrong")])
    assert plan.verdict == "undetermined"
    assert cause is not None
    assert "undeclared_persisted_topic, but the directory kept changing" in cause.message
    assert len(waits) == 2 * (confirm.MAX_ATTEMPTS - 1)


def write_undeclared_log(log_dir: Path) -> None:
    """Put a log, each time another file, where nobody has declared a topic."""
    (log_dir / "stray").mkdir(exist_ok=True)
    new = log_dir / "stray" / "new"
    new.write_bytes(b"")
    new.rename(log_dir / "stray" / layout.segment_log(0, 0))


def test_a_compaction_between_the_listing_and_the_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Steps 6 and 7 of a compaction fall right behind the first listing of its directory."""
    old, new = tmp_path / "old", tmp_path / "new"
    with store(old, ManualMachine()) as running:
        running.storage.create_topic("orders", {"partitions": 1})
        running.storage.register_group("billing", "orders", 1)
        for offset in range(20):
            running.storage.commit_offsets("billing", "orders", {0: offset})
    shutil.copytree(old, new)
    with store(new, ManualMachine()) as running:
        for partition in range(4):
            running.storage.compact(layout.INTERNAL_TOPIC, partition)
    marker = next((new / layout.INTERNAL_TOPIC).glob("*.compacted-*"))
    log_name = layout.log_of_marker(marker.name)
    assert log_name is not None
    place = old / layout.INTERNAL_TOPIC
    for name in (marker.name, log_name):
        shutil.copy(new / layout.INTERNAL_TOPIC / name, place / layout.compacting_file_name(name))
    real = os.listdir

    def listed(target: int) -> list[str]:
        names = real(target)
        unfinished = place / layout.compacting_file_name(log_name)
        if log_name in names and unfinished.exists():
            (place / layout.compacting_file_name(marker.name)).rename(place / marker.name)
            unfinished.rename(place / log_name)
        return names

    monkeypatch.setattr(os, "listdir", listed)
    assert find_false_alarm(old, inventory=False) == ""


@pytest.mark.slow
def test_a_reader_that_lists_once_and_looks_once_is_caught(
    steps: Lockstep, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """These tests see what they look for: without the two rules a healthy broker is broken."""
    monkeypatch.setattr(listing, "_Walk", ListsOnce)
    monkeypatch.setattr(confirm.CheckAttempts, "confirm_or_retry", lambda *_: ())
    with pytest.raises((AssertionError, InventoryError)):
        test_no_step_of_a_broker_looks_like_damage("compact", 10_000, steps, tmp_path)


class ListsOnce(listing._Walk):
    """A walk as it was: names first, files afterwards, and nothing is held."""

    def __init__(self, _: bool) -> None:
        super().__init__(False)

    def list_log_directory(self, log_dir: int) -> listing.Listing:
        return self._read_entries(log_dir, (), os.listdir(log_dir))

    def _list_directory(self, parent: int, parts: tuple[str, ...]) -> listing.Listing:
        fd = os.open(parts[-1], os.O_RDONLY, dir_fd=parent)
        try:
            return self._read_entries(fd, parts, os.listdir(fd))
        finally:
            os.close(fd)


def test_index_entries_that_a_broker_adds_after_the_walk_are_not_reported(tmp_path: Path) -> None:
    with BlockingRuntime.start(str(tmp_path)) as runtime:
        storage = runtime.storage
        assert storage is not None
        storage.create_topic("orders", {"partitions": 1})
        storage.publish("orders", 0, [Record(payload=bytes(5000))] * 2)
        with LogDirectory.at(str(tmp_path)) as evidence:
            for _ in range(600):
                storage.publish("orders", 0, [Record(payload=bytes(5000))])
            assert any((tmp_path / "orders" / layout.segment_index(0, 0)).read_bytes())
            found = plan(evidence)
    assert [item.code for item in found.findings if item.code.startswith("index_")] == []
