"""Run the tasks of ``inspect-db fleet`` (one per source) in child processes.

A crash or a hung disk then affects only the status line of that one source.

A child is used again for the next task, because starting Python takes longer than most verdicts.
The parent needs no thread. On a cluster, each thread of a Dask worker calls
:func:`examine_in_child`.
"""

import signal
import sys
import time
from collections import deque
from collections.abc import Callable, Generator, Sequence
from contextlib import suppress
from typing import Final

from cursus.evidence.gc_tuning import collect_rarely
from cursus.host.processes import (
    Child,
    connect_to_parent,
    end_children,
    start_child,
    wait_for_messages,
)
from inspect_db.compat import copies
from inspect_db.fleet.board import StatusLine, Task, examine, make_unreadable_line

#: Seconds that a child has to remove its temporary files.
_GRACE_SECONDS: Final = 5

_idle_children: Final[list[Child]] = []


def run_locally(
    tasks: Sequence[Task], jobs: int, timeout: float, warn: Callable[[str], None] = lambda _: None
) -> Generator[StatusLine]:
    """Run the tasks, and yield each line when it is ready. ``timeout`` is in seconds per task.

    If the system starts fewer than ``jobs`` children, those do all the work. If it starts none,
    this process does the work, and calls ``warn`` once.
    """
    warned = False

    def examine_here(task: Task, problem: str) -> StatusLine:
        nonlocal warned
        if not warned:
            warned = True
            warn(f"note: {problem}; the command reads the sources itself, without --timeout")
        return _examine_and_clean_up(task)

    try:
        yield from _distribute_tasks(tasks, jobs, timeout, examine_here)
    finally:
        end_idle_children()


def examine_in_child(task: Task, timeout: float) -> StatusLine:
    """Run one task in a child process. Every failure becomes a line."""
    (line,) = _distribute_tasks([task], 1, timeout, make_unreadable_line)
    return line


def _distribute_tasks(
    tasks: Sequence[Task],
    jobs: int,
    timeout: float,
    on_start_failure: Callable[[Task, str], StatusLine],
) -> Generator[StatusLine]:
    """Distribute the tasks over up to ``jobs`` children, and yield their lines.

    ``on_start_failure`` produces the line of a task for which no child can be started.
    """
    waiting = deque(tasks)
    busy: dict[Child, tuple[Task, float]] = {}
    try:
        while waiting or busy:
            try:
                while waiting and len(busy) < jobs:
                    child = _take_child()
                    busy[child] = waiting[0], time.monotonic() + timeout
                    child.send(waiting.popleft())
            except OSError as error:
                if not busy:
                    problem = f"no process could be started: {error.strerror}"
                    yield on_start_failure(waiting.popleft(), problem)
                    continue
            yield from _collect_lines(busy, timeout)
    finally:
        end_children(busy, _GRACE_SECONDS)  # after Ctrl-C


def _collect_lines(busy: dict[Child, tuple[Task, float]], timeout: float) -> list[StatusLine]:
    """Wait for a result or the next deadline. Remove the finished children from ``busy``."""
    seconds_left = min(deadline for _, deadline in busy.values()) - time.monotonic()
    lines = []
    for child in wait_for_messages(busy, min(seconds_left, 3600)):  # poll() cannot wait for a month
        try:
            lines.append(child.receive())
            _idle_children.append(child)
        except EOFError as exit_reason:
            lines.append(
                make_unreadable_line(busy[child][0], f"the process that read it {exit_reason}")
            )
        del busy[child]
    now = time.monotonic()
    if timed_out := [child for child, (_, deadline) in busy.items() if deadline <= now]:
        end_children(timed_out, _GRACE_SECONDS)
        reason = f"no answer within {timeout:g} s; --timeout sets this limit"
        lines += [make_unreadable_line(busy.pop(child)[0], reason) for child in timed_out]
    return lines


def end_idle_children() -> None:
    """Terminate the children that are waiting for a task."""
    children = []
    with suppress(IndexError):  # another thread can take the last one
        while True:
            children.append(_idle_children.pop())
    end_children(children, _GRACE_SECONDS)


def _take_child() -> Child:
    """Return an idle child that is still alive, or start a new one."""
    with suppress(IndexError):
        while wait_for_messages([child := _idle_children.pop()], 0):  # it has ended meanwhile
            child.end()
        return child
    return start_child(__name__, "serve")


def _examine_and_clean_up(task: Task) -> StatusLine:
    line = examine(task)
    copies.remove_all()
    return line


def serve() -> None:
    """The main function of a child: run the parent's tasks, and send the lines back."""

    def terminate(*_: object) -> None:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)  # a second one would interrupt the cleanup
        sys.exit(128 + signal.SIGTERM)

    collect_rarely()
    signal.signal(signal.SIGTERM, terminate)
    parent = connect_to_parent(_GRACE_SECONDS)
    with suppress(EOFError, BrokenPipeError):
        while True:
            parent.send(_examine_and_clean_up(parent.receive()))
    terminate()
