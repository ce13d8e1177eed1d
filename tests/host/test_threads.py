"""File work gets done with as many threads as the system permits, even with none."""

import asyncio
import threading

import pytest

from cursus.host.threads import FileThreads, call_in_thread


@pytest.fixture(params=[0, 1, 3])
def permitted(request, monkeypatch):
    left, start = [None] * request.param, threading.Thread.start

    def start_if_permitted(thread):
        if not left:
            raise RuntimeError("can't start new thread")
        left.pop()
        start(thread)

    monkeypatch.setattr(threading.Thread, "start", start_if_permitted)
    return request.param


def test_each_job_runs_once_and_no_thread_stays(permitted):
    calls = []

    def square(number):
        calls.append(threading.current_thread())
        return number * number

    with FileThreads(3) as threads:
        assert list(threads.map(square, range(5))) == [0, 1, 4, 9, 16]
        with pytest.raises(ZeroDivisionError):
            threads.submit(divmod, 1, 0).result()
    assert len(calls) == 5
    assert [it for it in calls if it.is_alive()] == [threading.current_thread()] * 5 * (
        not permitted
    )


def test_jobs_that_have_not_begun_can_be_cancelled():
    threads, begun, go_on = FileThreads(1), threading.Event(), threading.Event()
    first = threads.submit(lambda: begun.set() or go_on.wait(60))
    second = threads.submit(pytest.fail)
    assert begun.wait(60)
    threads.shutdown(wait=False, cancel_futures=True)
    go_on.set()
    threads.shutdown()
    assert (first.result(), second.cancelled()) == (True, True)


def test_a_coroutine_gets_the_result(permitted):
    assert asyncio.run(call_in_thread(divmod, 7, 2)) == (3, 1)
