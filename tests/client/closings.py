"""Programs that read and close in unusual tasks, threads and ``except`` blocks.

Each gets a started consumer, and is listed with its outcome. The client's block ends after it.
"""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from typing import NamedTuple

from cursus.client import Client, Consumer, sync


class Outcome(NamedTuple):
    committed: int
    warnings: int = 0
    error: str | None = None


COMMITTED = Outcome(committed=1)
REPEATED = Outcome(committed=0)
WARNED = Outcome(committed=0, warnings=1)
NO_PROGRESS = Outcome(committed=0, error="no_progress")
PROGRAMS = {}


def program(outcome):
    def register(function):
        PROGRAMS[function.__name__] = function, outcome
        return function

    return register


def execute(name, address, group):
    """Run a program. The first word of its name says what it needs."""
    function, _ = PROGRAMS[name]

    async def main():
        async with Client(address) as client:
            consumer = Consumer(client, "t", group=group)
            await consumer.start()
            await function(consumer)

    with suppress(KeyError):  # the failure of its work
        if name.startswith("sync_"):
            with sync.Client(address) as client:
                consumer = sync.Consumer(client, "t", group=group)
                consumer.start()
                function(consumer)
        elif name.startswith("steps_"):
            with asyncio.Runner() as runner:
                consumer = Consumer(Client(address), "t", group=group)
                runner.run(consumer.start())
                try:
                    function(consumer, runner.run)
                finally:
                    runner.run(consumer.client.close())
        else:
            asyncio.run(main())


async def work(consumer):
    await consumer.get()


async def run_to_end(coroutine):
    """Run a task, and leave its result where it is."""
    await asyncio.wait([asyncio.create_task(coroutine)])


# -- tasks ------------------------------------------------------------------------------------


@program(COMMITTED)
async def close_with_a_time_limit(consumer):
    await asyncio.wait_for(consumer.get(), 60)
    await asyncio.wait_for(consumer.close(), 60)


@program(REPEATED)
async def close_with_a_time_limit_after_a_failure(consumer):
    @asynccontextmanager
    async def closing():
        try:
            yield
        finally:
            await asyncio.wait_for(consumer.close(), 60)

    with suppress(KeyError):
        async with closing():
            raise KeyError(await consumer.get())


@program(NO_PROGRESS)
async def close_behind_a_shield(consumer):
    await consumer.get()
    await asyncio.shield(consumer.close())


@program(COMMITTED)
async def the_reader_returns_nothing(consumer):
    await asyncio.gather(work(consumer), asyncio.sleep(0))
    await consumer.close()


@program(NO_PROGRESS)
async def the_reader_returns_its_record(consumer):
    await run_to_end(consumer.get())
    await consumer.close()


@program(NO_PROGRESS)
async def the_reader_returns_its_batch(consumer):
    await run_to_end(consumer.get_many())
    await consumer.close()


@program(Outcome(committed=2, warnings=1))
async def each_read_has_its_own_task(consumer):
    for _ in range(3):
        await asyncio.create_task(consumer.get())
    await consumer.close()


@program(WARNED)
async def the_reader_is_cancelled(consumer):
    async def slow():
        await consumer.get()
        asyncio.current_task().cancel()
        await asyncio.Event().wait()

    await run_to_end(slow())
    await consumer.close()


@program(WARNED)
async def the_reader_is_still_at_work(consumer):
    async def reader():
        received.set_result(await consumer.get())
        await asyncio.Event().wait()

    received = asyncio.Future()
    worker = asyncio.create_task(reader())
    await received
    await consumer.client.close()
    worker.cancel()


@program(Outcome(committed=0, warnings=1, error="no_progress"))
async def another_task_fails_in_its_loop_over_the_batch(consumer):
    async def process(batch):
        for record in batch:
            raise KeyError(record)

    await run_to_end(process(await consumer.get_many()))
    await consumer.close()


@program(WARNED)
async def the_reader_swallows_its_cancellation(consumer):
    async def reader():
        with suppress(asyncio.CancelledError):
            received.set_result(await consumer.get())
            await asyncio.Event().wait()

    received = asyncio.Future()
    worker = asyncio.create_task(reader())
    await received
    worker.cancel()
    await worker
    await consumer.close()


@program(NO_PROGRESS)
async def the_reader_closes_while_another_task_is_at_work_after_its_loop(consumer):
    async def process(batch):
        received.set_result([record.value for record in batch])
        await asyncio.Event().wait()

    received = asyncio.Future()
    worker = asyncio.create_task(process(await consumer.get_many()))
    await received
    try:
        await consumer.client.close()
    finally:
        worker.cancel()


@program(NO_PROGRESS)
async def a_watcher_closes_before_the_result_is_seen(consumer):
    async def watcher():
        await asyncio.wait([task])
        await consumer.client.close()

    task = asyncio.create_task(consumer.get())
    await asyncio.gather(task, watcher())


@program(Outcome(committed=2))
async def a_record_comes_together_with_a_cancellation(consumer):
    await consumer.get()
    asyncio.current_task().cancel()
    await asyncio.wait_for(consumer.get(), 60)
    with suppress(asyncio.CancelledError):  # it is still pending
        await asyncio.sleep(0)
    asyncio.current_task().uncancel()
    await consumer.close()


# -- a thread that runs each call in an event loop ----------------------------------------------


@program(NO_PROGRESS)
def steps_read_and_close(consumer, run):
    run(consumer.get())


@program(COMMITTED)
def steps_read_commit_and_close(consumer, run):
    run(consumer.get())
    run(consumer.commit())


@program(COMMITTED)
def steps_run_a_worker_and_close(consumer, run):
    run(work(consumer))


@program(REPEATED)
def steps_close_after_a_failure(consumer, run):
    raise KeyError(run(consumer.get()))


# -- except blocks ----------------------------------------------------------------------------


@program(COMMITTED)
async def a_job_in_an_except_block(consumer):
    try:
        raise OSError
    except OSError:
        await consumer.get()
        await consumer.close()


@program(Outcome(committed=2))
async def a_job_goes_on_in_an_except_block(consumer):
    try:
        async for _ in consumer:
            raise OSError
    except OSError:
        await consumer.get()
        await consumer.client.close()


@program(REPEATED)
async def the_work_fails_in_an_except_block(consumer):
    try:
        raise OSError
    except OSError:
        try:
            raise KeyError(await consumer.get())
        finally:
            await consumer.close()


@program(REPEATED)
async def the_work_raises_the_older_exception_again(consumer):
    try:
        raise KeyError
    except KeyError as error:
        try:
            await consumer.get()
            raise error
        finally:
            await consumer.close()


@program(REPEATED)
async def a_bare_raise_ends_the_block_of_the_client(consumer):
    try:
        raise KeyError
    except KeyError:
        async with consumer.client:
            await consumer.get()
            raise


@program(Outcome(committed=3))
def sync_job_goes_on_in_an_except_block(consumer):
    consumer.get()
    try:
        raise OSError
    except OSError:
        consumer.get_many(max_records=2)
        consumer.close()


@program(REPEATED)
def sync_work_fails_in_an_except_block(consumer):
    try:
        raise OSError
    except OSError:
        try:
            raise KeyError(consumer.get())
        finally:
            consumer.close()


@program(REPEATED)
def sync_bare_raise_ends_the_block(consumer):
    try:
        raise KeyError
    except KeyError:
        with consumer:
            consumer.get()
            raise


# -- threads and pools ------------------------------------------------------------------------


@program(REPEATED)
def sync_thread_closes_in_a_job_after_a_failure(consumer):
    try:
        raise KeyError(consumer.get())
    finally:
        asyncio.run(asyncio.to_thread(consumer.close))


@program(NO_PROGRESS)
def sync_thread_that_has_ended(consumer):
    thread = threading.Thread(target=consumer.get)
    thread.start()
    thread.join()
    consumer.close()


@program(COMMITTED)
def sync_job_returns_nothing(consumer):
    def job():
        consumer.get()

    with ThreadPoolExecutor(1) as pool:
        pool.submit(job)
    consumer.close()


@program(NO_PROGRESS)
def sync_next_job_of_the_same_thread_closes(consumer):
    with ThreadPoolExecutor(1) as pool:
        pool.submit(consumer.get)
        pool.submit(consumer.close)


@program(Outcome(committed=1, warnings=1))
def sync_task_fails_in_a_thread_that_has_read_before(consumer):
    async def main():
        raise KeyError(consumer.get())

    consumer.get()
    with suppress(KeyError):
        asyncio.run(main())
    consumer.close()
