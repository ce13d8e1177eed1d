"""Programs whose calls do not show whether their last records are finished.

Most of them repeat those records or get an error, and one more call makes them right. The others
lose records, as the reference warns. Each program runs twice.

Source: docs/client-reference.md, "When a record is processed".
"""

import asyncio
import subprocess
import sys
from contextlib import nullcontext, suppress
from queue import SimpleQueue

import anyio.to_thread
import pytest
from support.eager_tasks import also_with_eager_tasks

from client.consumer.jobs import Run, WorkFailed, wrapped_tasks
from cursus.client import Client, InvalidRequest, sync

ONE_IN_EACH_RUN = [Run([0], committed=1), Run([1], committed=2)]
THREE_IN_EACH_RUN = [Run([0, 1, 2], committed=3), Run([3, 4, 5], committed=6)]
STUCK_AT_ONE = [Run([0], committed=0, error="no_progress")] * 2
STUCK_AT_THREE = [Run([0, 1, 2], committed=0, error="no_progress")] * 2


def without_and_with_commit(without, with_commit):
    return pytest.mark.parametrize(
        ("commits", "expected"), [(False, without), (True, with_commit)], ids=["plain", "commit"]
    )


# -- records that come again ------------------------------------------------------------------


@without_and_with_commit([Run([0, 1, 2], 2), Run([2, 3, 4], 4)], THREE_IN_EACH_RUN)
@pytest.mark.parametrize("over_batch", [False, True])
def test_break_after_the_work(jobs, over_batch, commits, expected):
    def blocking(consumer, work):
        for record in consumer.get_many() if over_batch else consumer:
            work(record)
            if len(work.done) == 3:
                if commits:
                    consumer.commit()
                break

    assert jobs.run(blocking) == expected


@without_and_with_commit([Run([0, 1, 2], 2), Run([2, 3, 4], 4)], THREE_IN_EACH_RUN)
def test_break_after_the_work_in_async_for(jobs, commits, expected):
    async def program(consumer, work):
        async for record in consumer:
            work(record)
            if len(work.done) == 3:
                if commits:
                    await consumer.commit()
                break

    assert jobs.run(program) == expected


@without_and_with_commit(STUCK_AT_ONE, ONE_IN_EACH_RUN)
def test_break_after_the_first_record(jobs, commits, expected):
    def blocking(consumer, work):
        for record in consumer:
            work(record)
            if commits:
                consumer.commit()
            break

    async def with_asyncio(consumer, work):
        async for record in consumer:
            work(record)
            if commits:
                await consumer.commit()
            break

    assert jobs.run(blocking) == jobs.run(with_asyncio) == expected


@without_and_with_commit(STUCK_AT_ONE, ONE_IN_EACH_RUN)
def test_a_job_takes_one_record_from_an_iterator(jobs, commits, expected):
    def blocking(consumer, work):
        work(next(iter(consumer)))
        if commits:
            consumer.commit()

    async def with_asyncio(consumer, work):
        work(await anext(consumer))
        if commits:
            await consumer.commit()

    assert jobs.run(blocking) == jobs.run(with_asyncio) == expected


def test_abandon_lets_a_job_look_at_a_record_and_leave_it(jobs):
    def blocking(consumer, work):
        work(next(iter(consumer)))
        consumer.abandon()

    async def with_asyncio(consumer, work):
        work(await anext(consumer))
        consumer.abandon()

    assert jobs.run(blocking) == jobs.run(with_asyncio) == [Run([0], committed=0)] * 2


def test_the_error_of_a_job_without_progress_says_what_to_call(jobs):
    with (
        pytest.raises(InvalidRequest, match=r"commit\(\).*abandon\(\)"),
        sync.Consumer(jobs.observer, "t", group="stuck") as consumer,
    ):
        next(iter(consumer))


def take_first_record_and_close(client, group):
    """A plain ``close()`` is not final, because a loop can still ask for more after it."""
    consumer = sync.Consumer(client, "t", group=group)
    consumer.start()
    next(iter(consumer))
    consumer.close()


def test_a_client_that_stays_open_notices_the_second_job_without_progress(jobs):
    with sync.Client(jobs.address) as client:
        take_first_record_and_close(client, "scheduled")
        with pytest.raises(InvalidRequest, match="no progress"):
            take_first_record_and_close(client, "scheduled")


def test_the_close_of_a_client_raises_nothing_if_a_later_job_has_made_progress(jobs):
    with sync.Client(jobs.address) as client:
        take_first_record_and_close(client, "resumed")
        with sync.Consumer(client, "t", group="resumed") as consumer:
            assert consumer.get().offset == 0
    assert jobs.observer.committed("resumed", "t", 0) == 1


def test_a_job_that_exits_inside_the_block_repeats_its_batch_with_a_warning(jobs, caplog):
    def program(consumer, work):
        for record in consumer.get_many(max_records=3):
            work(record)
        sys.exit(0)

    assert jobs.run(program) == [Run([0, 1, 2], committed=0, error="SystemExit")] * 2
    assert ["commit() before sys.exit()" in text for text in caplog.messages] == [True, True]


def test_a_job_without_progress_is_noticed_behind_an_aborted_transaction(jobs):
    def program(consumer, work):
        work(next(iter(consumer)))

    jobs.create_topic("gap", 0)
    with jobs.observer.transaction("gap") as transaction:
        transaction.put("gap", "aborted")
        transaction.flush()
        transaction.abort()
    with sync.Producer(jobs.observer) as producer:
        offset = producer.send("gap", "first").offset
    runs = jobs.run(program, "gap")
    assert [(run.processed, run.error) for run in runs] == [([offset], "no_progress")] * 2


@without_and_with_commit(STUCK_AT_ONE, ONE_IN_EACH_RUN)
@pytest.mark.parametrize(
    "in_thread", [asyncio.to_thread, anyio.to_thread.run_sync], ids=["asyncio", "anyio"]
)
def test_a_job_gets_one_record_through_a_thread(jobs, in_thread, commits, expected):
    async def program(consumer, work):
        work(await in_thread(consumer.get))
        if commits:
            await in_thread(consumer.commit)

    assert jobs.run_in_loop(program) == expected


@without_and_with_commit(STUCK_AT_THREE, THREE_IN_EACH_RUN)
def test_a_job_closes_through_a_thread(jobs, commits, expected):
    async def program(group, work):
        with sync.Client(jobs.address) as client:
            consumer = sync.Consumer(client, "t", group=group)
            consumer.start()
            for record in await asyncio.to_thread(consumer.get_many, max_records=3):
                work(record)
            if commits:
                await asyncio.to_thread(consumer.commit)
            await asyncio.to_thread(consumer.close)

    assert jobs.run_whole(program) == expected


@without_and_with_commit(STUCK_AT_THREE, THREE_IN_EACH_RUN)
@pytest.mark.parametrize("tasks", [nullcontext, wrapped_tasks], ids=["asyncio", "sentry"])
def test_a_job_closes_two_clients_with_gather(jobs, tasks, commits, expected):
    async def program(client, consumer, work):
        for record in await consumer.get_many(max_records=3):
            work(record)
        if commits:
            await consumer.commit()
        with tasks():
            await asyncio.gather(client.close(), Client(jobs.address).close())

    assert jobs.run_without_blocks(program) == expected


async def in_task_group(*coroutines):
    async with asyncio.TaskGroup() as group:
        for coroutine in coroutines:
            group.create_task(coroutine)


async def in_tasks(*coroutines):
    await asyncio.wait([asyncio.create_task(coroutine) for coroutine in coroutines])


async def behind_shields(*coroutines):
    await asyncio.gather(*map(asyncio.shield, coroutines))


@also_with_eager_tasks
@pytest.mark.parametrize("together", [asyncio.gather, in_task_group, in_tasks, behind_shields])
def test_a_close_beside_the_work_does_not_commit_that_work(jobs, together):
    async def program(client, consumer, work):
        async def unfinished_work(_record):
            await asyncio.sleep(0)

        work(await consumer.get())
        await together(unfinished_work(await consumer.get()), client.close())

    assert jobs.run_without_blocks(program) == ONE_IN_EACH_RUN


@pytest.mark.slow
@pytest.mark.parametrize("closed", ["client", "consumer"])
def test_a_job_that_closes_only_at_the_exit_repeats_its_batch_with_a_warning(jobs, closed):
    script = f"""
import atexit
from cursus.client.sync import Client, Consumer
client = Client({jobs.address!r})
consumer = Consumer(client, "t", group="at-exit")
atexit.register({closed}.close)
consumer.start()
print([record.offset for record in consumer.get_many(max_records=3)])
"""
    ended = subprocess.run([sys.executable, "-c", script], capture_output=True, check=True)
    assert ended.stdout == b"[0, 1, 2]\n"
    assert b"commit()" in ended.stderr
    assert jobs.observer.committed("at-exit", "t", 0) == 0


@pytest.mark.slow
def test_a_job_that_closes_nothing_repeats_its_records_with_a_warning(jobs):
    script = f"""
from cursus.client.sync import Client, Consumer
consumer = Consumer(Client({jobs.address!r}), "t", group="unclosed", until="end", commit=60)
consumer.start()
print(len(list(consumer)))
"""
    ended = subprocess.run([sys.executable, "-c", script], capture_output=True, check=True)
    assert (ended.stdout, b"has not closed its consumer" in ended.stderr) == (b"10\n", True)


# -- records that are lost --------------------------------------------------------------------

RECORD_3_IS_LOST = [Run([0, 1, 2], committed=4), Run([4, 5, 6, 7, 8, 9], committed=10)]


def test_an_exception_after_get_that_ends_inside_the_block_loses_its_record(jobs):
    def blocking(consumer, work):
        with suppress(WorkFailed):
            while 9 not in work.done:
                work.fail_once_at_3(consumer.get())

    async def with_asyncio(consumer, work):
        with suppress(WorkFailed):
            while 9 not in work.done:
                work.fail_once_at_3(await consumer.get())

    assert jobs.run(blocking) == jobs.run(with_asyncio) == RECORD_3_IS_LOST


def test_a_cancellation_after_get_that_ends_inside_the_block_loses_its_record(jobs):
    async def program(consumer, work):
        async with asyncio.TaskGroup() as group:
            while 9 not in work.done:
                await work.hang_once_at_3(await consumer.get(), meanwhile=group.cancel)

    assert jobs.run(program) == RECORD_3_IS_LOST


def test_a_cancelled_task_for_each_record_loses_what_is_unfinished(jobs):
    async def program(consumer, work):
        async with asyncio.TaskGroup() as group:
            for record in await consumer.get_many(max_records=4):
                group.create_task(work.hang_once_at_3(record, meanwhile=group.cancel))

    assert jobs.run(program) == [Run([0, 1, 2], committed=4), Run([4, 5, 6, 7], committed=8)]


def test_catching_an_error_and_reading_on_loses_its_record(jobs):
    def blocking(consumer, work):
        for record in consumer:
            with suppress(WorkFailed):
                work.fail_once_at_3(record)

    async def with_asyncio(consumer, work):
        async for record in consumer:
            with suppress(WorkFailed):
                work.fail_once_at_3(record)

    expected = [Run([0, 1, 2, 4, 5, 6, 7, 8, 9], committed=10), Run([], committed=10)]
    assert jobs.run(blocking) == jobs.run(with_asyncio) == expected


@pytest.mark.parametrize("copy", [list, lambda batch: batch[:]], ids=["list", "slice"])
def test_break_in_a_loop_over_a_copy_loses_the_rest_of_the_batch(jobs, copy):
    def program(consumer, work):
        for record in copy(consumer.get_many(max_records=3)):
            work(record)
            break

    assert jobs.run(program) == [Run([0], committed=3), Run([3], committed=6)]


def test_reading_on_after_a_break_loses_the_rest_of_the_batch(jobs):
    def program(consumer, work):
        while batch := consumer.get_many(max_records=5):
            for record in batch:
                if record.offset == 3:
                    break
                work(record)

    assert jobs.run(program) == [Run([0, 1, 2, 5, 6, 7, 8, 9], committed=10), Run([], committed=10)]


def test_dropping_the_result_of_get_loses_it(jobs):
    def program(consumer, work):
        work(consumer.get())
        consumer.get()

    assert jobs.run(program) == [Run([0], committed=2), Run([2], committed=4)]


@pytest.mark.parametrize(
    ("commit", "expected"),
    [(5, [Run([0], committed=3), Run([3], committed=6)]), (None, ONE_IN_EACH_RUN)],
)
def test_records_in_a_queue_are_lost_unless_the_commits_are_manual(jobs, commit, expected):
    def program(consumer, work):
        queue = SimpleQueue()
        for _ in range(3):
            queue.put(consumer.get())
        work(record := queue.get())
        consumer.commit({record.partition: record.offset + 1})

    assert jobs.run(program, commit=commit) == expected


def test_the_classes_of_cursus_client_commit_the_record_at_a_break(jobs):
    """Upstream's do the same, and they have no ``commit()``. So ``break`` follows the work."""

    def blocking(consumer, work):
        for record in consumer:
            if work.done:
                break
            work(record)

    async def with_asyncio(consumer, work):
        async for record in consumer:
            if work.done:
                break
            work(record)

    expected = [Run([0], committed=2), Run([2], committed=4)]
    assert jobs.run_official(blocking) == jobs.run_official(with_asyncio) == expected


def test_the_classes_of_cursus_client_may_break_after_the_first_record(jobs):
    def blocking(consumer, work):
        for record in consumer:
            work(record)
            break

    async def with_asyncio(consumer, work):
        async for record in consumer:
            work(record)
            break

    assert jobs.run_official(blocking) == jobs.run_official(with_asyncio) == ONE_IN_EACH_RUN
