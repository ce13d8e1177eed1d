"""The partition log: what it promises, with threads, restarts, and injected disk errors."""

import contextlib
import ctypes
import errno
import os
import random
import shutil
import tempfile
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

import pytest
from support.compactable_logs import (
    SMALL,
    TOPIC,
    log_settings,
    open_log,
    value,
    write_compactable_log,
)
from support.storage_help import apply_startup_repairs, check_partition_log, tree

from cursus import layout
from cursus.catalogue.findings import FormatError
from cursus.formats.record import MAX_RECORD_BYTES, Record
from cursus.storage.blocking_log import BlockingLog
from cursus.storage.disk.durable import Durable, Operation
from cursus.storage.errors import (
    ReadError,
    RefusedError,
    StoreError,
    WriteFailedError,
    WriteRefusedError,
)

HOUR_NS = 3600 * 10**9


class Clock:
    """Time that passes when a test says so."""

    def __init__(self) -> None:
        self.now = 1_900_000_000 * 10**9

    def __call__(self) -> int:
        return self.now


@pytest.fixture
def memory_dir(tmp_path: Path) -> Iterator[Path]:
    """A directory in memory, where there is one: hundreds of stores are opened in it."""
    if not os.access("/dev/shm", os.W_OK):
        yield tmp_path
        return
    with tempfile.TemporaryDirectory(dir="/dev/shm") as place:
        yield Path(place)


def payloads(store: BlockingLog) -> list[bytes]:
    return [record.payload for record in store.records()]


def log_file(place: Path, base: int = 0, topic: str = TOPIC) -> Path:
    return place / topic / layout.segment_log(0, base)


def index_file(place: Path, base: int = 0, topic: str = TOPIC) -> Path:
    return place / topic / layout.segment_index(0, base)


# -- appending, rolling, reading ---------------------------------------------------------------


def test_every_way_of_appending_gives_contiguous_offsets_that_survive_a_restart(
    tmp_path: Path,
) -> None:
    # Enqueued records are written by the next append, or else by close().
    sessions = [(0, [], 9), (9, [18], 19), (19, [], 28), (28, [37], 38)]
    for restarts, (start, last_appends, end) in enumerate(sessions):
        batch, queued = range(start + 1, start + 6), range(start + 6, start + 9)
        with open_log(tmp_path) as store:
            assert store.leo == store.hwm == start
            assert store.append(value(start)) == start
            assert store.append_batch([value(offset) for offset in batch]) == batch
            assert store.hwm == batch.stop
            assert store.enqueue([value(offset) for offset in queued]) == queued
            assert (store.leo, store.hwm) == (queued.stop, batch.stop)
            for offset in last_appends:
                assert store.append(value(offset)) == offset
                assert store.hwm == end
        with open_log(tmp_path) as store:
            assert payloads(store) == [value(offset).payload for offset in range(end)]
            assert [record.offset for record in store.records()] == list(range(end))
            assert len(store.segments) > restarts


def test_topic_partition_and_offset_are_those_of_the_log(tmp_path: Path) -> None:
    with open_log(tmp_path) as store:
        store.append(Record(topic=b"other", partition=9, offset=77, payload=b"x"))
        (record,) = store.read(0)
        assert (record.topic, record.partition, record.offset) == (b"orders", 0, 0)


def test_a_record_that_cannot_be_written_uses_no_offset(tmp_path: Path) -> None:
    with open_log(tmp_path) as store:
        store.append(value(0))
        before = tree(tmp_path)
        for wrong, code in (
            (Record(payload=bytes(MAX_RECORD_BYTES)), "record_too_large"),
            (Record(key=bytes(65_536)), "encode_field_too_long"),
            (Record(epoch=-1), "encode_epoch_negative"),
            (Record(sequence=2**64), "encode_value_out_of_range"),
            (Record(epoch=2**63), "encode_value_out_of_range"),
        ):
            for way in (store.append, lambda r: store.append_batch([value(9), r])):
                with pytest.raises(FormatError) as refused:
                    way(wrong)
                assert refused.value.code == code
        assert tree(tmp_path) == before
        assert store.append(value(1)) == 1


@pytest.mark.slow
def test_the_largest_record_goes_whole_into_a_segment(tmp_path: Path) -> None:
    with open_log(tmp_path) as store:
        store.append(value(0))
        room = MAX_RECORD_BYTES - 80 - len(TOPIC)
        assert store.append(Record(payload=bytes(room))) == 1
        assert store.segments == (0, 1)
        assert [len(record.payload) for record in store.read(1)] == [room]
    with open_log(tmp_path) as store:
        assert store.leo == 2


def test_a_read_goes_across_segments_within_its_limits(tmp_path: Path) -> None:
    with open_log(tmp_path) as store:
        for at in range(100):
            store.append(value(at))
        assert len(store.segments) > 10
        frame = store.active_bytes  # of more than one record
        for start in range(101):
            read_back = store.read(start, max_records=7)
            assert [record.offset for record in read_back] == list(
                range(start, min(start + 7, 100))
            )
        assert len(store.read(3, max_bytes=1)) == 1
        assert 1 < len(store.read(3, max_bytes=frame)) < 100
        assert [record.offset for record in store.read(3, end=5)] == [3, 4]
        for wrong in (-1, 101):
            with pytest.raises(ReadError) as refused:
                store.read(wrong)
            assert refused.value.code == "offset_out_of_range"
            assert refused.value.detail == {"requested": wrong, "earliest": 0, "latest": 100}


@contextlib.contextmanager
def edit_index(path: Path) -> Iterator[list[bytearray]]:
    """Yield the entries of an offset index, and write them back: 8 bytes offset, 8 position."""
    data = path.read_bytes()
    used = len(data.rstrip(b"\0")) // 16 * 16
    entries = [bytearray(data[at : at + 16]) for at in range(0, used, 16)]
    yield entries
    path.write_bytes(b"".join(entries) + data[used:])


def shift_positions(path: Path) -> None:
    with edit_index(path) as entries:
        for entry in entries:
            entry[15] = (entry[15] + 3) % 256


def reverse_entries(path: Path) -> None:
    with edit_index(path) as entries:
        entries.reverse()


def point_beyond_the_log(path: Path) -> None:
    with edit_index(path) as entries:
        for entry in entries:
            entry[8] = 0x7F


def truncate_in_the_tenth_entry(path: Path) -> None:
    os.truncate(path, 9 * 16 + 5)


def fill_with_zeros(path: Path) -> None:
    path.write_bytes(bytes(path.stat().st_size))


@pytest.mark.slow
@pytest.mark.parametrize(
    "damage",
    [
        shift_positions,
        reverse_entries,
        point_beyond_the_log,
        truncate_in_the_tenth_entry,
        fill_with_zeros,
        Path.unlink,
    ],
)
def test_damaged_offset_index_does_not_affect_reads_or_appends(
    tmp_path: Path, damage: Callable[[Path], None]
) -> None:
    settings = log_settings(log_segment_bytes=20_000, log_index_interval_bytes=300)
    with open_log(tmp_path, settings) as store:
        for at in range(300):
            store.append(value(at))
        assert len(store.segments) > 1
    for base in store.segments:
        damage(index_file(tmp_path, base))
    with open_log(tmp_path, settings) as store:
        for start in range(0, 300, 7):
            assert [record.offset for record in store.read(start, max_records=5)] == list(
                range(start, min(start + 5, 300))
            )
        assert store.append(value(300)) == 300


def test_a_damaged_closed_segment_fails_the_read_that_meets_it(tmp_path: Path) -> None:
    with open_log(tmp_path) as store:
        for at in range(30):
            store.append(value(at))
        path = log_file(tmp_path, store.segments[1])
        data = bytearray(path.read_bytes())
        data[4] ^= 0xFF
        path.write_bytes(data)
        assert len(store.read(0)) == store.segments[1]
        path.with_suffix(".crc").unlink()
        assert store.read(0, end=store.segments[1])
        with pytest.raises(ReadError) as refused:
            store.read(0)
        assert refused.value.code == "unsupported_record_format"
        assert (refused.value.path, refused.value.position) == (str(path), 0)


def test_the_timer_rolls_an_old_segment_and_takes_the_queue_with_it(tmp_path: Path) -> None:
    clock = Clock()
    settings = log_settings(log_segment_roll_ms=1000)
    with open_log(tmp_path, settings, clock=clock) as store:
        clock.now += 2 * 10**9
        assert not store.tick(), "an empty segment does not roll"
        store.append(value(0))
        store.enqueue([value(1), value(2)])
        assert store.tick()
        assert store.segments == (0, 3), "the base is above what was queued"
        assert store.hwm == 3
        assert not store.tick()
        store.append(value(3))
    with open_log(tmp_path, settings) as store:
        assert [record.offset for record in store.records()] == [0, 1, 2, 3]
        assert check_partition_log(tmp_path, TOPIC, 0)[1].findings == ()  # type: ignore[union-attr]


def test_an_oversize_batch_fills_the_index_and_no_more(tmp_path: Path) -> None:
    settings = log_settings(log_index_size_bytes=32, log_index_interval_bytes=64)
    with open_log(tmp_path, settings) as store:
        store.append_batch([value(at) for at in range(20)])
        assert store.segments == (0,)
        assert index_file(tmp_path).stat().st_size == 32
        store.append(value(20))
        assert store.segments == (0, 20)
        assert len(payloads(store)) == 21
    with open_log(tmp_path, settings) as store:
        assert len(payloads(store)) == 21


# -- opening -----------------------------------------------------------------------------------


def test_a_locked_partition_is_refused_at_once(tmp_path: Path) -> None:
    with open_log(tmp_path) as store:
        store.append(value(0))
        before = tree(tmp_path)
        with pytest.raises(RefusedError) as refused:
            open_log(tmp_path)
        assert refused.value.code == "storage_locked"
        assert tree(tmp_path) == before
        store.append(value(1))
    open_log(tmp_path).close()


def test_log_that_changed_after_the_startup_check_is_not_opened(tmp_path: Path) -> None:
    with open_log(tmp_path) as store:
        for at in range(10):
            store.append(value(at))
    state = apply_startup_repairs(tmp_path, check_partition_log(tmp_path, TOPIC, 0)[1], 0)
    last = log_file(tmp_path, store.segments[-1])
    data = last.read_bytes()
    last.write_bytes(data[:-1])
    before = tree(tmp_path)
    for known_state in (state, None):
        with pytest.raises(RefusedError) as refused:
            BlockingLog.open(Durable(), str(tmp_path), TOPIC, 0, known_state)
        assert refused.value.code == "file_changed_while_reading"
    assert tree(tmp_path) == before
    last.write_bytes(data)
    BlockingLog.open(Durable(), str(tmp_path), TOPIC, 0, state).close()


@pytest.mark.slow
def test_a_torn_tail_is_cut_and_appends_go_on_behind_it(memory_dir: Path) -> None:
    with open_log(memory_dir, log_settings()) as store:
        store.append_batch([value(at) for at in range(3)])
    whole = log_file(memory_dir).read_bytes()
    frame = len(whole) // 3
    for cut in range(2 * frame, 3 * frame):
        log_file(memory_dir).write_bytes(whole[:cut])
        with open_log(memory_dir, log_settings()) as store:
            assert store.leo == 2
            assert store.append(value(2)) == 2
        assert log_file(memory_dir).read_bytes() == whole


def test_open_syncs_the_log_and_its_directories(tmp_path: Path) -> None:
    """A killed process may have left its last writes in memory only."""
    with open_log(tmp_path) as store:
        store.append(value(0))
    trace: list[Operation] = []
    open_log(tmp_path, observer=trace.append).close()
    kinds = [(item.kind, Path(item.path).name) for item in trace]
    assert kinds == [  # and nothing is changed where nothing has to be
        ("fsync", layout.segment_log(0, 0)),
        ("sync_directory", TOPIC),
        ("sync_directory", tmp_path.name),
    ]


def test_a_closed_segment_that_becomes_the_last_one_is_made_writable(tmp_path: Path) -> None:
    with open_log(tmp_path) as store:
        for at in range(20):
            store.append(value(at))
        store.apply_retention()
        bases = store.segments
    assert log_file(tmp_path, bases[-2]).stat().st_mode & 0o777 == 0o400
    log_file(tmp_path, bases[-1]).unlink()
    index_file(tmp_path, bases[-1]).unlink()
    with open_log(tmp_path) as store:
        assert store.append(value(0)) == bases[-1]
    assert log_file(tmp_path, bases[-2]).stat().st_mode & 0o777 == 0o600


def test_the_internal_topic_syncs_its_index_with_the_append(tmp_path: Path) -> None:
    trace: list[Operation] = []
    topic = layout.INTERNAL_TOPIC
    with open_log(tmp_path, SMALL, topic=topic, observer=trace.append) as store:
        store.append(value(0))
        store.append(value(1))
        trace.clear()
        store.append(value(2))  # the first record after the index interval of 200 bytes
        kinds = [(item.kind, Path(item.path).suffix) for item in trace]
        assert ("write", ".index") in kinds
        assert kinds[-1] == ("fsync", ".index")


# -- maintenance -------------------------------------------------------------------------------


def test_retention_stops_at_the_first_segment_that_stays(tmp_path: Path) -> None:
    clock = Clock()
    settings = log_settings(log_segment_bytes=400, log_retention_hours=1)
    with open_log(tmp_path, settings, clock=clock) as store:
        for at in range(20):
            store.append(value(at))
        bases = store.segments
        old = clock.now - 2 * HOUR_NS
        for base in bases:
            os.utime(log_file(tmp_path, base), ns=(old, old))
        os.utime(log_file(tmp_path, bases[2]), ns=(clock.now, clock.now))
        assert store.apply_retention().removed == bases[:2]
        assert store.segments == bases[2:]
        assert store.log_start == bases[2]
        with pytest.raises(ReadError):
            store.read(0)
        assert store.apply_retention().removed == ()


def test_retention_never_touches_the_internal_topic(tmp_path: Path) -> None:
    settings = log_settings(log_segment_bytes=400, log_retention_bytes=1)
    with open_log(tmp_path, settings, topic=layout.INTERNAL_TOPIC) as store:
        for at in range(20):
            store.append(value(at))
        assert store.apply_retention().skipped_reason == "policy_disabled"
        assert store.log_start == 0


def latest_of(store: BlockingLog) -> dict[bytes, bytes]:
    return {record.key: record.payload for record in store.records()}


def test_compaction_keeps_the_latest_value_of_every_key(tmp_path: Path) -> None:
    store, latest = write_compactable_log(tmp_path)
    with store:
        before = len(payloads(store))
        result = store.compact()
        assert result.segments_rewritten > 3
        assert before - len(payloads(store)) == result.records_removed > 60
        assert latest_of(store) == latest
        for start in range(store.leo + 1):  # every hole can be asked for
            assert all(record.offset >= start for record in store.read(start))
        assert store.compact().skipped_reason == "no_superseded_records"
        for at in range(40):
            store.append(value(200 + at, b"key 0"))
        assert store.compact().records_removed > 0
        latest[b"key 0"] = value(239).payload
        assert latest_of(store) == latest
    with open_log(tmp_path, store.inner.settings) as again:
        assert latest_of(again) == latest
        assert again.leo == 160


@pytest.mark.slow
def test_truncation_drops_the_tail_and_appends_go_on(memory_dir: Path) -> None:
    for offset in range(0, 31):
        place = memory_dir / str(offset)
        with open_log(place) as store:
            for at in range(30):
                store.append(value(at))
            assert store.truncate(offset) == (offset < 30)
            assert store.leo == store.hwm == offset
            assert payloads(store) == [value(at).payload for at in range(offset)]
            assert store.append(value(99)) == offset
        with open_log(place) as store:
            assert store.leo == offset + 1
            assert not [
                item
                for item in check_partition_log(place, TOPIC, 0)[1].findings  # type: ignore[union-attr]
                if item.code != "index_missing"
            ]


def test_truncating_into_a_compacted_segment_is_refused(tmp_path: Path) -> None:
    store, _ = write_compactable_log(tmp_path)
    with store:
        store.compact()
        before = tree(tmp_path)
        with pytest.raises(WriteRefusedError) as refused:
            store.truncate(store.segments[1])
        assert refused.value.code == "truncate_compacted_segment"
        assert tree(tmp_path) == before


# -- all together ------------------------------------------------------------------------------


WRITES = ("append", "append_batch", "enqueue", "enqueue")  # enqueue is twice as likely
ACTIONS = (*WRITES, "flush", "roll", "tick", "retain", "compact", "truncate", "reopen", "read")


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_random_operations_agree_with_a_list_model(memory_dir: Path, seed: int) -> None:
    """Random operations against a list of (offset, key, payload), with restarts in between."""
    chance = random.Random(seed)
    clock = Clock()
    settings = log_settings(
        log_segment_bytes=chance.choice([300, 900, 4000]),
        log_index_size_bytes=chance.choice([48, 4096]),
        log_index_interval_bytes=chance.choice([1, 150, 600]),
        log_segment_roll_ms=1000,
        log_cleanup_policy=chance.choice(["delete", "compact", "delete,compact"]),
        log_min_cleanable_dirty_ratio=0.01,
        log_retention_hours=-1,
        log_retention_bytes=3000,
    )
    store = open_log(memory_dir, settings, clock=clock)
    model: list[tuple[int, bytes, bytes]] = []
    end = 0

    def random_records() -> list[Record]:
        return [
            Record(key=b"k%d" % chance.randrange(5), payload=bytes(chance.randrange(80)))
            for _ in range(chance.randrange(1, 9))
        ]

    for _ in range(150):
        action = chance.choice(ACTIONS)
        if action in WRITES:
            records = random_records()
            if action == "append":
                records = records[:1]
                offsets = range(end, end + 1)
                assert store.append(records[0]) == end
            else:
                offsets = getattr(store, action)(records)
            assert offsets == range(end, end + len(records))
            end = offsets.stop
            model += [(o, r.key, r.payload) for o, r in zip(offsets, records, strict=True)]
        elif action == "flush":
            store.flush()
            assert store.hwm == store.leo == end
        elif action == "roll":
            store.roll()
        elif action == "tick":
            clock.now += chance.randrange(2 * 10**9)
            store.flush()
            store.tick()
        elif action == "retain":
            before = store.segments
            gone = store.apply_retention().removed
            assert gone == before[: len(gone)]
            model = [item for item in model if item[0] >= store.log_start]
        elif action == "compact":
            if store.compact().segments_rewritten:
                closed = store.segments[-1]
                latest = {key: offset for offset, key, _ in model if offset < closed}
                model = [i for i in model if i[0] >= closed or latest[i[1]] == i[0]]
        elif action == "truncate":
            offset = chance.randrange(store.log_start, end + 1)
            with contextlib.suppress(WriteRefusedError):  # compacted
                store.truncate(offset)
                end = offset
                model = [item for item in model if item[0] < end]
        elif action == "reopen":
            store.close()
            store = open_log(memory_dir, settings, clock=clock)
            assert store.leo == store.hwm == end
        else:
            start = chance.randrange(store.log_start, store.leo + 1)
            count = chance.randrange(1, 20)
            read_back = [(r.offset, r.key, r.payload) for r in store.read(start, max_records=count)]
            assert read_back == [i for i in model if start <= i[0] < store.hwm][:count]
    store.flush()
    assert [(r.offset, r.key, r.payload) for r in store.records()] == model
    store.close()


# -- faults ------------------------------------------------------------------------------------


class Switch:
    """Hands operations to an observer, once there is one."""

    def __init__(self) -> None:
        self.observer: Callable[[Operation], None] = lambda _operation: None

    def __call__(self, operation: Operation) -> None:
        self.observer(operation)


class Fault:
    """Lets ``number`` operations pass; then nothing works any more, as in a crash."""

    def __init__(self, number: int, code: int = errno.EIO) -> None:
        self.left = number
        self.code = code

    def __call__(self, operation: Operation) -> None:
        if self.left <= 0:
            raise OSError(self.code, os.strerror(self.code), operation.path)
        self.left -= 1


def count_of(work: Callable[[Callable[[Operation], None]], None]) -> int:
    """Count the operations of ``work`` when nothing fails."""
    trace: list[Operation] = []
    work(trace.append)
    return len(trace)


@pytest.mark.slow
@pytest.mark.parametrize("code", [errno.EIO, errno.ENOSPC, errno.EROFS])
def test_appends_that_fail_anywhere_lose_nothing_that_was_acknowledged(
    memory_dir: Path, code: int
) -> None:
    """At every single operation: appends, batches, rolls, queued appends, close, reopen."""
    acknowledged: list[int] = []

    def work(place: Path, observer: Callable[[Operation], None]) -> None:
        acknowledged.clear()
        try:
            store = open_log(place, observer=observer)
        except WriteFailedError:
            return
        try:
            for _ in range(8):
                acknowledged.append(store.append(value(0)))
                acknowledged.extend(store.append_batch([value(1)] * 2))
            queued = store.enqueue([value(2)] * 3)
            store.flush()
            acknowledged.extend(queued)
            store.close()
        except WriteFailedError:
            with pytest.raises(WriteFailedError):
                store.append(value(9))
            store.close()

    total = count_of(lambda observer: work(memory_dir / "whole", observer))
    assert len(acknowledged) == 27
    for number in range(total):
        place = memory_dir / str(number)
        work(place, Fault(number, code))
        # Not counting what an append that failed may have left.
        kept = list(acknowledged)
        with open_log(place) as store:
            stored_offsets = [record.offset for record in store.records()]
            assert stored_offsets[: len(kept)] == kept
            assert stored_offsets == list(range(len(stored_offsets)))
            assert store.append(value(3)) == len(stored_offsets)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("maintain", "policy", "required_offsets"),
    [
        (BlockingLog.apply_retention, "delete", lambda log: range(log.log_start, 40)),
        (BlockingLog.compact, "compact", lambda _log: [37, 38, 39]),
        (lambda log: log.truncate(13), "delete", lambda log: range(log.leo)),
    ],
    ids=["retention", "compaction", "truncation"],
)
def test_maintenance_that_is_cut_off_anywhere_leaves_a_log_that_opens(
    memory_dir: Path,
    maintain: Callable[[BlockingLog], object],
    policy: str,
    required_offsets: Callable[[BlockingLog], Iterable[int]],
) -> None:
    settings = log_settings(
        log_segment_bytes=900,
        log_index_interval_bytes=200,
        log_cleanup_policy=policy,
        log_min_cleanable_dirty_ratio=0.01,
        log_retention_hours=-1,
        log_retention_bytes=1500,
    )

    with open_log(memory_dir / "original", settings) as store:
        for at in range(40):
            store.append(value(at, b"key %d" % (at % 3)))

    def work(place: Path, observer: Callable[[Operation], None]) -> set[int]:
        shutil.copytree(memory_dir / "original", place)
        switch = Switch()
        store = open_log(place, settings, observer=switch)
        switch.observer = observer  # from here on only
        with contextlib.suppress(OSError, StoreError):
            maintain(store)
        offsets = {record.offset for record in store.records()}
        switch.observer = lambda _operation: None
        store.close()
        return offsets

    before = set(range(40))
    trace: list[Operation] = []
    after = work(memory_dir / "whole", trace.append)
    assert after < before
    for number in range(len(trace)):
        place = memory_dir / str(number)
        work(place, Fault(number))
        with open_log(place, settings) as store:
            offsets = {record.offset for record in store.records()}
            assert after <= offsets <= before
            assert offsets >= set(required_offsets(store))
            assert store.log_start <= min(offsets)
            assert store.leo == max(offsets) + 1
            maintain(store)
            assert {record.offset for record in store.records()} == after
            names = os.listdir(place / TOPIC)
            assert not [item for item in names if item.endswith((".deleted", ".compacting"))]


def test_a_directory_that_cannot_be_synced_after_a_rename_is_a_warning(tmp_path: Path) -> None:
    switch = Switch()
    store, latest = write_compactable_log(tmp_path, switch)
    seen: list[str] = []

    def observer(operation: Operation) -> None:
        if operation.kind == "sync_directory":
            seen.append(operation.path)
            if len(seen) % 2 == 0:  # the second one of each segment, after its renames
                raise OSError(errno.EIO, "injected")

    with store:
        switch.observer = observer
        result = store.compact()
        switch.observer = lambda _operation: None
        assert result.warning is not None
        assert result.segments_rewritten > 3
        assert latest_of(store) == latest
        assert store.writable


def appended_until(
    store: BlockingLog, record: Record, error: type[StoreError]
) -> tuple[int, StoreError]:
    """Append ``record`` until ``error`` is raised. Return the number of appends, and the error."""
    for count in range(10_000):
        try:
            store.append(record)
        except error as raised:
            return count, raised
    raise AssertionError("nothing stopped the appends")


# -- space -------------------------------------------------------------------------------------


class Space(Durable):
    """A real file system that claims to have ``free`` of ``total`` bytes."""

    free = 10_000
    total = 100_000
    asked = 0

    def free_bytes(self, path: str) -> int:
        self.asked += 1
        if self.free < 0:
            raise OSError(errno.EIO, "injected")
        return self.free

    def total_bytes(self, path: str) -> int:
        return self.total


def test_the_free_space_guard_refuses_and_grants_again(tmp_path: Path) -> None:
    clock, space = Clock(), Space()
    settings = log_settings(min_free_bytes=9_000, min_free_percent=5)
    with open_log(tmp_path, settings, fs=space, clock=clock) as store:
        granted, refused = appended_until(store, value(0), WriteRefusedError)
        assert refused.code == "insufficient_disk_space"
        # 10,000 free, 9,000 have to stay: a frame has 102 bytes, an index entry 16, a slot 12.
        assert granted == 7
        assert (space.asked, store.leo, store.writable) == (1, granted, True)
        with pytest.raises(WriteRefusedError):
            store.enqueue([value(0)])
        clock.now += 10**9
        assert store.append(value(granted)) == granted
        space.free = -1
        clock.now += 10**9
        with pytest.raises(WriteRefusedError):
            store.append(value(0))
        space.free = 10_000
        assert store.append(value(0)) == granted + 1


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A file system of 256 KiB, where we may make one."""
    libc = ctypes.CDLL(None, use_errno=True)
    place = tmp_path / "small"
    place.mkdir()
    if libc.mount(b"tmpfs", os.fsencode(place), b"tmpfs", 0, b"size=256k") != 0:
        pytest.skip("mounting is not permitted here; injected ENOSPC stands in")
    yield place
    libc.umount2(os.fsencode(place), 2)


def test_full_disk_keeps_acknowledged_records_and_retention_frees_it(small_disk: Path) -> None:
    no_minimum = {"min_free_bytes": 0, "min_free_percent": 0}
    settings = log_settings(log_segment_bytes=40_000, **no_minimum)
    store = open_log(small_disk, settings)
    acknowledged, failed = appended_until(store, Record(payload=bytes(5000)), WriteFailedError)
    assert isinstance(failed.__cause__, OSError)
    assert failed.__cause__.errno == errno.ENOSPC
    assert acknowledged > 30
    assert len(list(store.records())) == acknowledged, "what is there can be read"
    with pytest.raises(WriteFailedError):  # nothing is done with files of unknown contents
        store.apply_retention()
    store.close()
    freed = log_settings(log_segment_bytes=40_000, log_retention_bytes=80_000, **no_minimum)
    with open_log(small_disk, freed) as store:
        assert store.leo == acknowledged
        assert store.apply_retention().removed
        assert store.append(Record(payload=bytes(5000))) == acknowledged
