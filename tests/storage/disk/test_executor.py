"""The threads that run file jobs."""

import asyncio
import threading

import pytest

from cursus.storage.disk import executor as executor_module
from cursus.storage.disk.executor import ThreadExecutor, run_job


def test_blocked_jobs_do_not_delay_others_up_to_the_limit():
    async def main():
        loop = asyncio.get_running_loop()
        door, together = ThreadExecutor(loop, 3), threading.Barrier(3, timeout=60)

        def job():
            together.wait()
            return threading.get_ident()

        threads = await asyncio.gather(*(run_job(door, loop, job) for _ in range(30)))
        with pytest.raises(ZeroDivisionError):
            await run_job(door, loop, lambda: 1 / 0)
        door.close()
        assert len(set(threads)) == 3

    asyncio.run(main())


def test_closing_waits_for_every_job_and_ends_the_threads():
    loop, before, ran = asyncio.new_event_loop(), set(threading.enumerate()), []
    door = ThreadExecutor(loop, 2)
    loop.close()
    for _ in range(100):
        door(lambda: ran.append(None), print)
    door.close()
    assert len(ran) == 100
    assert set(threading.enumerate()) <= before
    with pytest.raises(RuntimeError):
        door(print, print)


def test_old_threads_end_and_no_job_is_lost(monkeypatch):
    monkeypatch.setattr(executor_module, "_MAX_THREAD_AGE_SECONDS", 0)

    async def main():
        loop = asyncio.get_running_loop()
        door, together, seen = ThreadExecutor(loop, 3), threading.Barrier(3, timeout=60), set()

        def job():
            together.wait()
            return threading.current_thread()

        for _ in range(200):
            seen.update(await asyncio.gather(*(run_job(door, loop, job) for _ in range(3))))
        door.close()
        assert len(seen) > 3

    asyncio.run(main())


def test_a_job_waits_for_a_busy_thread_if_no_other_can_start(monkeypatch):
    def refuse(_thread):
        raise RuntimeError("can't start new thread")

    loop, go_on, ran = asyncio.new_event_loop(), threading.Event(), []
    door = ThreadExecutor(loop, 2)
    door(go_on.wait, print)
    monkeypatch.setattr(threading.Thread, "start", refuse)
    door(lambda: ran.append(None), print)
    go_on.set()
    door.close()
    loop.close()
    assert ran == [None]
