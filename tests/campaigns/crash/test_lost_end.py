"""A log that has lost its end continues after a gap, even if that startup is interrupted."""

from dataclasses import replace

import pytest

from campaigns.crash.evidence import MemoryEvidence
from campaigns.crash.memory import ROOT, MemoryFileSystem
from campaigns.crash.model import Disk, crash_states
from campaigns.crash.recording import NOON, SETTINGS, machine
from campaigns.crash.tails import cut_tails, list_refused_tails
from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.formats.metadata.journal import Message, StagedOffset, StagedRecord
from cursus.formats.record import Record
from cursus.replay.startup import plan
from cursus.storage.errors import WriteRefusedError

pytestmark = pytest.mark.smoke

END = 22
HWM = "orders/partition_0.hwm"


def start(system):
    return BlockingRuntime.start(ROOT, SETTINGS, machine(system))


def make_record(number, producer=b""):
    sequence = number + 1 if producer else 0
    return Record(key=b"%d" % (number % 2), payload=b"x", producer_id=producer, sequence=sequence)


def make_files(*, committed=0, producer=b"", then=lambda storage: None, **settings):
    """Return a directory whose topic ``orders`` has ``END`` records in several segments."""
    system = MemoryFileSystem(clock=NOON)
    with start(system) as runtime:
        storage = runtime.storage
        storage.create_topic("orders", {"partitions": 1, "idempotent": bool(producer)} | settings)
        for number in range(END):
            if settings.get("event_sourcing"):
                storage.append_event("orders", 0, Record(key=b"a", aggregate_version=number + 1))
            else:
                storage.publish("orders", 0, [make_record(number, producer)])
        storage.register_group("billing", "orders", 1)
        storage.commit_offsets("billing", "orders", {0: committed})
        then(storage)
    return system.tree()


def last_log(files):
    return max(path for path in files if path.startswith("orders/") and path.endswith(".log"))


def edit(files, path, change):
    files[path] = replace(files[path], data=change(files[path].data))


def set_checkpoint(files, offset):
    edit(files, HWM, lambda _: b"%d\n" % offset)


def tear(files):
    edit(files, last_log(files), lambda data: data[:-1])


def empty(files):
    edit(files, last_log(files), lambda _: b"")


def remove_log(files):
    del files[last_log(files)]


def remove_segment(files):
    del files[last_log(files).replace(".log", ".index")]
    remove_log(files)


def publish_after_start(tree, record=None):
    """Return the offset of the first new record."""
    with start(MemoryFileSystem(tree, clock=NOON)) as runtime:
        assert runtime.storage is not None, runtime.diagnostics
        (offset,) = runtime.storage.publish("orders", 0, [record or make_record(0)])
        return offset


def list_crash_states(files, system):
    return crash_states(system.trace, seed=7, disk=Disk(MemoryFileSystem(files).root))


def stage(state, *, offset=None, payloads=()):
    """Return a step that leaves a transaction unfinished."""
    messages = [
        StagedRecord("orders", 0, Message(producer_id="txn", sequence=number, payload=payload))
        for number, payload in enumerate(payloads, 1)
    ]
    offsets = [StagedOffset("orders", "billing", "m", 1, 0, offset, 1)] if offset else []
    now = machine(MemoryFileSystem(clock=NOON)).moment()
    values = {"id": "pay", "producer": "txn", "state": state, "revision": 1}
    values |= {"created_at": now, "updated_at": now, "messages": messages, "offsets": offsets}
    return lambda storage: storage.journal_append(values)


@pytest.mark.parametrize(
    ("damage", "committed", "producer", "first_new"),
    [
        (tear, 0, b"", END),
        (empty, 0, b"", END),
        (remove_log, 0, b"", END),
        (remove_segment, END - 1, b"", END),
        (remove_segment, 0, b"till", END),
        (tear, END + 3, b"till", END + 3),
    ],
)
def test_no_crash_during_the_startup_loses_the_proof(damage, committed, producer, first_new):
    files = make_files(committed=committed, producer=producer)
    damage(files)
    system = MemoryFileSystem(files, clock=NOON)
    with start(system) as runtime:
        first_lost = runtime.plan.partitions["orders", 0].log.next_offset
    for state in list_crash_states(files, system):
        # The producer sends its first lost record again, which must not count as a duplicate.
        assert publish_after_start(state.tree, make_record(first_lost, producer)) == first_new
    with start(system) as runtime:
        assert (runtime.plan.verdict, runtime.plan.actions) == ("starts_with_damage", ())


def test_a_decided_commit_is_written_once_after_the_gap():
    files = make_files(then=stage("committing", offset=END + 2, payloads=["debit"]))
    tear(files)
    system = MemoryFileSystem(files, clock=NOON)
    start(system).close()
    for state in list_crash_states(files, system):
        tree = cut_tails(
            state.tree, list_refused_tails(state.tree, plan(MemoryEvidence(state.tree)))
        )
        with start(MemoryFileSystem(tree, clock=NOON)) as runtime:
            records = runtime.storage.partition("orders", 0).records(END - 1)
            assert [(it.offset, it.payload) for it in records if not it.is_control] == [
                (END + 2, b"debit")
            ]


@pytest.mark.parametrize("stored", [END + 1, 92, layout.MAX_OFFSET])
def test_a_checkpoint_alone_proves_no_loss(stored):
    files = make_files(committed=END)
    set_checkpoint(files, stored)
    assert publish_after_start(files) == END


def test_a_crash_and_a_test_offset_prove_no_loss():
    files = make_files(committed=END + 50)
    tear(files)
    set_checkpoint(files, END - 1)
    assert publish_after_start(files) == END - 1


def test_the_index_of_events_confirms_a_loss():
    files = make_files(event_sourcing=True)
    remove_segment(files)
    assert publish_after_start(files, Record(payload=b"no event")) == END


@pytest.mark.parametrize(
    "arguments", [{"committed": END}, {"then": stage("open", offset=END)}], ids=["group", "staged"]
)
def test_no_group_is_ahead_of_a_log_whose_checkpoint_lagged(arguments):
    files = make_files(**arguments)
    remove_segment(files)
    set_checkpoint(files, END - 1)
    assert publish_after_start(files) == END


def test_no_offset_in_an_index_is_reused_if_the_checkpoint_lagged():
    def publish_large(storage):
        storage.partition("orders", 0).roll()
        for _ in range(2):  # the index has an entry for the second one
            storage.publish("orders", 0, [Record(payload=bytes(100))])

    files = make_files(then=publish_large)
    remove_log(files)
    set_checkpoint(files, END + 1)
    assert publish_after_start(files) == END + 2


@pytest.mark.parametrize(("beyond", "first_new"), [(0, END - 1 + 2**32), (1, END)])
def test_an_absurd_committed_offset_does_not_extend_the_gap(beyond, first_new):
    files = make_files(committed=END - 1 + 2**32 + beyond)
    tear(files)
    assert publish_after_start(files) == first_new


def test_a_directory_with_the_name_of_the_new_index_does_not_stop_the_start():
    files = make_files()
    tear(files)
    files[f"orders/{layout.segment_index(0, END)}"] = None
    assert publish_after_start(files) == END + 1


def test_a_crash_during_a_truncation_leaves_no_gap():
    files = make_files()
    system = MemoryFileSystem(files, clock=NOON)
    with start(system) as runtime:
        runtime.storage.partition("orders", 0).truncate(3)
    for state in list_crash_states(files, system):
        with start(MemoryFileSystem(state.tree, clock=NOON)) as runtime:
            assert not runtime.plan.partitions["orders", 0].hwm.is_ahead_of_log


def test_a_refused_truncation_keeps_the_checkpoint():
    system = MemoryFileSystem(make_files(cleanup_policy="compact"), clock=NOON)
    with start(system) as runtime:
        runtime.storage.compact("orders", 0)
        with pytest.raises(WriteRefusedError):
            runtime.storage.partition("orders", 0).truncate(3)
    assert int(system.tree()[HWM].data) == END


def shows_gap_after_compaction(files):
    system = MemoryFileSystem(files, clock=NOON)
    with start(system) as runtime:
        for number in range(END):
            runtime.storage.publish("orders", 0, [make_record(number)])
        assert runtime.storage.compact("orders", 0).records_removed
    with start(system) as runtime:
        codes = {item.code for item in runtime.plan.findings}
    return bool(codes & {"segment_offsets_gap", "segment_ends_early"})


@pytest.mark.parametrize("damage", [tear, empty])
def test_compaction_does_not_hide_the_gap(damage):
    files = make_files(cleanup_policy="compact", committed=END)
    damage(files)
    assert shows_gap_after_compaction(files)


def test_the_marker_of_the_last_remaining_segment_does_not_hide_the_gap():
    def compact(storage):
        """The last closed segment keeps its first record, so a broker starts on it."""
        log = storage.partition("orders", 0)
        log.roll()
        storage.publish("orders", 0, [Record(key=b"kept"), Record(key=b"old")])
        log.roll()
        storage.publish("orders", 0, [Record(key=b"old")])
        log.roll()
        storage.compact("orders", 0)

    files = make_files(cleanup_policy="compact", committed=END + 3, then=compact)
    remove_segment(files)
    remove_segment(files)
    assert any(path.startswith(f"{last_log(files)}.") for path in files)
    assert shows_gap_after_compaction(files)
