"""Programs that read one record and close. They use only what release 0.2.0 has too.

Each gets a started consumer, and is listed with what must become of the record.
"""

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, contextmanager, suppress

import anyio.to_thread

from cursus.client import Client, Consumer, sync

#: Whether the record is committed, and the number of warnings.
COMMITTED, REPEATED, WARNED = (1, 0), (0, 0), (0, 1)
PROGRAMS = {}
#: Seconds after which a slow thread begins to wait for its job.
LATE = 0.04


def program(*outcomes):
    def register(function):
        PROGRAMS[function.__name__] = function, outcomes
        return function

    return register


def execute(name, address, group):
    """Run a program. The first word of its name says what it needs."""
    function, _ = PROGRAMS[name]

    async def start():
        consumer = Consumer(Client(address), "t", group=group)
        await consumer.start()
        return consumer

    async def main():
        consumer = await start()
        async with consumer.client:
            with suppress(KeyError):
                await function(consumer)
                return
            await close_unasked(consumer.client.close)

    if name.startswith("sync_"):
        with sync.Client(address) as client:
            consumer = sync.Consumer(client, "t", group=group)
            consumer.start()
            with suppress(KeyError):
                function(consumer)
    elif name.startswith(("loop_", "portal_", "late_portal_")):
        with a_loop() if name.startswith("loop_") else a_portal(name.startswith("late_")) as call:
            consumer = call(start())
            with suppress(KeyError):
                function(consumer, call)
            call(consumer.client.close())
    else:
        asyncio.run(main())


@contextmanager
def a_loop():
    loop = asyncio.new_event_loop()
    yield loop.run_until_complete
    loop.close()


@contextmanager
def a_portal(late=False):
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever, daemon=True)
    thread.start()

    def call(work):
        job = asyncio.run_coroutine_threadsafe(work, loop)
        if late:
            time.sleep(LATE)
        return job.result()

    yield call
    loop.call_soon_threadsafe(loop.stop)
    thread.join()
    loop.close()


async def close_unasked(close):
    """Close as after SIGTERM, while the caller is busy."""
    ended = asyncio.Event()
    asyncio.ensure_future(close()).add_done_callback(lambda _: ended.set())
    await ended.wait()


async def work(consumer):
    await consumer.get()


async def fail(consumer):
    await asyncio.wait_for(asyncio.ensure_future(work(consumer)), 60)
    raise KeyError


async def until_done(task):
    while not task.done():
        await asyncio.sleep(0.001)


@program(COMMITTED)
async def close_with_a_time_limit(consumer):
    async def shut_down():
        await consumer.client.close()

    bystander = asyncio.create_task(asyncio.Event().wait())
    await consumer.get()
    await asyncio.wait_for(shut_down(), 60)
    bystander.cancel()


@program(REPEATED, WARNED)
async def close_with_a_time_limit_after_a_failure(consumer):
    @asynccontextmanager
    async def closing():
        try:
            yield
        finally:
            await asyncio.wait_for(consumer.close(), 60)

    async with closing():
        await consumer.get()
        raise KeyError


@program(COMMITTED)
async def close_two_at_once(consumer):
    await consumer.get()
    await asyncio.gather(consumer.close(), Consumer(consumer.client, "t").close())


@program(WARNED)
async def close_beside_the_work(consumer):
    async def process():
        await asyncio.sleep(0)
        raise KeyError

    await consumer.get()
    await asyncio.gather(process(), consumer.client.close(), return_exceptions=True)


@program(WARNED)
async def close_in_a_task_group_during_the_work(consumer):
    await consumer.get()
    async with asyncio.TaskGroup() as group:
        await until_done(group.create_task(consumer.client.close()))


@program(COMMITTED)
async def read_under_gather_beside_another_task(consumer):
    bystander = asyncio.create_task(asyncio.Event().wait())
    await asyncio.gather(asyncio.wait_for(work(consumer), 60), asyncio.sleep(0.01))
    await consumer.close()
    bystander.cancel()


@program(WARNED)
async def the_task_that_awaited_the_reader_fails(consumer):
    await asyncio.gather(fail(consumer), return_exceptions=True)
    await consumer.close()


@program(WARNED)
async def the_reader_is_cancelled(consumer):
    async def slow():
        await consumer.get()
        asyncio.current_task().cancel()
        await asyncio.sleep(60)

    await asyncio.wait([asyncio.create_task(slow())])
    await consumer.close()


@program(WARNED)
async def sigterm_closes_the_client_after_the_reader_has_ended(consumer):
    await asyncio.gather(work(consumer))
    await close_unasked(consumer.client.close)


@program(WARNED)
async def a_watcher_closes_before_the_result_is_seen(consumer):
    async def watcher():
        await until_done(task)
        await consumer.client.close()

    task = asyncio.create_task(consumer.get())
    await asyncio.gather(task, watcher())
    raise KeyError


@program(COMMITTED)
async def sigterm_and_the_reader_comes_back(consumer):
    async for _ in consumer:
        await close_unasked(consumer.close)


@program(COMMITTED)
async def a_worker_is_awaited_only_at_the_end(consumer):
    received, stop = asyncio.Event(), asyncio.Event()

    async def worker():
        await consumer.get()
        received.set()
        await stop.wait()

    task = asyncio.create_task(worker())
    await received.wait()
    stop.set()
    await task
    await consumer.close()


@program(WARNED)
async def a_worker_is_awaited_only_at_the_end_beside_another_task(consumer):
    """The guide names this limit."""
    bystander = asyncio.create_task(asyncio.Event().wait())
    await a_worker_is_awaited_only_at_the_end(consumer)
    bystander.cancel()


@program(WARNED)
async def a_result_is_not_collected(consumer):
    await until_done(asyncio.create_task(consumer.get()))
    await consumer.close()


@program(WARNED)
async def a_result_is_not_collected_in_a_task_group(consumer):
    async with asyncio.TaskGroup() as group:
        await until_done(group.create_task(consumer.get()))
    await consumer.close()


@program(WARNED)
async def a_result_comes_together_with_another(consumer):
    task, stop = asyncio.create_task(consumer.get()), asyncio.Future()
    task.add_done_callback(stop.set_result)
    await asyncio.wait([task, stop], return_when=asyncio.FIRST_COMPLETED)
    await consumer.close()


@program(WARNED)
async def a_result_comes_after_the_wait(consumer):
    stop, go_on = asyncio.Future(), asyncio.Event()

    async def slow():
        record = await consumer.get()
        stop.set_result(None)
        await go_on.wait()
        return record

    task = asyncio.create_task(slow())
    await asyncio.wait([task, stop], return_when=asyncio.FIRST_COMPLETED)
    go_on.set()
    await until_done(task)
    await consumer.close()


@program(COMMITTED)
async def a_result_comes_together_with_a_cancellation(consumer):
    await consumer.ready()
    asyncio.current_task().cancel()
    await asyncio.wait_for(consumer.get(), 60)
    with suppress(asyncio.CancelledError):  # it is still pending
        await asyncio.sleep(0)
    asyncio.current_task().uncancel()
    await consumer.close()


@program(COMMITTED)
async def a_result_comes_first(consumer):
    task, stop = asyncio.create_task(consumer.get()), asyncio.Future()
    await asyncio.wait([task, stop], return_when=asyncio.FIRST_COMPLETED)
    await asyncio.sleep(0)
    stop.set_result(None)
    await consumer.close()


async def left(work):
    """Return a task that has ended while nobody awaited it."""
    await until_done(task := asyncio.ensure_future(work))
    return task


@program(WARNED)
async def a_result_is_only_logged_with_its_task(consumer):
    assert "result=Record(" in repr(await left(consumer.get()))
    await consumer.close()


@program(WARNED)
async def a_batch_is_not_collected(consumer):
    await left(consumer.get_many())
    await consumer.close()


@program(WARNED)
async def a_late_result_is_used_by_a_task_that_fails(consumer):
    async def process(task):
        raise KeyError((await task).value)

    await asyncio.gather(process(await left(consumer.get())), return_exceptions=True)
    await consumer.close()


@program(WARNED)
async def a_late_result_is_used_by_a_task_that_is_still_at_work(consumer):
    async def process(task):
        used.set_result((await task).value)
        await asyncio.Event().wait()

    used = asyncio.Future()
    worker = asyncio.create_task(process(await left(consumer.get())))
    await used
    await consumer.close()
    worker.cancel()


@program(WARNED)
async def a_record_is_used_while_its_reader_is_at_work(consumer):
    async def reader():
        shown.set_result(await consumer.get())
        await asyncio.Event().wait()

    shown = asyncio.Future()
    worker = asyncio.create_task(reader())
    assert (await shown).value == b"a"
    await consumer.close()
    worker.cancel()


@program(REPEATED)
async def a_late_result_is_used_and_the_work_fails(consumer):
    async with consumer:
        raise KeyError((await (await left(consumer.get()))).value)


@program(COMMITTED)
async def a_late_result_comes_with_its_topic(consumer):
    async def read():
        return consumer.topic, await consumer.get()

    for result in asyncio.as_completed([read()]):
        assert (await result)[1].value == b"a"
    await consumer.close()


@program(COMMITTED)
async def a_late_result_is_used_in_a_thread(consumer):
    record = await (await left(consumer.get()))
    assert await asyncio.to_thread(lambda: record.value) == b"a"
    await consumer.close()


async def read_or_stop(consumer):
    task = asyncio.create_task(consumer.get())
    await asyncio.wait([task, asyncio.Future()], return_when=asyncio.FIRST_COMPLETED)
    return task


async def in_a_group(*works):
    async with asyncio.TaskGroup() as group:
        for each in works:
            group.create_task(each)


async def interrupted(together, work, *, cancel):
    """The work ends well. Then its sibling fails, or the wait for both is cancelled."""
    ended, parent = asyncio.Future(), asyncio.current_task()

    async def first():
        ended.set_result(await work)
        return ended.result()

    async def second():
        await until_done(ended)
        await asyncio.sleep(0.001)
        if not cancel:
            raise OSError
        parent.cancel()
        await asyncio.sleep(0.01)

    with suppress(OSError, ExceptionGroup, asyncio.CancelledError):
        await together(first(), second())
    parent.uncancel()
    return ended.result()


def after_an_interrupted_wait(name, together, cancel):
    async def dropped(consumer):
        await interrupted(together, consumer.get(), cancel=cancel)
        await consumer.close()

    async def used(consumer):
        assert (await interrupted(together, consumer.get(), cancel=cancel)).value == b"a"
        await consumer.close()

    async def finished(consumer):
        await interrupted(together, work(consumer), cancel=cancel)
        await consumer.close()

    for function, outcome in ((dropped, WARNED), (used, COMMITTED), (finished, COMMITTED)):
        PROGRAMS[f"{function.__name__}_after_{name}"] = function, (outcome,)


after_an_interrupted_wait("a_failed_gather", asyncio.gather, False)
after_an_interrupted_wait("a_cancelled_gather", asyncio.gather, True)
after_an_interrupted_wait("a_failed_group", in_a_group, False)
after_an_interrupted_wait("a_cancelled_group", in_a_group, True)
after_an_interrupted_wait(
    "a_cancelled_wait", lambda *works: asyncio.wait(map(asyncio.create_task, works)), True
)


@program((3, 0))
async def a_loop_uses_each_result(consumer):
    assert [(await read_or_stop(consumer)).result().value for _ in "abc"] == [b"a", b"b", b"c"]
    await consumer.close()


@program((2, 1))
async def a_loop_stops_before_it_uses_its_last_result(consumer):
    assert [(await read_or_stop(consumer)).result().value for _ in "ab"] == [b"a", b"b"]
    await read_or_stop(consumer)
    await consumer.close()


@program(COMMITTED)
def loop_reads_and_closes(consumer, call):
    call(consumer.get())
    call(consumer.close())


@program(REPEATED, WARNED)
def loop_closes_after_a_failure(consumer, call):
    try:
        call(consumer.get())
        raise KeyError
    finally:
        call(consumer.close())


PROGRAMS["portal_reads_and_closes"] = PROGRAMS["loop_reads_and_closes"]
PROGRAMS["portal_closes_after_a_failure"] = PROGRAMS["loop_closes_after_a_failure"]


@program(WARNED)
def portal_closes_in_another_thread(consumer, call):
    call(consumer.get())
    thread = threading.Thread(target=lambda: call(consumer.client.close()))
    thread.start()
    thread.join()


@program(COMMITTED)
def late_portal_reads_and_closes(consumer, call):
    call(consumer.get())
    call(consumer.close())


@program(COMMITTED)
def late_portal_runs_a_worker(consumer, call):
    async def worker():
        await consumer.get()
        await asyncio.sleep(2 * LATE)
        return 1

    call(worker())
    call(consumer.close())


@program(COMMITTED)
def late_portal_runs_a_worker_that_ends_at_once(consumer, call):
    async def worker():
        return len((await consumer.get()).value)

    call(worker())
    call(consumer.close())


@program(COMMITTED)
def portal_serves_another_loop(consumer, call):
    async def running():
        return asyncio.get_running_loop()

    async def main(loop):
        for step in (consumer.get, consumer.close):
            await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(step(), loop))

    asyncio.run(main(call(running())))


PROGRAMS["late_portal_closes_after_a_failure"] = PROGRAMS["loop_closes_after_a_failure"]


@program(COMMITTED)
async def a_job_in_an_except_block(consumer):
    try:
        raise OSError
    except OSError:
        await consumer.get()
        await consumer.close()


@program((2, 0))
async def a_loop_goes_on_in_an_except_block(consumer):
    try:
        async for _ in consumer:
            raise OSError
    except OSError:
        await anext(consumer)
        await consumer.client.close()


@program((2, 0))
async def time_limits_in_an_except_block(consumer):
    await asyncio.wait_for(consumer.get(), 60)
    try:
        raise OSError
    except OSError:
        await asyncio.wait_for(consumer.get(), 60)
        await asyncio.wait_for(consumer.close(), 60)


@program(COMMITTED)
async def a_worker_reads_for_an_inner_except_block(consumer):
    try:
        raise OSError
    except OSError:
        try:
            raise ValueError
        except ValueError:
            await asyncio.gather(work(consumer))
        await consumer.close()


@program(REPEATED)
async def the_work_fails_in_an_except_block(consumer):
    try:
        raise OSError
    except OSError:
        try:
            raise KeyError(await consumer.get())
        finally:
            await consumer.close()


@program(WARNED)
async def the_work_raises_the_older_exception_again(consumer):
    try:
        raise KeyError
    except KeyError as error:
        try:
            await consumer.get()
            raise error
        finally:
            await consumer.close()


@program(WARNED)
async def a_bare_raise_ends_the_block_of_the_client(consumer):
    try:
        raise KeyError
    except KeyError:
        async with consumer.client:
            await consumer.get()
            raise


@program(COMMITTED)
def portal_job_in_an_except_block(consumer, call):
    try:
        raise OSError
    except OSError:
        call(consumer.get())
        call(consumer.close())


@program(COMMITTED)
def sync_to_thread(consumer):
    async def main():
        await asyncio.to_thread(consumer.get)
        await asyncio.wait_for(asyncio.to_thread(consumer.close), 60)

    asyncio.run(main())


@program(WARNED)
def sync_to_thread_after_a_failure(consumer):
    async def main():
        try:
            await asyncio.to_thread(consumer.get)
            raise KeyError
        finally:
            await asyncio.to_thread(consumer.close)

    asyncio.run(main())


@program(COMMITTED)
def sync_limit_anyio_hides_the_failure(consumer):
    """The guide names this limit."""

    async def main():
        try:
            raise KeyError(await anyio.to_thread.run_sync(consumer.get))
        finally:
            await anyio.to_thread.run_sync(consumer.close)

    asyncio.run(main())


@program(COMMITTED)
def sync_thread_runs_a_loop_that_closes_in_a_job(consumer):
    consumer.get()
    asyncio.run(asyncio.to_thread(consumer.close))
    consumer.inner.abandon()  # or the close of the client would commit


@program(WARNED)
def sync_thread_runs_a_loop_that_closes_in_a_job_after_a_failure(consumer):
    try:
        raise KeyError(consumer.get())
    finally:
        asyncio.run(asyncio.to_thread(consumer.close))


@program(COMMITTED)
def sync_thread_runs_a_loop_that_reads_in_a_job(consumer):
    asyncio.run(asyncio.to_thread(consumer.get))
    consumer.close()


@program(WARNED)
def sync_to_thread_and_sigterm(consumer):
    async def main():
        await asyncio.to_thread(consumer.get)
        await close_unasked(lambda: asyncio.to_thread(consumer.close))
        raise KeyError

    asyncio.run(main())


@program((3, 0))
def sync_job_in_an_except_block(consumer):
    consumer.get()
    try:
        raise OSError
    except OSError:
        consumer.get_many()
        consumer.close()


@program(COMMITTED)
def sync_jobs_of_a_pool_in_an_except_block(consumer):
    try:
        raise OSError
    except OSError:
        sync_jobs_of_a_pool(consumer)


@program(REPEATED)
def sync_work_fails_in_an_except_block(consumer):
    try:
        raise OSError
    except OSError:
        try:
            raise KeyError(consumer.get())
        finally:
            consumer.close()


@program(WARNED)
def sync_bare_raise_ends_the_block(consumer):
    try:
        raise KeyError
    except KeyError:
        with consumer:
            consumer.get()
            raise


@program(COMMITTED)
def sync_jobs_of_a_pool(consumer):
    with ThreadPoolExecutor(1) as pool:
        pool.submit(consumer.get).result()
        pool.submit(consumer.close).result()


@program(WARNED)
def sync_thread_that_has_ended(consumer):
    thread = threading.Thread(target=consumer.get)
    thread.start()
    thread.join()
    consumer.close()


@program(COMMITTED)
def sync_jobs_of_one_thread_that_nobody_awaits(consumer):
    with ThreadPoolExecutor(1) as pool:
        pool.submit(lambda: consumer.get() and None)
        pool.submit(consumer.close)


@program(WARNED)
def sync_result_of_a_job_is_not_collected(consumer):
    with ThreadPoolExecutor(1) as pool:
        pool.submit(consumer.get)
        pool.submit(consumer.close)


@program(COMMITTED)
def sync_result_of_a_job_is_collected_late(consumer):
    with ThreadPoolExecutor(1) as pool:
        job = pool.submit(consumer.get)
    assert job.result().value == b"a"
    consumer.close()


@program((1, 1))
def sync_task_fails_in_a_thread_that_has_read_before(consumer):
    async def main():
        raise KeyError(consumer.get())

    consumer.get()
    with suppress(KeyError):
        asyncio.run(main())
    consumer.close()
