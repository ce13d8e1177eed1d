"""The threads that run file jobs."""

import asyncio
import threading

import pytest

from cursus.storage.door import ThreadDoor, through


def test_blocked_jobs_do_not_delay_others_up_to_the_limit():
    async def main():
        loop = asyncio.get_running_loop()
        door, together = ThreadDoor(loop, 3), threading.Barrier(3, timeout=60)

        def job():
            together.wait()
            return threading.get_ident()

        threads = await asyncio.gather(*(through(door, loop, job) for _ in range(30)))
        with pytest.raises(ZeroDivisionError):
            await through(door, loop, lambda: 1 / 0)
        door.close()
        assert len(set(threads)) == 3

    asyncio.run(main())


def test_closing_waits_for_every_job_and_ends_the_threads():
    loop, before, ran = asyncio.new_event_loop(), set(threading.enumerate()), []
    door = ThreadDoor(loop, 2)
    loop.close()
    for _ in range(100):
        door(lambda: ran.append(None), print)
    door.close()
    assert len(ran) == 100
    assert set(threading.enumerate()) <= before
    with pytest.raises(RuntimeError):
        door(print, print)
