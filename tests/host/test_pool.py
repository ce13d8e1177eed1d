"""The pool shares tasks among workers, and the loss of a worker costs only its own jobs."""

import errno
import os
import signal

import pytest

from cursus.evidence.errors import LogDirectoryError
from cursus.host.pool import Pool, WorkerLostError

WORKER = """
import os, signal
from cursus.evidence.errors import LogDirectoryError
from cursus.host import pool, processes

class TwoArguments(Exception):
    def __init__(self, first, second):
        super().__init__(first + second)

def fail(error):
    raise error

def evaluate(task, advance):
    return eval(task)

def main():
    pool.serve(evaluate, processes.connect_to_parent())
"""


@pytest.fixture(autouse=True)
def worker_module(tmp_path, monkeypatch):
    (tmp_path / "evaluator.py").write_text(WORKER)
    monkeypatch.syspath_prepend(tmp_path)


def finish(pool):
    while pool.count_unfinished():
        pool.collect()


def test_results_and_progress_arrive_and_no_worker_stays():
    amounts = []
    with Pool(on_progress=amounts.append) as pool:
        pids = {pool.spawn("evaluator", "main").pid for _ in range(2)}
        jobs = [pool.submit("advance(5) or os.getpid()") for _ in range(7)]
        assert pool.take_back() is jobs.pop()
        finish(pool)
    assert {job.result() for job in jobs} == pids
    assert sum(amounts) == 30
    for pid in pids:
        with pytest.raises(ProcessLookupError):
            os.kill(pid, 0)


def test_errors_reach_the_parent_and_the_worker_goes_on():
    with Pool() as pool:
        pool.spawn("evaluator", "main")
        missing = pool.submit("open('/no/such/file')")
        ours = pool.submit("fail(LogDirectoryError('log_dir_unreadable', 'it has moved'))")
        odd = pool.submit("fail(TwoArguments('a', 'b'))")
        last = pool.submit("6 * 7")
        pool.wait_for(last)
    assert (missing.error.errno, missing.error.filename) == (errno.ENOENT, "/no/such/file")
    assert (type(ours.error), ours.error.code) == (LogDirectoryError, "log_dir_unreadable")
    assert (str(ours.error), str(odd.error)) == ("it has moved", "TwoArguments: ab")
    assert last.result() == 42


def test_a_crash_or_a_hang_costs_only_the_job_of_that_worker():
    with Pool() as pool:
        for _ in range(3):
            pool.spawn("evaluator", "main")
        crashed = pool.submit("os.kill(os.getpid(), signal.SIGKILL)")
        hung = pool.submit("signal.pause()")
        others = [pool.submit(f"{number} + 1") for number in range(3)]
        for job in (crashed, *others):
            pool.wait_for(job)
        assert pool.end_late_workers(3600) == []
        assert pool.end_late_workers(0) == [hung]
        assert len(pool.workers) == 1
    assert [job.result() for job in others] == [1, 2, 3]
    with pytest.raises(WorkerLostError, match=f"^was killed by signal {signal.SIGKILL:d}$"):
        crashed.result()
