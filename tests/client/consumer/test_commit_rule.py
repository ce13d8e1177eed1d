"""Ordinary programs neither lose nor repeat a record.

Each program runs twice, so the second run shows where the group continues.

Source: docs/client.md, "When a record is processed".
"""

import asyncio
import signal
import socket
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import anyio
import anyio.to_thread
import pytest
from support.eager_tasks import also_with_eager_tasks

from client.consumer.jobs import Run, WorkFailed, send_signal, wrapped_tasks
from cursus.client import Client, Consumer, sync

ONE_IN_EACH_RUN = [Run([0], committed=1), Run([1], committed=2)]
THREE_IN_EACH_RUN = [Run([0, 1, 2], committed=3), Run([3, 4, 5], committed=6)]
ALL_IN_ONE_RUN = [Run([0, 1, 2, 3, 4, 5, 6, 7, 8, 9], committed=10), Run([], committed=10)]
THE_REST_FROM_3 = Run([3, 4, 5, 6, 7, 8, 9], committed=10)
STOPPED_AT_3 = [Run([0, 1, 2], committed=3), THE_REST_FROM_3]
FAILED_AT_3 = [Run([0, 1, 2], committed=3, error="WorkFailed"), THE_REST_FROM_3]


# -- jobs that read once ----------------------------------------------------------------------


def test_a_job_gets_one_record(jobs):
    def blocking(consumer, work):
        work(consumer.get())

    async def with_asyncio(consumer, work):
        work(await consumer.get())

    assert jobs.run(blocking) == jobs.run(with_asyncio) == ONE_IN_EACH_RUN


def test_a_job_gets_one_batch(jobs):
    def blocking(consumer, work):
        for record in consumer.get_many(max_records=3):
            work(record)

    async def with_asyncio(consumer, work):
        for record in await consumer.get_many(max_records=3):
            work(record)

    assert jobs.run(blocking) == jobs.run(with_asyncio) == THREE_IN_EACH_RUN


@pytest.mark.parametrize("closes_consumer", [True, False])
def test_a_job_gets_one_record_and_calls_close(jobs, closes_consumer):
    def blocking(client, consumer, work):
        work(consumer.get())
        if closes_consumer:
            consumer.close()
        client.close()

    async def with_asyncio(client, consumer, work):
        work(await consumer.get())
        if closes_consumer:
            await consumer.close()
        await client.close()

    assert jobs.run_without_blocks(blocking) == ONE_IN_EACH_RUN
    assert jobs.run_without_blocks(with_asyncio) == ONE_IN_EACH_RUN


@pytest.mark.parametrize(
    "in_thread", [asyncio.to_thread, anyio.to_thread.run_sync], ids=["asyncio", "anyio"]
)
def test_a_job_gets_its_batch_through_a_thread(jobs, in_thread):
    async def program(consumer, work):
        for record in await in_thread(lambda: consumer.get_many(max_records=3)):
            work(record)

    assert jobs.run_in_loop(program) == THREE_IN_EACH_RUN


@also_with_eager_tasks
def test_a_job_gets_its_batch_through_gather(jobs):
    async def program(consumer, work):
        batch, _ = await asyncio.gather(consumer.get_many(max_records=3), asyncio.sleep(0))
        for record in batch:
            work(record)

    assert jobs.run(program) == THREE_IN_EACH_RUN


@also_with_eager_tasks
def test_a_job_awaits_a_background_task_beside_another_task(jobs):
    async def program(consumer, work):
        async def worker():
            for record in await consumer.get_many(max_records=3):
                work(record)
            has_worked.set()
            return len(work.done)

        has_worked = asyncio.Event()
        other_tasks.append(asyncio.create_task(asyncio.Event().wait()))
        task = asyncio.create_task(worker())
        await has_worked.wait()
        assert await task == 3

    other_tasks = []
    assert jobs.run(program) == THREE_IN_EACH_RUN


def test_a_job_closes_with_a_time_limit_under_sentry(jobs):
    async def program(client, consumer, work):
        with wrapped_tasks():
            work(await asyncio.wait_for(consumer.get(), 60))
            await asyncio.wait_for(client.close(), 60)

    assert jobs.run_without_blocks(program) == ONE_IN_EACH_RUN


def test_a_cancellation_inside_a_library_does_not_hold_a_job_back(jobs):
    """A successful ``connect_tcp()`` cancels and uncancels the task that calls it."""

    async def program(consumer, work):
        record = await consumer.get()
        async with await anyio.connect_tcp(*server.getsockname()):
            work(record)

    with socket.create_server(("127.0.0.1", 0)) as server:
        assert jobs.run(program) == ONE_IN_EACH_RUN


# -- loops that end early ---------------------------------------------------------------------


def test_break_before_the_work(jobs):
    def blocking(consumer, work):
        for record in consumer:
            if len(work.done) == 3:
                break
            work(record)

    async def with_asyncio(consumer, work):
        async for record in consumer:
            if len(work.done) == 3:
                break
            work(record)

    assert jobs.run(blocking) == jobs.run(with_asyncio) == THREE_IN_EACH_RUN


def test_break_in_a_loop_over_a_batch(jobs):
    def blocking(consumer, work):
        for record in consumer.get_many():
            if len(work.done) == 3:
                break
            work(record)

    async def with_asyncio(consumer, work):
        for record in await consumer.get_many():
            if len(work.done) == 3:
                break
            work(record)

    assert jobs.run(blocking) == jobs.run(with_asyncio) == THREE_IN_EACH_RUN


def test_break_in_a_batch_that_was_reordered_commits_no_record_that_was_left_out(jobs):
    def program(consumer, work):
        batch = consumer.get_many(max_records=4)
        batch[1], batch[2] = batch[2], batch[1]
        for record in batch:
            if len(work.done) == 2:
                break
            work(record)

    assert jobs.run(program) == [Run([0, 2], committed=1), Run([1, 3], committed=2)]


def test_break_after_an_earlier_pass_over_the_batch(jobs):
    def program(consumer, work):
        batch = consumer.get_many()
        assert all(record.value for record in batch)
        for record in batch:
            if len(work.done) == 3:
                break
            work(record)

    assert jobs.run(program) == THREE_IN_EACH_RUN


def test_break_in_a_loop_that_searches_the_batch_for_each_record(jobs):
    def program(consumer, work):
        batch = consumer.get_many()
        for record in batch:
            assert [other for other in batch if other.value == record.value] == [record]
            if len(work.done) == 3:
                break
            work(record)

    assert jobs.run(program) == THREE_IN_EACH_RUN


def test_a_break_behind_a_filter_is_noticed_after_a_complete_pass(jobs):
    def program(consumer, work):
        batch = consumer.get_many()
        assert sum(len(record.value) for record in batch) > 0
        for record in (it for it in batch if it.value):
            if len(work.done) == 3:
                break
            work(record)
        assert [record.offset for record in batch]

    assert jobs.run(program) == THREE_IN_EACH_RUN


def test_the_slower_of_two_concurrent_loops_decides(jobs):
    async def program(consumer, work):
        async def audit(batch):
            for _record in batch:
                await asyncio.sleep(0)

        async def store(batch):
            for record in batch:
                if len(work.done) == 3:
                    break
                work(record)

        batch = await consumer.get_many()
        await asyncio.gather(audit(batch), store(batch))

    assert jobs.run(program) == THREE_IN_EACH_RUN


def test_a_zip_with_the_results_of_a_complete_loop_holds_nothing_back(jobs):
    def program(consumer, work):
        batch = consumer.get_many(max_records=3)
        sizes = [len(record.value) for record in batch]
        for _size, record in zip(sizes, batch):  # noqa: B905
            work(record)

    assert jobs.run(program) == THREE_IN_EACH_RUN


def test_a_transaction_notices_a_break_at_the_last_record_of_a_second_loop(jobs):
    def program(group, work):
        with sync.Consumer(jobs.observer, "t", group=group, commit=None) as consumer:
            batch = consumer.get_many(max_records=3)
            assert sum(len(record.value) for record in batch) == 3
            with jobs.observer.transaction("second-loop", consumer=consumer):
                for record in batch:
                    if record.offset == 2:
                        break
                    work(record)

    assert jobs.run_whole(program) == [Run([0, 1], committed=0, error="batch_mismatch")] * 2


@pytest.mark.parametrize(
    ("stop", "expected"),
    [
        ("before", THREE_IN_EACH_RUN),
        ("after", THREE_IN_EACH_RUN),
        ("at once", [Run([], committed=0, error="batch_mismatch")] * 2),
    ],
)
def test_a_loop_over_the_consumer_that_is_left_inside_a_transaction(jobs, stop, expected):
    def program(group, work):
        with (
            sync.Consumer(jobs.observer, "t", group=group, commit=None) as consumer,
            jobs.observer.transaction("left-loop", consumer=consumer) as transaction,
        ):
            for record in consumer:
                if stop == "at once" or len(work.done) == 3:
                    break
                transaction.put("left-loop", record.value)
                work(record)
                if stop == "after" and len(work.done) == 3:
                    break

    jobs.observer.create_topic("left-loop", 1)
    assert jobs.run_whole(program) == expected


def _fail_at_3(batch, work):
    for record in batch:
        if record.offset == 3:
            raise WorkFailed
        work(record)


def test_a_reader_whose_job_always_fails_gets_an_error_and_can_skip_with_commit(jobs):
    def program(consumer, work, skips=False):
        with ThreadPoolExecutor(1) as pool:
            for _ in range(20):
                if not (batch := consumer.get_many(max_records=5)):
                    break
                if pool.submit(_fail_at_3, batch, work).exception() and skips:
                    consumer.commit()

    assert jobs.run(program) == [Run([0, 1, 2] * 4, committed=0, error="no_progress")] * 2
    assert jobs.run(lambda consumer, work: program(consumer, work, skips=True)) == [
        Run([0, 1, 2, 4, 5, 6, 7, 8, 9], committed=10),
        Run([], committed=10),
    ]


def test_a_job_that_survives_the_failure_of_its_pool_job_gets_an_error(jobs):
    def program(consumer, work):
        with ThreadPoolExecutor(1) as pool:
            assert pool.submit(_fail_at_3, consumer.get_many(), work).exception()

    assert jobs.run(program) == [Run([0, 1, 2], committed=0, error="no_progress")] * 2


def test_a_close_in_the_first_record_is_an_error_whoever_closes_the_client(jobs):
    def program(client, consumer, work):
        for record in consumer.get_many():
            work(record)
            consumer.close()
            break
        with ThreadPoolExecutor(1) as pool:
            pool.submit(client.close).result()

    assert jobs.run_without_blocks(program) == [Run([0], committed=0, error="no_progress")] * 2


def test_a_task_that_leaves_the_batch_of_a_job_has_finished_the_earlier_records(jobs):
    async def program(consumer, work):
        async def worker():
            for record in await asyncio.to_thread(consumer.get_many):
                if len(work.done) == 3:
                    return
                work(record)

        await asyncio.create_task(worker())

    assert jobs.run_in_loop(program) == THREE_IN_EACH_RUN


def test_a_signal_handler_that_deletes_its_arguments_is_not_the_reader(jobs):
    def program(consumer, work):
        def stop(number, frame):
            del number, frame
            consumer.close()

        consumer.get_many()
        before = signal.signal(signal.SIGUSR1, stop)
        try:
            signal.raise_signal(signal.SIGUSR1)
        finally:
            signal.signal(signal.SIGUSR1, before)
        raise WorkFailed

    assert jobs.run(program) == [Run([], committed=0, error="WorkFailed")] * 2


def test_a_shutdown_during_the_first_batch_of_a_thread_is_no_error(jobs):
    def program(consumer, work):
        def worker():
            for _record in consumer.get_many():
                is_busy.set()
                may_end.wait()

        is_busy = threading.Event()
        threads.append(threading.Thread(target=worker))
        threads[-1].start()
        is_busy.wait()

    threads, may_end = [], threading.Event()
    try:
        assert jobs.run(program) == [Run([], committed=0)] * 2
    finally:
        may_end.set()
        for thread in threads:
            thread.join()


def test_a_client_that_stays_open_warns_of_a_repeat_at_the_next_job(jobs, caplog):
    async def main():
        async with Client(jobs.address) as client:
            for _ in range(3):
                consumer = Consumer(client, "t", group="shielded")
                await consumer.start()
                await consumer.get()
                await consumer.get()
                await asyncio.shield(consumer.close())
            return caplog.text.count("gets its last records again"), len(client.list_components())

    assert asyncio.run(main()) == (2, 1)


def test_a_search_after_a_complete_loop_holds_nothing_back(jobs):
    def program(consumer, work):
        batch = consumer.get_many(max_records=3)
        for record in batch:
            work(record)
        assert any(record.value for record in batch)

    assert jobs.run(program) == THREE_IN_EACH_RUN


@pytest.mark.parametrize("commit", [5, None])
def test_commit_after_each_record_of_a_batch_and_then_an_error(jobs, commit):
    def blocking(consumer, work):
        for record in consumer.get_many():
            work.fail_once_at_3(record)
            consumer.commit()

    async def with_asyncio(consumer, work):
        for record in await consumer.get_many():
            work.fail_once_at_3(record)
            await consumer.commit()

    assert jobs.run(blocking, commit=commit) == jobs.run(with_asyncio, commit=commit) == FAILED_AT_3


def test_commit_after_a_break_in_a_generator_over_the_batch(jobs):
    def program(consumer, work):
        for record in (record for record in consumer.get_many() if record.value):
            work(record)
            if len(work.done) == 3:
                break
        consumer.commit()

    assert jobs.run(program) == THREE_IN_EACH_RUN


def test_a_function_does_the_work_after_a_search(jobs):
    def program(consumer, work):
        batch = consumer.get_many(max_records=3)
        assert any(record.value for record in batch)
        list(map(work, batch))

    assert jobs.run(program) == THREE_IN_EACH_RUN


def test_listing_the_batch_after_an_error_does_not_hide_the_error(jobs):
    def program(consumer, work):
        batch = consumer.get_many()
        try:
            for record in batch:
                work.fail_once_at_3(record)
        except WorkFailed:
            logged.extend([record.offset for record in batch])

    logged = []
    assert jobs.run(program) == STOPPED_AT_3
    assert logged == [0, 1, 2, 3, 4, 5, 6, 7, 8, 9]


def test_try_inside_the_block_around_a_loop(jobs):
    def blocking(consumer, work):
        with suppress(WorkFailed):
            for record in consumer:
                work.fail_once_at_3(record)

    async def with_asyncio(consumer, work):
        with suppress(WorkFailed):
            async for record in consumer:
                work.fail_once_at_3(record)

    assert jobs.run(blocking) == jobs.run(with_asyncio) == STOPPED_AT_3


def test_try_inside_the_block_around_a_loop_over_a_batch(jobs):
    def blocking(consumer, work):
        with suppress(WorkFailed):
            for record in consumer.get_many():
                work.fail_once_at_3(record)

    async def with_asyncio(consumer, work):
        with suppress(WorkFailed):
            for record in await consumer.get_many():
                work.fail_once_at_3(record)

    assert jobs.run(blocking) == jobs.run(with_asyncio) == STOPPED_AT_3


@also_with_eager_tasks
def test_a_task_group_is_cancelled_during_async_for(jobs):
    async def program(consumer, work):
        async with asyncio.TaskGroup() as group:
            async for record in consumer:
                await work.hang_once_at_3(record, meanwhile=group.cancel)

    assert jobs.run(program) == STOPPED_AT_3


def test_a_task_group_or_a_scope_of_anyio_is_cancelled_in_a_batch_of_500(jobs):
    async def with_task_group(consumer, work):
        async with asyncio.TaskGroup() as group:
            for record in await consumer.get_many():
                await work.hang_once_at_3(record, meanwhile=group.cancel)

    async def with_anyio(consumer, work):
        with anyio.CancelScope() as scope:
            for record in await consumer.get_many():
                await work.hang_once_at_3(record, meanwhile=scope.cancel)

    jobs.create_topic("large", 500)
    expected = [Run([0, 1, 2], committed=3), Run([*range(3, 500)], committed=500)]
    assert jobs.run(with_task_group, "large") == jobs.run(with_anyio, "large") == expected


# -- workers that are stopped -----------------------------------------------------------------


def test_the_body_of_the_loop_calls_close(jobs):
    def blocking(consumer, work):
        for record in consumer:
            work(record)
            consumer.close()

    async def with_asyncio(consumer, work):
        async for record in consumer:
            work(record)
            await consumer.close()

    assert jobs.run(blocking) == jobs.run(with_asyncio) == ONE_IN_EACH_RUN
    assert jobs.run_official(blocking) == jobs.run_official(with_asyncio) == ONE_IN_EACH_RUN


def test_a_signal_handler_closes_and_the_worker_finishes_its_record(jobs):
    """The worker's next read commits that record. Otherwise each deployment would repeat it."""

    def blocking(consumer, work):
        for record in consumer:
            if len(work.done) == 2:
                send_signal(consumer.close)
            work(record)

    async def with_asyncio(consumer, work):
        async for record in consumer:
            if len(work.done) == 2:
                await asyncio.wait([asyncio.create_task(consumer.close())])
            work(record)

    assert jobs.run(blocking) == jobs.run(with_asyncio) == THREE_IN_EACH_RUN
    assert jobs.run_official(blocking) == jobs.run_official(with_asyncio) == THREE_IN_EACH_RUN


def test_a_signal_handler_closes_and_then_the_work_fails(jobs):
    """The client's close comes after the exception has passed, and must not count the record."""

    def blocking(client, consumer, work):
        with suppress(WorkFailed):
            for _ in range(4):
                record = consumer.get()
                if record.offset == 3 and len(work.done) == 3:
                    send_signal(consumer.close)
                work.fail_once_at_3(record)
        client.close()

    async def with_asyncio(client, consumer, work):
        with suppress(WorkFailed):
            for _ in range(4):
                record = await consumer.get()
                if record.offset == 3 and len(work.done) == 3:
                    await asyncio.wait([asyncio.create_task(consumer.close())])
                work.fail_once_at_3(record)
        await client.close()

    expected = [Run([0, 1, 2], committed=3), Run([3, 4, 5, 6], committed=7)]
    assert jobs.run_without_blocks(blocking) == jobs.run_without_blocks(with_asyncio) == expected


def test_a_signal_handler_exits_before_the_work_is_done(jobs):
    def blocking(consumer, work):
        for record in consumer:
            if len(work.done) == 3:
                send_signal(sys.exit)
            work(record)

    async def with_asyncio(consumer, work):
        async for record in consumer:
            if len(work.done) == 3:
                send_signal(sys.exit)
            work(record)

    expected = [Run([0, 1, 2], 3, "SystemExit"), Run([3, 4, 5], 6, "SystemExit")]
    assert jobs.run(blocking) == jobs.run(with_asyncio) == expected
    assert jobs.run_official(blocking) == jobs.run_official(with_asyncio) == expected


@also_with_eager_tasks
def test_a_lifespan_cancels_its_worker(jobs):
    async def program(consumer, work):
        async def worker():
            async for record in consumer:
                await work.hang_once_at_3(record, meanwhile=shutdown.set)
            shutdown.set()

        shutdown = asyncio.Event()
        task = asyncio.create_task(worker())
        await shutdown.wait()
        task.cancel()

    assert jobs.run(program) == STOPPED_AT_3


@also_with_eager_tasks
def test_a_lifespan_stops_its_worker_with_a_flag(jobs):
    async def program(consumer, work):
        async def worker():
            while not shutdown.is_set():
                work(await consumer.get())
                if len(work.done) == 3:
                    shutdown.set()

        shutdown = asyncio.Event()
        task = asyncio.create_task(worker())
        await shutdown.wait()
        await task

    assert jobs.run(program) == THREE_IN_EACH_RUN


@also_with_eager_tasks
def test_a_record_that_loses_the_race_with_a_stop_comes_again(jobs):
    async def program(consumer, work):
        for _ in range(3):
            work(await asyncio.create_task(consumer.get()))
        await asyncio.wait([asyncio.create_task(consumer.get())])

    assert jobs.run(program) == THREE_IN_EACH_RUN


# -- workers that fail ------------------------------------------------------------------------


@also_with_eager_tasks
def test_a_supervisor_restarts_a_failed_task(jobs):
    async def program(consumer, work):
        async def worker():
            async for record in consumer:
                work.fail_once_at_3(record)

        for _ in range(2):
            with suppress(WorkFailed):
                await asyncio.create_task(worker())

    assert jobs.run(program) == ALL_IN_ONE_RUN


@also_with_eager_tasks
def test_a_supervisor_takes_over_without_waiting_for_the_task_that_it_has_cancelled(jobs):
    async def program(consumer, work):
        async def worker():
            async for record in consumer:
                await work.hang_once_at_3(record, meanwhile=needs_attention.set)
            needs_attention.set()

        needs_attention = asyncio.Event()
        task = asyncio.create_task(worker())
        await needs_attention.wait()
        task.cancel()
        await worker()

    assert jobs.run(program) == ALL_IN_ONE_RUN


def test_a_supervisor_restarts_a_failed_job_of_a_pool(jobs):
    def program(consumer, work):
        def worker():
            for record in consumer:
                work.fail_once_at_3(record)

        with ThreadPoolExecutor(1) as pool:
            for _ in range(2):
                with suppress(WorkFailed):
                    pool.submit(worker).result()

    assert jobs.run(program) == ALL_IN_ONE_RUN


def test_a_record_does_not_come_again_if_its_task_fails_after_committing_it(jobs):
    async def program(consumer, work):
        async def worker():
            work(record := await consumer.get())
            await consumer.commit({record.partition: record.offset + 1})
            raise WorkFailed

        for _ in range(3):
            with suppress(WorkFailed):
                await asyncio.create_task(worker())

    assert jobs.run(program, commit=None) == THREE_IN_EACH_RUN


def test_the_exception_of_a_task_that_nobody_awaits_is_logged(jobs, caplog):
    """The client looks at that exception, after which asyncio no longer reports it."""

    async def program(consumer, work):
        async def worker():
            async for record in consumer:
                work.fail_once_at_3(record)

        await asyncio.wait([asyncio.create_task(worker())])

    assert jobs.run(program) == STOPPED_AT_3
    assert [entry.exc_info[0] for entry in caplog.records if entry.exc_info] == [WorkFailed]


def test_the_threads_of_anyio_read_and_close_after_an_error(jobs):
    async def program(group, work):
        with sync.Client(jobs.address) as client:
            consumer = sync.Consumer(client, "t", group=group, until="end")
            consumer.start()
            try:
                while batch := await anyio.to_thread.run_sync(
                    lambda: consumer.get_many(max_records=1)
                ):
                    work.fail_once_at_3(batch[0])
            finally:
                await anyio.to_thread.run_sync(consumer.close)

    assert jobs.run_whole(program) == FAILED_AT_3


@also_with_eager_tasks
def test_a_task_group_outside_the_block_is_cancelled_after_get(jobs):
    async def program(group, work):
        async with (
            asyncio.TaskGroup() as tasks,
            Client(jobs.address) as client,
            Consumer(client, "t", group=group) as consumer,
        ):
            while 9 not in work.done:
                await work.hang_once_at_3(await consumer.get(), meanwhile=tasks.cancel)

    assert jobs.run_whole(program) == STOPPED_AT_3
