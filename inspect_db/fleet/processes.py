"""Run tasks in child processes, so that a crash or a hung disk costs only one line.

:func:`attempt` is the whole task, in a local thread or in a thread of a Dask worker. A child is
used again for the next task, because starting Python takes longer than most verdicts. It ends when
its stdin is closed, and so also when its parent is killed.
"""

from __future__ import annotations

import os
import pickle
import selectors
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Generator, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import suppress
from queue import SimpleQueue
from typing import Final

from cursus.evidence.collector import collect_rarely
from cursus.host.processes import python_command
from inspect_db.compat import copies
from inspect_db.fleet.board import Line, Task, examine, unreadable

#: Seconds that a child has to remove its temporary files.
_GRACE: Final = 5

Child = subprocess.Popen[bytes]
_idle: Final[list[Child]] = []
_busy: Final[set[Child]] = set()


def locally(tasks: Sequence[Task], jobs: int, timeout: float) -> Generator[Line, None, None]:
    """Yield the line of each task when it is ready. ``timeout`` is in seconds for each task."""
    pool = ThreadPoolExecutor(jobs)
    futures = []
    try:
        futures = [pool.submit(attempt, task, timeout) for task in tasks]
        for future in as_completed(futures):
            yield future.result()
    finally:
        pool.shutdown(wait=False, cancel_futures=True)
        while not all(future.done() for future in futures):  # after Ctrl-C
            for child in list(_busy):
                _hang_up(child)
            time.sleep(0.05)
        end_idle()


def attempt(task: Task, timeout: float) -> Line:
    """Carry out a task in a child process. Every failure becomes a line."""
    try:
        child = _child()
    except OSError as error:
        return unreadable(task, f"no process could be started: {error.strerror}")
    assert child.stdin is not None
    assert child.stdout is not None
    _busy.add(child)
    try:
        pickle.dump(task, child.stdin)
        child.stdin.flush()
        with selectors.DefaultSelector() as selector:
            selector.register(child.stdout, selectors.EVENT_READ)
            answered = selector.select(timeout)
        if answered:
            line: Line = pickle.load(child.stdout)
            _idle.append(child)
            return line
        _end(child)
        return unreadable(task, f"no answer within {timeout:g} s; --timeout sets this limit")
    except (OSError, EOFError, ValueError, pickle.UnpicklingError):
        code = _end(child) or 0
        how = f"was killed by signal {-code}" if code < 0 else f"ended with code {code}"
        return unreadable(task, f"the process that read it {how}")
    finally:
        _busy.discard(child)


def end_idle() -> None:
    """End the children that wait for a task."""
    with suppress(IndexError):
        while True:
            _end(_idle.pop())


def _child() -> Child:
    with suppress(IndexError):
        while (child := _idle.pop()).poll() is not None:
            _end(child)
        return child
    return subprocess.Popen(
        python_command(__name__, "serve"),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        env=os.environ | {"OPENBLAS_NUM_THREADS": "1"},
        process_group=0,  # only the parent receives Ctrl-C
    )


def _hang_up(child: Child) -> None:
    assert child.stdin is not None
    with suppress(OSError):
        child.stdin.close()


def _end(child: Child) -> int | None:
    """End a child. Even SIGKILL may not end one that waits for a disk, so do not wait for ever."""
    _hang_up(child)
    try:
        child.wait(_GRACE)
    except subprocess.TimeoutExpired:
        child.kill()
    assert child.stdout is not None
    child.stdout.close()
    return child.poll()


def serve() -> None:
    """The main function of a child: answer the tasks that arrive on stdin."""
    collect_rarely()
    answers = os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)  # printed text must not mix with the answers
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    tasks: SimpleQueue[Task] = SimpleQueue()
    threading.Thread(target=_listen, args=(tasks,), daemon=True).start()
    with suppress(BrokenPipeError):
        while True:
            line = examine(tasks.get())
            copies.remove_all()
            pickle.dump(line, answers)
            answers.flush()


def _listen(tasks: SimpleQueue[Task]) -> None:
    orders = os.fdopen(os.dup(0), "rb")
    with suppress(EOFError, pickle.UnpicklingError):
        while True:
            tasks.put(pickle.load(orders))
    signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGTERM)
    time.sleep(_GRACE)
    os._exit(1)
