"""One queue for each log: who shares an fsync, who is answered when, and what an error ends."""

import asyncio
import errno
import threading
import time
from bisect import bisect_left
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from msgspec import structs
from support.storage_help import apply_startup_repairs, check_partition_log

from cursus.formats.record import Record, decode, encode_frame
from cursus.formats.segment.frames import find_complete_frames
from cursus.storage.disk.durable import Durable, Operation
from cursus.storage.disk.executor import ThreadExecutor
from cursus.storage.disk.locks import lock_partition
from cursus.storage.disk.open_logs import OpenLogs
from cursus.storage.errors import ReadError, StoreError, UnwritableError, WriteFailedError
from cursus.storage.log.compaction import compact_copies
from cursus.storage.log.partition_log import LogContext, PartitionLog
from cursus.storage.log_settings import LogSettings

TOPIC = "orders"
SETTINGS = LogSettings(log_index_size_bytes=4096, log_retention_hours=-1)


def value(number: int) -> Record:
    return Record(payload=b"value %06d" % number)


@asynccontextmanager
async def opened(
    place: Path,
    settings: LogSettings = SETTINGS,
    observer: Callable[[Operation], None] = lambda _operation: None,
) -> AsyncIterator[PartitionLog]:
    """A partition whose file jobs run in threads."""
    loop = asyncio.get_running_loop()
    executor = ThreadExecutor(loop)
    context = LogContext(
        loop,
        executor,
        Durable(observer),
        str(place),
        time.time_ns,
        lock_partition,
        compact_copies,
        OpenLogs(loop),
    )
    checked_log = check_partition_log(place, TOPIC, 0)[1]
    state = apply_startup_repairs(place, checked_log, settings.log_index_size_bytes)
    log = PartitionLog(context, TOPIC, 0, settings, state)
    try:
        yield log
    finally:
        await log.close()
        executor.close()


async def append(log: PartitionLog, number: int) -> int:
    end = log.add([value(number)])
    await log.until_durable(end)
    return end - 1


def fsyncs_log(operation: Operation) -> bool:
    return operation.kind == "fsync" and operation.path.endswith(".log")


def test_one_write_and_one_fsync_for_all_who_wait(tmp_path: Path) -> None:
    """While the first fsync is held up, 31 others come; the second one covers them all."""
    held, trace = threading.Event(), list[str]()

    def observer(operation: Operation) -> None:
        if operation.path.endswith(".log") and operation.kind in {"write", "fsync"}:
            trace.append(operation.kind)
            if trace == ["fsync", "write", "fsync"]:  # the first one is that of the opening
                assert held.wait(60)

    async def work() -> None:
        async with opened(tmp_path, observer=observer) as log:
            await log.open()
            first = asyncio.ensure_future(append(log, 0))
            while len(trace) < 3:
                await asyncio.sleep(0.001)
            others = [asyncio.ensure_future(append(log, at)) for at in range(1, 32)]
            await asyncio.sleep(0.01)
            assert (log.next, log.hwm) == (32, 0)
            assert not first.done()
            held.set()
            assert await asyncio.gather(first, *others) == list(range(32))
            assert trace == ["fsync", "write", "fsync", "write", "fsync"]
            assert [record.payload for record in await log.read(0)] == [
                value(at).payload for at in range(32)
            ]

    asyncio.run(work())


def offsets_of(frames: bytes) -> Iterator[int]:
    position = 0
    while position < len(frames):
        start = position + 4
        end = start + int.from_bytes(frames[position:start], "big")
        yield decode(frames, start, end).offset
        position = end


def test_no_record_is_acknowledged_before_its_fsync(tmp_path: Path) -> None:
    """By the order of events, for 200 records of eight callers across many segments."""
    events: list[tuple[str, int]] = []

    def observer(operation: Operation) -> None:
        if operation.kind == "write" and operation.path.endswith(".log"):
            events.extend(("written", offset) for offset in offsets_of(operation.data))
        elif fsyncs_log(operation):
            events.append(("synced", -1))

    async def caller(log: PartitionLog) -> None:
        for at in range(25):
            events.append(("answered", await append(log, at)))

    async def work() -> None:
        settings = replace(SETTINGS, log_segment_bytes=4000)
        async with opened(tmp_path, settings, observer) as log:
            await asyncio.gather(*(caller(log) for _ in range(8)))
            assert len(log.extent.bases) > 3

    asyncio.run(work())
    syncs = [at for at, (kind, _) in enumerate(events) if kind == "synced"]
    written = {offset: at for at, (kind, offset) in enumerate(events) if kind == "written"}
    answered = {offset: at for at, (kind, offset) in enumerate(events) if kind == "answered"}
    assert sorted(written) == sorted(answered) == list(range(200))
    for offset, at in answered.items():
        assert bisect_left(syncs, written[offset]) < bisect_left(syncs, at)


def test_a_failed_fsync_fails_everybody_and_nothing_runs_behind_it(tmp_path: Path) -> None:
    broken, ran = threading.Event(), list[str]()

    def observer(operation: Operation) -> None:
        if broken.is_set() and fsyncs_log(operation):
            raise OSError(errno.EIO, "injected")

    async def work() -> None:
        async with opened(tmp_path, observer=observer) as log:
            await append(log, 0)
            broken.set()
            waiting = [append(log, at) for at in range(1, 17)]
            waiting.append(log.run_exclusive(lambda: ran.append("behind the failure")))
            waiting.append(log.roll())
            outcomes = await asyncio.gather(*waiting, return_exceptions=True)
            assert {type(item) for item in outcomes} == {WriteFailedError}
            assert ran == []
            broken.clear()
            # The reason is the log, even if the record could not be stored anyway.
            for records in ([value(99)], [], [Record(epoch=-1)]):
                with pytest.raises(UnwritableError):
                    log.add(records)
            # Who asks once more for what was sent before gets the error, too.
            with pytest.raises(WriteFailedError):
                await log.until_durable(5)
            await log.until_durable(1)
            assert (log.hwm, log.writable) == (1, False)
            assert [record.offset for record in await log.read(0)] == [0]

    asyncio.run(work())

    async def again() -> None:
        async with opened(tmp_path) as log:
            assert await append(log, 7) >= 1

    asyncio.run(again())


def test_when_durable_calls_back_in_offset_order(tmp_path: Path) -> None:
    answered_ends: list[int] = []

    async def work() -> None:
        async with opened(tmp_path) as log:

            def watch(end: int) -> None:
                log.when_durable(end, lambda _error: answered_ends.append(end))

            assert [log.add([value(at)]) for at in range(5)] == [1, 2, 3, 4, 5]
            for end in (2, 5, 1, 4, 1):
                watch(end)
            assert answered_ends == []
            await log.until_durable(5)
            watch(3)
            assert 3 not in answered_ends, "a callback must not run inside when_durable()"
            await asyncio.sleep(0)

    asyncio.run(work())
    assert answered_ends == [1, 1, 2, 4, 5, 3]


def test_a_caller_that_raises_does_not_stop_the_log(tmp_path: Path) -> None:
    problems: list[dict[str, Any]] = []

    def raises(_error: BaseException | None) -> None:
        raise ZeroDivisionError

    async def work() -> None:
        asyncio.get_running_loop().set_exception_handler(
            lambda _, context: problems.append(context)
        )
        async with opened(tmp_path) as log:
            log.when_durable(log.add([value(0)]), raises)
            assert await append(log, 1) == 1

    asyncio.run(work())
    assert [type(item["exception"]) for item in problems] == [ZeroDivisionError]


async def read_first_record(log: PartitionLog) -> None:
    assert len(await log.read(0)) == 1


async def acknowledge_first_record(log: PartitionLog) -> None:
    await log.until_durable(1)


@pytest.mark.parametrize("use", [read_first_record, acknowledge_first_record])
def test_reopened_log_is_synced_at_its_first_use(
    tmp_path: Path, use: Callable[[PartitionLog], Awaitable[None]]
) -> None:
    """A killed process may have left its last writes in the page cache only."""
    trace: list[Operation] = []

    async def work() -> None:
        async with opened(tmp_path) as log:
            await append(log, 0)
        async with opened(tmp_path, observer=trace.append) as log:
            assert trace == [], "an idle log opens nothing"
            await use(log)
            assert any(fsyncs_log(operation) for operation in trace)

    asyncio.run(work())


def test_add_frames_and_add_write_the_same_files(tmp_path: Path) -> None:
    settings = replace(SETTINGS, log_segment_bytes=3000, log_index_interval_bytes=300)

    def add_as_frames(log: PartitionLog, records: list[Record]) -> int:
        return log.add_frames(find_complete_frames(b"".join(map(encode_frame, records))))

    async def fill(place: Path, add: Callable[..., int]) -> dict[str, bytes]:
        place.mkdir()
        async with opened(place, settings) as log:
            for _ in range(12):
                records = [
                    structs.replace(value(at), topic=TOPIC.encode(), offset=log.next + at)
                    for at in range(10)
                ]
                await log.until_durable(add(log, records))
            page = await log.read_frames(15, max_records=3)
            assert [frame.data for frame in page] == [
                encode_frame(structs.replace(value(at % 10), topic=TOPIC.encode(), offset=at))
                for at in (15, 16, 17)
            ]
        # A slot begins with its CRC, and then has the time.
        files = {path.name: path.read_bytes() for path in (place / TOPIC).iterdir()}
        return {name: data[::12] if name.endswith(".crc") else data for name, data in files.items()}

    from_records = asyncio.run(fill(tmp_path / "records", PartitionLog.add))
    from_frames = asyncio.run(fill(tmp_path / "frames", add_as_frames))
    assert from_frames == from_records
    assert len(from_records) > 5


def test_a_close_answers_what_was_added_and_refuses_what_comes_later(tmp_path: Path) -> None:
    async def work() -> None:
        async with opened(tmp_path) as log:
            waiting = [asyncio.ensure_future(append(log, at)) for at in range(20)]
            await asyncio.sleep(0)
            await log.close()
            assert await asyncio.gather(*waiting) == list(range(20))
            with pytest.raises(UnwritableError):
                log.add([value(0)])
            with pytest.raises(StoreError):
                await log.read(0)

    asyncio.run(work())


@pytest.mark.slow
def test_appends_reads_rolls_and_retention_at_once(tmp_path: Path) -> None:
    settings = replace(SETTINGS, log_segment_bytes=2000, log_retention_bytes=6000)

    async def work() -> None:
        async with opened(tmp_path, settings) as log:
            done = asyncio.Event()

            async def write() -> None:
                for at in range(150):
                    await append(log, at)

            async def read() -> None:
                while not done.is_set():
                    start = log.log_start
                    try:
                        offsets = [record.offset for record in await log.read(start)]
                    except ReadError as error:
                        if error.code == "offset_out_of_range":
                            continue  # retention was faster
                        raise
                    assert offsets == list(range(start, start + len(offsets)))

            async def retain() -> None:
                while not done.is_set():
                    assert (await log.retain()).failure is None
                    await log.roll()

            others = [asyncio.ensure_future(act()) for act in (read, read, retain)]
            await asyncio.gather(*(write() for _ in range(4)))
            done.set()
            await asyncio.gather(*others)
            assert log.hwm == 600
            left = [record.offset for record in await log.read(log.log_start)]
            assert left == list(range(log.log_start, 600))

    asyncio.run(work())


def test_idle_logs_release_their_file_descriptors(tmp_path: Path) -> None:
    def held() -> int:
        links = Path("/proc/self/fd").iterdir()
        return sum(str(path.resolve()).startswith(str(tmp_path)) for path in links)

    async def work() -> None:
        loop = asyncio.get_running_loop()
        executor = ThreadExecutor(loop)
        open_logs = OpenLogs(loop, limit=5)
        context = LogContext(
            loop,
            executor,
            Durable(),
            str(tmp_path),
            time.time_ns,
            lock_partition,
            compact_copies,
            open_logs,
        )
        logs = [PartitionLog(context, TOPIC, at, SETTINGS) for at in range(40)]
        for round_ in range(2):
            for log in logs:
                assert await append(log, round_) == round_
            await asyncio.sleep(0.05)
            assert held() <= 4 * 6
        open_logs.evict_unused_since(loop.time())
        await asyncio.sleep(0.05)
        assert (held(), len(open_logs)) == (0, 0)
        for log in logs:
            assert len(await log.read(0)) == 2
            await log.close()
        executor.close()

    asyncio.run(work())
