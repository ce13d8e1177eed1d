"""After a failed sync, a restart builds on nothing unsynced, or the engine advises a reboot."""

import errno

import pytest
from campaigns.crash.memory import ROOT, MemoryFileSystem
from campaigns.crash.model import Disk
from campaigns.crash.operations import FinishTransaction, Journal, events, records
from campaigns.crash.recording import NOON, SETTINGS, machine
from campaigns.crash.restarts import cut_power
from campaigns.crash.workloads import WORKLOADS
from support.failing_syncs import FailingSyncs

from cursus.broker.blocking import BlockingRuntime, BlockingStorage
from cursus.storage.disk.failed_syncs import REBOOT_ADVICE
from cursus.storage.errors import StoreError, WriteFailedError

LOG = "t/partition_0_segment_00000000000000000000.log"
JOURNAL = "__transaction_state.journal"
SNAPSHOTS = "e/partition_0/partition_0_snapshots.dat"
TRANSACTIONS = WORKLOADS["transactions"]()
STATE = next(it.values for it in TRANSACTIONS.operations if isinstance(it, Journal))
WRITES = {
    LOG: lambda storage: storage.publish("t", 0, records("b", "c", "d", producer="p", first=2)),
    JOURNAL: lambda storage: storage.journal_append(STATE),
    SNAPSHOTS: lambda storage: storage.save_aggregate_snapshot("e", 0, b"k", 1, b"new"),
}


class Host:
    """A machine with a page cache. Its engine has written a record, an event and a snapshot."""

    def __init__(self, caplog: pytest.LogCaptureFixture) -> None:
        self.disk, self._caplog = FailingSyncs(), caplog
        self.system = MemoryFileSystem(observer=self.disk, clock=NOON)
        storage = self._start()
        storage.create_topic("t", {"partitions": 1, "idempotent": True})
        storage.create_topic("e", {"partitions": 1, "event_sourcing": True})
        storage.publish("t", 0, records("a", producer="p"))
        storage.append_event("e", 0, *events("k", 1, ["one"]))
        storage.save_aggregate_snapshot("e", 0, b"k", 1, b"old")

    def _start(self) -> BlockingStorage:
        self.runtime = BlockingRuntime.start(ROOT, SETTINGS, machine(self.system))
        self.storage = self.runtime.storage
        return self.storage

    def restart(self, *failure: str) -> BlockingStorage:
        self.runtime.close()
        self.disk.fail(*failure or [""])
        return self._start()

    def reboot(self) -> BlockingStorage:
        disk = Disk()
        for event in self.system.trace:
            disk.take(event)
        self.system = MemoryFileSystem(cut_power(disk), clock=NOON)
        return self.restart()

    def fail_write(self, path: str, *kinds: str) -> None:
        self.disk.fail(path, *kinds)
        with pytest.raises(StoreError, match="Input/output error"):
            WRITES[path](self.storage)
        assert not self.disk.kinds

    def read_values(self) -> list[bytes]:
        return [record.payload for record in self.storage.partition("t", 0).records(0)]

    def list_advised(self) -> list[str]:
        """Return the paths for which the log advises a reboot."""
        lines = [line for line in self._caplog.messages if "reboot" in line]
        return [line.split()[0].removeprefix(f"{ROOT}/") for line in lines]


@pytest.fixture
def host(caplog):
    host = Host(caplog)
    yield host
    host.runtime.close()


@pytest.mark.parametrize("path", WRITES)
def test_a_failed_fsync_leaves_every_file_as_it_was_and_needs_no_reboot(host, path) -> None:
    host.storage.checkpoint()
    before = host.system.tree()
    host.fail_write(path, "fsync")
    host.runtime.close()
    assert host.system.tree() == before
    assert host.list_advised() == []


@pytest.mark.parametrize("step", ["open", "release_files", "roll"])
def test_the_retry_after_a_restart_is_stored_once_and_survives_a_reboot(host, step) -> None:
    host.storage.run(getattr(host.storage.partition("t", 0).inner, step)())
    host.disk.fail(r"\.log$", "fsync")
    with pytest.raises(StoreError):
        WRITES[LOG](host.storage)
    assert host.read_values() == [b"a"]
    assert WRITES[LOG](host.restart()) == range(1, 4)
    assert host.runtime.plan.verdict == "starts_clean"
    host.reboot()
    assert (host.read_values(), host.list_advised()) == ([b"a", b"b", b"c", b"d"], [])


def test_the_last_write_of_a_shutdown_is_removed_too(host) -> None:
    host.storage.enqueue("t", 0, records("b", producer="p", first=2))
    host.disk.fail(LOG, "fsync")
    host.restart()
    assert host.read_values() == [b"a"]


@pytest.mark.parametrize("path", WRITES)
def test_a_failed_removal_advises_a_reboot_after_which_the_retry_works(host, path) -> None:
    host.fail_write(path, "fsync", "truncate")
    assert host.list_advised() == [path]
    cached = host.system.tree()[path].data
    WRITES[path](host.reboot())
    assert host.system.tree()[path].data == cached


@pytest.mark.parametrize("path", [JOURNAL, SNAPSHOTS])
def test_a_later_removal_withdraws_the_advice(host, path, caplog) -> None:
    host.fail_write(path, "fsync", "truncate")
    cached = host.system.tree()[path].data
    WRITES[path](host.storage)
    assert caplog.text.count("advice about this file no longer applies") == 1
    host.reboot()
    assert host.system.tree()[path].data == cached


def test_a_rebuilt_index_does_not_adopt_a_snapshot_whose_fsync_failed(host) -> None:
    host.fail_write(SNAPSHOTS, "fsync", "truncate")
    host.storage.inner.topics.partition("e", 0).events.drop_table()
    assert host.storage.aggregates("e", 0).snapshot(b"k") == (1, b"old")


def test_a_failed_fsync_of_snapshots_is_logged(host, caplog) -> None:
    host.fail_write(SNAPSHOTS, "fsync")
    assert "snapshots cannot be saved in e/partition_0: Input/output error" in caplog.text


def test_an_aggregate_index_whose_fsync_failed_is_built_again(host) -> None:
    storage = host.restart(r"\.idx$", "fsync")
    with pytest.raises(StoreError, match="Input/output error"):
        storage.aggregates("e", 0).version(b"k")
    assert (storage.aggregates("e", 0).version(b"k"), host.list_advised()) == (1, [])


@pytest.mark.parametrize(
    ("path", "kinds", "code", "advised"),
    [
        ("/t$", ["sync_directory"], errno.EIO, ["t"]),
        ("/t$", ["sync_directory"], errno.EMFILE, []),
        (r"\.tmp$", ["fsync", "truncate"], errno.EIO, []),
    ],
)
def test_a_checkpoint_needs_a_reboot_only_for_its_directory(host, path, kinds, code, advised):
    host.disk.fail(path, *kinds, code=code)
    host.storage.checkpoint()
    assert (host.disk.kinds, host.list_advised()) == ([], advised)


def test_a_failed_sync_of_a_new_topics_directory_advises_a_reboot(host) -> None:
    host.disk.fail(f"{ROOT}$", "sync_directory")
    with pytest.raises(StoreError):
        host.storage.create_topic("new", {"partitions": 1})
    assert host.list_advised() == [ROOT]


@pytest.mark.parametrize(("offset", "left"), [(0, []), (1, [b"a"])])
def test_a_truncation_that_is_retried_after_a_restart_is_durable(host, offset, left) -> None:
    host.storage.create_topic("plain", {"partitions": 1})
    host.storage.publish("plain", 0, records("a", "b"))
    host.storage.checkpoint()
    host.storage.partition("plain", 0).truncate(offset)
    # Remove the fsync behind the truncation, as if the process had been killed before it.
    trace = host.system.trace
    at = max(at for at, event in enumerate(trace) if event.kind == "fsync")
    assert trace[at - 1].kind == "truncate"
    del trace[at]
    assert not host.restart().partition("plain", 0).truncate(offset)
    assert [it.payload for it in host.reboot().partition("plain", 0).records(0)] == left


# -- the syncs of a start ------------------------------------------------------------------


@pytest.mark.parametrize(
    ("path", "kind"), [(LOG, "fsync"), (JOURNAL, "fsync"), (ROOT, "sync_directory")]
)
def test_a_failed_sync_stops_a_start_and_removes_nothing(host, path, kind) -> None:
    WRITES[JOURNAL](host.storage)
    host.storage.run(host.storage.inner.abandon())  # a kill, before any checkpoint
    before = host.system.tree()
    assert host.restart(f"{path}$", kind) is None
    assert (host.runtime.diagnostics.action, host.list_advised()) == (REBOOT_ADVICE, [path])
    assert [host.system.tree()[name] for name in WRITES] == [before[name] for name in WRITES]
    host.reboot()
    assert host.read_values() == [b"a"]


def test_a_start_keeps_even_the_records_of_a_commit_that_it_has_appended(host) -> None:
    for operation in (*TRANSACTIONS.before, *TRANSACTIONS.operations):
        if isinstance(operation, FinishTransaction):
            break
        operation.run(host.storage)
    assert host.restart(r"\.log$", "fsync") is None
    assert [event.kind for event in host.system.trace[-2:]] == ["write", "fsync_failed"]


@pytest.mark.parametrize(
    ("path", "first_use"),
    [(LOG, WRITES[LOG]), (LOG, lambda it: it.retain("t", 0)), (SNAPSHOTS, WRITES[SNAPSHOTS])],
    ids=["publish", "retention", "snapshot"],
)
def test_the_sync_at_the_first_use_of_a_file_is_never_repeated(host, path, first_use) -> None:
    storage = host.restart(path, "fsync")
    before = host.system.tree()[path]
    with pytest.raises(StoreError, match="Input/output error"):
        first_use(storage)
    with pytest.raises(WriteFailedError):
        WRITES[path](storage)
    assert (host.system.tree()[path], host.list_advised()) == (before, [path])


def test_an_empty_log_needs_no_reboot(host) -> None:
    host.storage.create_topic("new", {"partitions": 1})
    host.disk.fail(r"\.log$", "fsync")
    with pytest.raises(StoreError):
        host.storage.publish("new", 0, records("a"))
    assert host.list_advised() == []
