"""The write queue, one job at a time: the test finishes each job and moves the clock."""

import asyncio

import pytest

from cursus.storage.disk.write_queue import LogQueue
from cursus.storage.errors import OpenFailedError, StoreError, WriteRefusedError

NO_DESCRIPTORS = OpenFailedError("partition_open_failed")


class SteppedQueue(LogQueue):
    """A queue that begins at offset 5. ``responses`` has each awaited end, with its error code."""

    def __init__(self, **options):
        self.now, self.jobs, self.writes, self.responses = 0.0, [], [], []
        loop = asyncio.get_running_loop()
        loop.time = lambda: self.now
        super().__init__(
            loop,
            executor=lambda job, done: self.jobs.append((job, done)),
            write=self.writes.append,
            end=5,
            make_error=lambda cause, nothing_written: StoreError("partition_write_unavailable"),
            after_job=lambda: None,
            **options,
        )

    def expect(self, end):
        self.when_durable(end, lambda error: self.responses.append((end, error and error.code)))

    async def settle(self):
        for _ in range(4):
            await asyncio.sleep(0)

    async def finish_job(self, error=None, seconds=0):
        await self.settle()
        self.now += seconds
        job, done = self.jobs.pop()
        done(job(), error)
        await self.settle()


def test_waiting_for_a_running_write_adds_no_fsync():
    async def run():
        queue = SteppedQueue()
        queue.add("a")
        await queue.settle()
        queue.expect(6)
        await queue.finish_job()
        assert (queue.responses, queue.idle) == ([(6, None)], True)

    asyncio.run(run())


def test_records_from_before_the_startup_are_synced_once():
    async def run():
        queue = SteppedQueue(synced_since_startup=False)
        queue.expect(5)
        queue.expect(4)
        await queue.finish_job()
        assert (queue.responses, queue.writes, queue.idle) == ([(4, None), (5, None)], [[]], True)

    asyncio.run(run())


def test_an_item_is_replaced_only_before_its_write_starts():
    async def run():
        queue = SteppedQueue()
        queue.add("a")
        await queue.settle()
        queue.add("b")
        assert (queue.replace(6, "A"), queue.replace(7, "B")) == (False, True)
        await queue.finish_job()
        await queue.finish_job()
        assert queue.writes == [["a"], ["B"]]

    asyncio.run(run())


@pytest.mark.parametrize(
    ("seconds", "turns", "started"),
    [(0.0008, ["c"], 1), (0.002, ["c"], 0), (0.002, ["c", "d"], 1), (0.002, ["cd"], 1)],
)
def test_after_a_slow_write_the_queue_lingers_for_as_many_items(seconds, turns, started):
    async def run():
        queue = SteppedQueue()
        queue.add("a")
        queue.add("b")
        await queue.finish_job(seconds=seconds)
        for items in turns:
            for item in items:
                queue.add(item)
            await queue.settle()
        assert len(queue.jobs) == started

    asyncio.run(run())


def test_a_failed_write_fails_all_that_is_queued_except_the_close():
    async def run():
        queue = SteppedQueue()
        queue.expect(queue.add("a"))
        job = asyncio.create_task(queue.run_exclusive(list))
        close = asyncio.create_task(queue.close(list))
        await queue.finish_job(OSError())
        await queue.finish_job()
        assert queue.responses == [(6, "partition_write_unavailable")]
        assert (job.exception().code, close.exception()) == ("partition_write_unavailable", None)
        assert queue.idle

    asyncio.run(run())


def test_a_stalled_write_is_retried_while_readers_and_jobs_fail():
    async def run():
        queue = SteppedQueue(stalls_on_open_failure=True, synced_since_startup=False)
        queue.expect(queue.add("a"))
        queue.expect(5)
        job = asyncio.create_task(queue.run_exclusive(list))
        await queue.finish_job(NO_DESCRIPTORS)
        queue.expect(5)
        queue.expect(6)
        assert (job.exception().code, queue.jobs) == ("partition_open_failed", [])
        queue.now += 1
        await queue.finish_job()
        assert queue.responses == [(5, "partition_open_failed")] * 2 + [(6, None)] * 2

    asyncio.run(run())


@pytest.mark.parametrize(
    ("error", "end", "writable"),
    [
        (None, 3, True),
        (WriteRefusedError("truncate_compacted_segment"), 5, True),
        (NO_DESCRIPTORS, 5, True),
        (OSError(), 5, False),
    ],
)
def test_only_a_truncation_that_may_have_changed_files_is_fatal(error, end, writable):
    async def run():
        queue = SteppedQueue(stalls_on_open_failure=True)
        await asyncio.gather(
            queue.truncate(list, 3), queue.finish_job(error), return_exceptions=True
        )
        assert (queue.next, queue.durable, queue.failure is None) == (end, end, writable)

    asyncio.run(run())


def test_another_thread_cannot_wait_for_the_queue():
    async def run():
        with pytest.raises(StoreError) as refusal:
            await asyncio.to_thread(SteppedQueue().expect, 5)
        assert refusal.value.code == "storage_not_owned"

    asyncio.run(run())


def test_one_job_runs_at_a_time_if_a_callback_adds_items():
    async def run():
        def add_two_writes(_error):
            queue.add("b")
            asyncio.get_running_loop().call_soon(queue.add, "c")

        queue = SteppedQueue()
        queue.when_durable(queue.add("a"), add_two_writes)
        await queue.finish_job()
        assert len(queue.jobs) == 1

    asyncio.run(run())


def test_a_log_that_cannot_wait_for_its_files_fails_with_the_cause():
    async def run():
        queue, cause = SteppedQueue(stalls_on_open_failure=False), OSError("no descriptors")
        error = OpenFailedError("partition_open_failed")
        error.__cause__ = cause
        queue.add("a")
        await queue.finish_job(error)
        assert queue.failure is cause

    asyncio.run(run())
