"""On whose behalf a producer is called, which decides whose flush raises a lost record.

A call belongs to its *flow*: a task, a job of a thread pool, or a thread. ``shield()``,
``gather()``, ``wait_for()`` and ``to_thread()`` make a flow just for one call, so that call also
belongs to the task that waits for it. A context variable could not tell such a flow from a task
with its own work, because both inherit it.
"""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future as Job
from functools import partial
from operator import attrgetter
from types import CodeType, CoroutineType, MethodType
from typing import Any, Final, TypeAlias
from weakref import ref

import msgspec

from cursus.client import introspection
from cursus.client.introspection import running_loop

#: Ends a chain of tasks that wait for each other.
_LONGEST_CHAIN: Final = 8
#: A task whose coroutine has one of these names passes a call on. It may do more, so its records
#: stay its own too.
_RELAYS: Final = frozenset({"put", "flush", "close", "to_thread", "wait_for"})
#: The ``put()`` of the official API.
_OFFICIAL_PUT: Final = "AsyncProducer.send"
#: How long a job of the event loop's pool waits for the loop to take it over.
_HAND_OVER_SECONDS: Final = 0.1


class Mark:
    """Stands for a thread or a job, which the traceback of its loss would keep alive."""

    def __init__(self, job: Job[Any] | None = None) -> None:
        self.job = job


class Caller(msgspec.Struct, gc=False):
    """The flows to which a record belongs.

    The garbage collector would visit every record that refers to an ordinary object.
    """

    flows: tuple[ref[object], ...]


#: While the function returns the second item, the thread works for the same caller.
Known: TypeAlias = tuple[Callable[[], object], object, Caller]


def flows_of(caller: object) -> list[object]:
    """Return the flows that still exist of a :class:`Caller`, a task or ``None``."""
    flows = [flow() for flow in caller.flows] if isinstance(caller, Caller) else [caller]
    return [flow for flow in flows if flow is not None]


def is_relay(coroutine: Any) -> bool:
    """Does the task with this coroutine pass a call on?"""
    if type(coroutine) is not CoroutineType:
        return False
    code = coroutine.cr_code
    return code.co_name in _RELAYS or code.co_qualname == _OFFICIAL_PUT


class Putters:
    """Finds the callers of the asyncio producer, whose own ``put()`` has the code ``put``."""

    def __init__(self, put: CodeType) -> None:
        self._put = put
        #: The code of the last task that was no relay, which keeps ``send()`` fast.
        self._plain: CodeType | None = None
        #: The last ``gather()`` of such calls. They have one caller, and cannot flush.
        self._site: Callable[[], object] = object
        self._caller: Caller | None = None

    def find(self, task: asyncio.Task[Any] | None) -> object:
        """Return the caller of a record that ``task`` puts."""
        coroutine = None if task is None else task.get_coro()
        if task is None or type(coroutine) is not CoroutineType:
            return task
        if (code := coroutine.cr_code) is self._plain:
            return task
        if code is self._put and (site := introspection.only_function(task)) is not None:
            if site is not self._site():
                self._site, self._caller = ref(site), _caller_of(_with_tasks_above(task)[1:])
            return self._caller
        if is_relay(coroutine):
            return _caller_of(_with_tasks_above(task))
        self._plain = code
        return task


def _caller_of(flows: list[object]) -> Caller:
    return Caller(tuple(ref(flow) for flow in flows if flow is not None))


def _with_tasks_above(task: asyncio.Task[Any] | None) -> list[object]:
    """Return the task and those whose call it passes on."""
    tasks: list[object] = []
    while task is not None and len(tasks) < _LONGEST_CHAIN:
        tasks.append(task)
        task = introspection.task_above(task)[0] if is_relay(task.get_coro()) else None
    return tasks


def find_caller(local: threading.local) -> Caller:
    """Return the caller of the sync producer, and store a :data:`Known` in ``local.known``."""
    # A signal handler may get here in between, and both must use the same mark.
    thread, loop = local.__dict__.setdefault("thread", Mark()), running_loop()
    flows: list[object]
    holds: Callable[[], object]
    if loop is not None:
        task = asyncio.current_task(loop)
        coroutine = None if task is None else task.get_coro()
        flows, holds, answer = [task, thread], bool, True
        # An eager task begins while the one that creates it is still running.
        if type(coroutine) is CoroutineType and loop.get_task_factory() is None:
            holds = MethodType(attrgetter("cr_running"), coroutine)
    elif (job := _job_of_loop(local)) is not None:
        above = _with_tasks_above(introspection.task_above(job)[0]) or [thread]
        if getattr(local, "job", thread).job is not job:
            local.job = Mark(job)
        flows, holds, answer = [local.job, *above], partial(introspection.runs_alone, job), True
    else:
        flows, holds, answer = [thread], running_loop, None
    caller = _caller_of(flows)
    local.known = holds, answer, caller
    return caller


def _job_of_loop(local: threading.local) -> Job[Any] | None:
    """Return the job of ``to_thread()``. In other pools, looking for each job would be slow."""
    is_named = threading.current_thread().name.startswith("asyncio_")
    may_be = is_named or "uvloop" in sys.modules  # which does not name its threads
    if may_be and not hasattr(local, "is_plain"):
        job = introspection.current()
        if isinstance(job, Job) and introspection.block_until_chained(job, _HAND_OVER_SECONDS):
            return job
        local.is_plain = True
    return None


def flushing_flows(caller: object) -> tuple[list[object], list[object]]:
    """Return the flows that get the error of a flush, and those for which it is one of several."""
    told = flows_of(caller)
    helped: list[object] = []
    flow = told[0] if told else None
    flow = flow.job if isinstance(flow, Mark) else flow
    for _ in range(_LONGEST_CHAIN):
        if not isinstance(flow, asyncio.Task | Job):
            break
        above, is_alone = introspection.task_above(flow)
        if above is None:
            break
        passes_on = is_alone or isinstance(flow, Job) or is_relay(flow.get_coro())
        (told if passes_on and not helped else helped).append(above)
        flow = above
    return told, helped
