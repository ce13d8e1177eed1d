"""What the engine does with checksum files, and with records that do not match them."""

import asyncio
import errno
import os
import resource
from dataclasses import replace
from functools import partial
from unittest import mock

import pytest
from server.running import RunningBroker
from support.sync_watch import SyncWatch
from support.upkeep_help import COMPACTS, ManualMachine, producer_record

from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.broker.machine import this_machine
from cursus.broker.partition.fetch import fetch
from cursus.broker.settings import Settings
from cursus.client import CursusError
from cursus.client.sync import Client, EventStore
from cursus.evidence.directory import LogDirectory
from cursus.formats.record import Record
from cursus.replay.startup import plan
from cursus.server.context.time_searcher import TimeSearcher
from cursus.storage.disk.durable import Durable
from cursus.storage.errors import DamagedRecordError, StoreError
from cursus.storage.log_settings import LogSettings

LOG, CRC = f"t/{layout.segment_log(0, 0)}", "t/partition_0_segment_00000000000000000000.crc"
ON = LogSettings(log_index_size_bytes=4096, log_min_cleanable_dirty_ratio=0.01)
OFF = replace(ON, log_record_checksums=False)
EVENTS = {"partitions": 1, "event_sourcing": True}


def start(path, settings=ON, machine=None):
    return BlockingRuntime.start(str(path), Settings(log=settings), machine or this_machine())


def values(*numbers):
    return [Record(payload=b"value-%03d" % number) for number in numbers]


def write(path, records, settings=ON, topic=None):
    with start(path, settings) as runtime:
        runtime.storage.create_topic("t", topic or {"partitions": 1})
        runtime.storage.publish("t", 0, records)


def change(path, old, new):
    """Overwrite the last occurrence in place."""
    position = path.read_bytes().rindex(old)
    with path.open("r+b") as file:
        file.seek(position)
        file.write(new)


def check(path):
    """Return the findings with their offsets, and how many records of the topic have a slot."""
    with LogDirectory.at(str(path)) as evidence:
        found = plan(evidence)
    checked = sum(scan.checked_records for scan in found.partitions["t", 0].log.segments)
    return [(it.code, it.detail.get("offset")) for it in found.findings], checked


def count_fetched(storage, offset, committed=True):
    partition, decision = storage.inner.topics.partition("t", 0), storage.inner.decision
    limits = {"max_records": 1000, "max_bytes": 1 << 20}
    return storage.run(fetch(partition, offset, decision, committed=committed, **limits)).records


def fails_at(offset):
    text = "of topic t, partition 0, is corrupt: it has changed since it was written"
    return pytest.raises(StoreError, match=f"offset {offset} {text}")


@pytest.mark.parametrize("is_running", [False, True])
def test_reads_end_at_a_changed_record_which_is_logged_once(tmp_path, caplog, is_running):
    write(tmp_path, values(*range(100)))
    if not is_running:
        change(tmp_path / LOG, b"value-070", b"value-970")
    with start(tmp_path) as runtime:
        if is_running:
            change(tmp_path / LOG, b"value-070", b"value-970")
        storage, log = runtime.storage, runtime.storage.partition("t", 0)
        storage.publish("t", 0, values(100))
        for count in (
            lambda offset: len(log.read(offset)),
            lambda offset: count_fetched(storage, offset),
            lambda offset: count_fetched(storage, offset, committed=False),
        ):
            assert (count(0), count(71)) == (70, 30)
            with fails_at(70):
                count(70)
        assert ("record_changed", 70) in check(tmp_path)[0]
        assert storage.inner.topics.count_changed_records(("t", 0)) == 1
        log.truncate(70)
        assert storage.inner.topics.count_changed_records(("t", 0)) == 0
    assert caplog.text.count("offset 70 of topic t") == 1
    assert len(caplog.records) == 1
    assert "missing" not in caplog.text


def test_a_read_delivers_what_precedes_a_record_that_became_invalid(tmp_path):
    write(tmp_path, values(0, 1, 2))
    with start(tmp_path) as runtime:
        change(tmp_path / LOG, b"\x09value-001", b"\x19")
        assert count_fetched(runtime.storage, 0) == 1
        with pytest.raises(StoreError):
            count_fetched(runtime.storage, 1)


def overwrite(distance, data):
    return lambda old, start: old[: start + distance] + data + old[start + distance + len(data) :]


#: Damage to a frame of topic ``t``, with the code of the error.
UNREADABLE = {
    "zeros": (overwrite(0, bytes(512)), "record_length_invalid"),
    "length beyond the file": (overwrite(1, b"\x01"), "torn_record_body"),
    "magic": (overwrite(4, b"?"), "unsupported_record_format"),
    "offset": (overwrite(21, b"\x01"), "record_offset_not_contiguous"),
    "cut": (lambda old, start: old[: start + 9], "file_changed_while_reading"),
}


def damage_record(path, number, damage):
    """Damage one of 100 records of the same size, in place."""
    data = path.read_bytes()
    path.write_bytes(damage(data, number * len(data) // 100))


@pytest.mark.parametrize(("damage", "code"), UNREADABLE.values(), ids=UNREADABLE)
def test_an_unreadable_record_is_named_and_logged_once(tmp_path, caplog, damage, code):
    write(tmp_path, values(*range(100)))
    with start(tmp_path) as runtime:
        storage, log = runtime.storage, runtime.storage.partition("t", 0)
        assert count_fetched(storage, 0) == 100
        damage_record(tmp_path / LOG, 7, damage)
        assert count_fetched(storage, 0) == 7
        for read, offset in (log.read, 8), (log.read, 7), (partial(count_fetched, storage), 7):
            with pytest.raises(DamagedRecordError, match="of topic t, partition 0") as raised:
                read(offset)
            place = [raised.value.detail[it] for it in ("topic", "partition", "offset")]
            assert (raised.value.code, place) == (code, ["t", 0, offset])
        assert storage.inner.topics.count_changed_records(("t", 0)) == 1
        (line,) = caplog.messages
    assert "topic t, partition 0, cannot be read, because the log is damaged at offset 7" in line
    assert "may refuse to start" in line


def search_time(storage):
    storage.run(TimeSearcher().search(storage.inner.topics.partition("t", 0).log, 1 << 40))


def read_aggregate(storage):
    events = storage.inner.topics.partition("t", 0).events
    storage.run(events.read(None, [99], 1 << 20))


@pytest.mark.parametrize("settings", [ON, OFF], ids=["checksums", "none"])
@pytest.mark.parametrize(
    ("read", "topic"),
    [
        (search_time, None),
        (read_aggregate, EVENTS),
        (lambda it: it.compact("t", 0), {"partitions": 1, "cleanup_policy": "compact"}),
    ],
)
def test_each_kind_of_read_reports_an_unreadable_record(tmp_path, caplog, read, topic, settings):
    write(tmp_path, values(*range(100)), settings, topic)
    with start(tmp_path, settings) as runtime:
        runtime.storage.partition("t", 0).roll()
        damage_record(tmp_path / LOG, 99, overwrite(0, bytes(4)))
        with pytest.raises(DamagedRecordError):
            read(runtime.storage)
        assert runtime.storage.inner.topics.count_changed_records(("t", 0)) == 1
    assert caplog.text.count("offset 99 of topic t, partition 0, cannot be read") == 1


def test_a_raw_frame_without_a_checksum_is_reported_if_it_cannot_be_decoded(tmp_path, caplog):
    write(tmp_path, values(*range(100)), OFF)
    with start(tmp_path, OFF) as runtime:
        damage_record(tmp_path / LOG, 8, overwrite(-2, b"\xff"))  # the last field of offset 7
        with pytest.raises(DamagedRecordError, match="offset 7 of topic t"):
            count_fetched(runtime.storage, 0)
    assert len(caplog.records) == 1


def test_the_server_reports_an_event_without_a_checksum_that_it_cannot_encode(tmp_path, caplog):
    write(tmp_path, [Record(payload=b"value", key=b"k", aggregate_version=1)], OFF, EVENTS)
    with RunningBroker(tmp_path) as broker, Client(f"127.0.0.1:{broker.port}") as client:
        assert EventStore(client, "t").version("k") == 1
        change(tmp_path / LOG, b"\x05value", b"\x19")
        with pytest.raises(CursusError, match="offset 0 of topic t, partition 0, cannot be read"):
            EventStore(client, "t").read("k")
    assert caplog.text.count("cannot be read") == 1


def test_a_read_that_meets_a_truncation_reports_nothing(tmp_path, caplog):
    write(tmp_path, values(*range(100)))
    with start(tmp_path) as runtime:
        log = runtime.storage.inner.topics.partition("t", 0).log

        async def read_during_truncation():
            truncation = asyncio.create_task(log.truncate(7))
            await asyncio.sleep(0)

            async def run_after_truncation(job):
                await truncation
                return job()

            with mock.patch.object(log, "run_concurrently", run_after_truncation):
                return await log.read(0)

        records = runtime.storage.run(read_during_truncation())
        assert (len(records), log.list_changed_offsets(), caplog.text) == (7, [], "")


def test_a_lack_of_descriptors_does_not_let_a_changed_record_pass(tmp_path):
    class Busy(Durable):
        def open_read(self, path):
            if path.endswith(".crc"):
                raise OSError(errno.EMFILE, "too many")
            return super().open_read(path)

    write(tmp_path, values(0))
    with start(tmp_path, ON, this_machine(Busy())) as it, pytest.raises(OSError, match="too many"):
        it.storage.partition("t", 0).read(0)


def test_the_file_is_not_kept_open_if_descriptors_are_scarce(tmp_path, monkeypatch):
    write(tmp_path, values(0))
    monkeypatch.setattr(resource, "getrlimit", lambda _: (32, 32))
    with start(tmp_path) as runtime:
        for number in (1, 2):
            runtime.storage.publish("t", 0, values(number))
        held = {os.path.realpath(f"/proc/self/fd/{it}") for it in os.listdir("/proc/self/fd")}
        assert held & {str(tmp_path / LOG), str(tmp_path / CRC)} == {str(tmp_path / LOG)}
    assert check(tmp_path) == ([], 3)


def test_a_slot_follows_the_only_fsync_and_has_its_second(tmp_path):
    world = ManualMachine()
    write(tmp_path, values(0))
    with start(tmp_path, ON, world.machine) as runtime:
        runtime.storage.publish("t", 0, values(1))
        world.operations.clear()
        world.now = 0x6B49D200 * 10**9 + 999_999_999
        runtime.storage.publish("t", 0, values(2))
        steps = [(it.kind, it.path[-3:]) for it in world.operations]
        assert steps == [("write", "log"), ("fsync", "log"), ("write", "crc")]
    assert (tmp_path / CRC).read_bytes()[28:32].hex() == "6b49d200"


def test_a_failed_slot_fails_no_write_and_later_records_get_theirs(tmp_path, caplog):
    world = ManualMachine()
    write(tmp_path, values(0))
    with start(tmp_path, ON, world.machine) as runtime:
        for number in (1, 2, 3):
            world.fails = lambda it, number=number: number < 3 and it.path.endswith(".crc")
            assert runtime.storage.publish("t", 0, values(number))[0] == number
    assert check(tmp_path) == ([], 2)
    assert caplog.text.count("get no checksums") == 1


@pytest.mark.parametrize(
    ("replace_file", "checked"),
    [
        (lambda path: None, 1),
        (lambda path: path.write_bytes(b"garbage" * 99), 1),
        (lambda path: path.write_bytes(b"torn."), 1),
        (os.mkdir, 0),
        (os.mkfifo, 0),
        (lambda path: path.symlink_to(path.with_suffix(".log")), 0),
    ],
)
def test_a_damaged_file_leaves_its_records_unchecked(tmp_path, replace_file, checked):
    write(tmp_path, values(0, 1))
    (tmp_path / CRC).unlink()
    replace_file(tmp_path / CRC)
    with start(tmp_path) as runtime:
        assert runtime.plan.verdict == "starts_clean"
        runtime.storage.publish("t", 0, values(2))
        assert count_fetched(runtime.storage, 0) == 3
    assert check(tmp_path)[1] == checked


def test_offsets_that_are_reused_while_the_writing_is_off_raise_no_alarm(tmp_path, monkeypatch):
    write(tmp_path, values(0, 1, 2, 3))
    # The log loses its last record, and no checkpoint shows that.
    os.truncate(tmp_path / LOG, (tmp_path / LOG).stat().st_size * 3 // 4)
    (tmp_path / "t/partition_0.hwm").unlink()
    write(tmp_path, values(7), OFF)
    assert check(tmp_path) == ([], 3)
    with start(tmp_path) as runtime:
        runtime.storage.partition("t", 0).roll()
        runtime.storage.publish("t", 0, values(4))
    watch = SyncWatch(tmp_path, monkeypatch)
    with start(tmp_path, OFF) as runtime:
        log = runtime.storage.partition("t", 0)
        log.truncate(2)
        assert not watch.unsynced_before("unlink", "t/*.log") & {"t", CRC}
        log.append_batch(values(8, 8))
        log.roll()
        log.append_batch(values(8))
    write(tmp_path, values(9))
    assert check(tmp_path) == ([], 3)


def test_the_file_goes_with_its_segment(tmp_path):
    write(tmp_path, values(0), topic={"partitions": 1, "retention_bytes": 1})
    with start(tmp_path) as runtime:
        runtime.storage.partition("t", 0).roll()
        runtime.storage.retain("t", 0)
    assert not (tmp_path / CRC).exists()
    (tmp_path / CRC).write_bytes(bytes(12))  # as an earlier release leaves it
    assert check(tmp_path) == ([], 0)
    start(tmp_path).close()
    assert not (tmp_path / CRC).exists()


@pytest.mark.slow
def test_compaction_ignores_a_changed_key_and_keeps_only_the_needed_slots(tmp_path):
    write(tmp_path, [Record(key=b"unchecked")], OFF, COMPACTS)
    keys = [b"key-a", b"key-b", *[b"hot"] * 50]
    write(tmp_path, [Record(key=key) for key in keys], ON, COMPACTS)
    with start(tmp_path) as runtime:
        change(tmp_path / LOG, b"key-b", b"key-a")
        log = runtime.storage.partition("t", 0)
        for slots in (3, 2):  # the second pass removes the last "hot" of the first
            log.roll()
            runtime.storage.compact("t", 0)
            assert (tmp_path / CRC).stat().st_size == 24 + 24 * slots
            runtime.storage.publish("t", 0, [Record(key=b"hot")])
        assert log.inner.list_changed_offsets() == [2]
        assert [it.key for it in log.read(0)] == [b"unchecked", b"key-a"]
        with fails_at(2):
            count_fetched(runtime.storage, 2)
    start(tmp_path).close()
    assert check(tmp_path) == ([("record_changed", 2)], 4)


def write_events(path):
    with start(path) as runtime:
        runtime.storage.create_topic("t", EVENTS)
        runtime.storage.aggregates("t", 0)
        for key, count in ((b"cart-b", 99), (b"cart-a", 100)):
            events = [
                Record(key=key, payload=b"tea", aggregate_version=n + 1) for n in range(count)
            ]
            runtime.storage.publish("t", 0, events)


@pytest.mark.parametrize(
    ("old", "new"), [(b"tea", b"tee"), (b"cart-a", b"cart-b"), (bytes(7) + b"\x64\0", bytes(8))]
)
def test_a_changed_event_fails_its_own_aggregate_and_no_other(tmp_path, old, new):
    write_events(tmp_path)
    change(tmp_path / LOG, old, new)
    for version in (100, 101):  # the first start rewrites the index
        assert check(tmp_path)[0] == [("record_changed", 198)]
        with start(tmp_path) as runtime:
            storage = runtime.storage
            assert storage.aggregates("t", 0).version(b"cart-a") == 100
            events = storage.inner.topics.partition("t", 0).events
            storage.append_event("t", 0, Record(key=b"cart-b", aggregate_version=version))
            for key, count in ((b"cart-a", 99), (b"cart-b", version)):
                _, (frames,) = storage.run(events.read(None, events.offsets(key, 1), 1 << 20))
                assert len(frames) == count
            with fails_at(198):
                storage.run(events.read(None, events.offsets(b"cart-a", 100), 1 << 20))


def test_without_its_index_no_aggregate_is_built_on_a_changed_event(tmp_path):
    write_events(tmp_path)
    change(tmp_path / LOG, b"cart-a", b"cart-b")
    (tmp_path / "t/partition_0/partition_0_stream.idx").write_bytes(b"")
    with start(tmp_path) as runtime, fails_at(198):
        runtime.storage.aggregates("t", 0)


@pytest.mark.parametrize("new", [b"sender" + (66).to_bytes(8), b"sender" + bytes(8), b"tender"])
def test_a_changed_sequence_neither_drops_nor_repeats_a_record(tmp_path, new):
    records = [producer_record("sender", number) for number in (1, 2, 3)]
    write(tmp_path, records[:2], topic={"partitions": 1, "idempotent": True})
    change(tmp_path / LOG, b"sender", new)
    assert check(tmp_path) == ([("record_changed", 1)], 2)
    with start(tmp_path) as runtime:
        assert [list(runtime.storage.publish("t", 0, [it])) for it in records[1:]] == [[], [2]]


@pytest.mark.parametrize(("old", "new"), [(b"commit", b"bommit"), (b"pay-1", b"pay-3")])
def test_a_changed_marker_neither_hides_its_records_nor_lets_consumers_wait(tmp_path, old, new):
    write(tmp_path, values(0))
    with start(tmp_path) as runtime:
        data = Record(transactional_id=b"pay-1", transaction_state=b"open")
        marker = Record(transactional_id=b"pay-1", transaction_marker=b"commit")
        runtime.storage.partition("t", 0).append_batch([data, *values(2), marker])
    change(tmp_path / LOG, old, new)
    with start(tmp_path) as runtime:
        assert count_fetched(runtime.storage, 0) == 1
        with fails_at(3):
            count_fetched(runtime.storage, 1)


@pytest.mark.parametrize(
    ("old", "new", "starts"),
    [
        (b'"offset":11', b'"offset":10', True),
        (b'"offset":22', b'"offset":23', False),
        (b'"epoch":1', b'"epoch":3', False),  # the replay takes the last commit for a fenced one
        (b'"partition_count":1', b'"partition_count":3', False),
    ],
)
def test_a_changed_record_prevents_the_start_if_it_decides_a_group(tmp_path, old, new, starts):
    write(tmp_path, values(*range(30)))
    with start(tmp_path) as runtime:
        runtime.storage.register_group("g", "t", 1)
        for offset in (11, 22):
            runtime.storage.commit_offsets("g", "t", {0: offset})
    logs = [it for it in tmp_path.glob("__consumer_offsets/*.log") if old in it.read_bytes()]
    change(max(logs, key=lambda it: b'"offset":22' in it.read_bytes()), old, new)
    with start(tmp_path) as runtime:
        assert runtime.plan.first_cause.code == "record_changed"
        assert (runtime.storage is not None) == runtime.plan.consumers.status.ready == starts
        assert not starts or runtime.storage.groups["g"].offsets == {"t": {0: 22}}


def test_slots_that_cannot_be_removed_prevent_a_truncation_but_no_start(tmp_path, caplog):
    write(tmp_path, values(0, 1))
    os.truncate(tmp_path / CRC, 36)
    world = ManualMachine()
    world.fails = lambda it: it.path.endswith(".crc")
    with start(tmp_path, ON, world.machine) as runtime, pytest.raises((StoreError, OSError)):
        runtime.storage.partition("t", 0).truncate(1)
    assert "Delete this file" in caplog.text
    assert check(tmp_path)[1] == 2


@pytest.mark.slow
@pytest.mark.parametrize("new_offset", [1, 1 << 40])
def test_a_changed_offset_does_not_move_a_record_out_of_a_read(tmp_path, new_offset):
    write(tmp_path, [Record(key=key) for key in (b"a", b"b", b"b", b"b")], ON, COMPACTS)
    with start(tmp_path) as runtime:
        log = runtime.storage.partition("t", 0)
        log.roll()
        log.compact()
        change(tmp_path / LOG, b"t" + (3).to_bytes(12), b"t" + new_offset.to_bytes(12))
        assert count_fetched(runtime.storage, 0) == 1
        for offset in (1, 3):
            with fails_at(3):
                count_fetched(runtime.storage, offset)
