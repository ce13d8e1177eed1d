"""Identify the task or thread that sends a record, so that its ``flush()`` reports a loss.

The producers look up the *caller* of each ``put()`` and ``flush()`` here. A caller consists of one
or more *contexts*: asyncio tasks, jobs in a thread pool, or threads. There can be several because
``shield()``, ``gather()``, ``wait_for()`` and ``to_thread()`` create a task or job for just one
call. Such a *wrapper* acts for the task that awaits it, so the call belongs to both.

For example, in ``await shield(producer.put(...))``, a temporary task runs the ``put()``. If the
record is lost, the ``flush()`` of the awaiting task must raise the error. So the caller is the pair
of both tasks. A context variable could not tell a wrapper from a task with its own work, because
both inherit it. An *eager* wrapper makes its call inside ``create_task()``, before any task can
await it, so it acts for the task that creates it.

The asyncio producer uses :class:`CallerResolver`, and the blocking one uses :func:`find_caller`.
Both run for every record, so both cache their last result.
"""

import asyncio
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future as Job
from functools import partial
from types import CodeType, CoroutineType
from typing import Any, Final
from weakref import ref

import msgspec

from cursus.client import introspection
from cursus.client.contexts import current_context, running_loop

#: Limits the search along a chain of tasks that wait for each other.
_MAX_CHAIN_LENGTH: Final = 8
#: A task whose coroutine has one of these names counts as a wrapper. It may do other work too,
#: so it also remains a caller of its records.
_WRAPPER_NAMES: Final = frozenset({"put", "flush", "close", "to_thread", "wait_for"})
#: The equivalent of ``put()`` in the wrappers with the API of the official client.
_COMPATIBLE_PUT: Final = "AsyncProducer.send"
#: How long a job of the event loop's pool waits until the loop has added its callback.
_CALLBACK_WAIT_SECONDS: Final = 0.1


class ContextKey:
    """Represents a thread or a job as a weakly referenced key.

    The thread or job itself cannot be the key: the traceback of its stored error would keep it
    alive.
    """

    def __init__(self, job: Job[Any] | None = None) -> None:
        self.job = job


class Caller(msgspec.Struct, gc=False):
    """The contexts to which a record belongs, innermost first.

    ``gc=False`` keeps the garbage collector from visiting every record that refers to a caller.
    """

    contexts: tuple[ref[object], ...]


#: The last caller in a thread, as ``(probe, expected, caller)``. ``probe`` is a cheap function,
#: such as "which task is running?". The blocking producer reuses ``caller`` while the probe
#: returns ``expected``. This is a plain tuple because it is unpacked for every record.
type CachedCaller = tuple[Callable[[], object], object, Caller]


def _always_false() -> bool:
    return False


#: A cache entry that is never valid.
NO_CACHED_CALLER: Final[CachedCaller] = (_always_false, True, Caller(()))


def list_live_contexts(caller: object) -> list[object]:
    """Return the contexts of a caller (a :class:`Caller`, a task or ``None``) that still exist."""
    contexts = (
        [context() for context in caller.contexts] if isinstance(caller, Caller) else [caller]
    )
    return [context for context in contexts if context is not None]


def is_wrapper(coroutine: Any) -> bool:
    """Is the task with this coroutine a wrapper, which makes a call for another task?"""
    if type(coroutine) is not CoroutineType:
        return False
    code = coroutine.cr_code
    return code.co_name in _WRAPPER_NAMES or code.co_qualname == _COMPATIBLE_PUT


class CallerResolver:
    """Finds the callers of the asyncio producer. ``put`` is the code object of its ``put()``."""

    def __init__(self, put: CodeType) -> None:
        self._put_code = put
        #: The code of the last task that was not a wrapper, which keeps ``send()`` fast.
        self._last_ordinary_code: CodeType | None = None
        #: The callback of the last ``gather()`` of ``put()`` calls, and the caller that they share.
        #: Those tasks cannot flush, so they are not part of the caller.
        self._gather_callback: Callable[[], object] = lambda: None  # later a weak reference
        self._gather_caller: Caller | None = None

    def find(self, task: asyncio.Task[Any] | None) -> object:
        """Return the caller of a record that ``task`` puts.

        An ordinary task is its own caller, and is returned as it is. A wrapper gets a
        :class:`Caller` that includes the tasks that await it. All tasks of one ``gather(put(),
        put(), ...)`` share a caller, and are recognised by their common done callback.
        """
        coroutine = None if task is None else task.get_coro()
        if task is None or type(coroutine) is not CoroutineType:
            return task
        if (code := coroutine.cr_code) is self._last_ordinary_code:
            return task
        if (
            code is self._put_code
            and (callback := introspection.find_sole_function_callback(task)) is not None
        ):
            if callback is not self._gather_callback():
                _put_task, *waiting_tasks = _list_task_and_waiters(task)
                self._gather_callback = ref(callback)
                self._gather_caller = _make_caller(waiting_tasks)
            return self._gather_caller
        if is_wrapper(coroutine):
            return _make_caller(_list_task_and_waiters(task))
        self._last_ordinary_code = code
        return task


def _make_caller(contexts: list[object]) -> Caller:
    return Caller(tuple(ref(context) for context in contexts if context is not None))


def _list_task_and_waiters(task: asyncio.Task[Any] | None) -> list[object]:
    """Return the task and, while it is a wrapper, the tasks that await it."""
    tasks: list[object] = []
    while task is not None and len(tasks) < _MAX_CHAIN_LENGTH:
        tasks.append(task)
        if not is_wrapper(task.get_coro()):
            break
        task, _waits_alone = introspection.find_waiting_task(task)
    return tasks


def find_caller(local: threading.local) -> Caller:
    """Return the caller of the blocking producer, and cache it in ``local.cached_caller``.

    The thread is running an asyncio task, a job that an event loop has submitted, or ordinary code.
    The producer calls this only if the cached result is out of date::

        probe, expected, caller = local.cached_caller
        if probe() is not expected:
            caller = find_caller(local)
    """
    # setdefault() is atomic, so a signal handler that interrupts this call gets the same key.
    thread = local.__dict__.setdefault("thread", ContextKey())
    contexts: list[object]
    probe: Callable[[], object]
    expected: object
    if (loop := running_loop()) is not None:
        # Valid while this task is running.
        task = asyncio.current_task(loop)
        contexts = [task, thread]
        probe = partial(asyncio.current_task, loop)
        expected = task or True  # a callback of the loop has no task, and is looked up each time
    elif (job := _find_loop_job(local)) is not None:
        # Valid until this job ends.
        waiters = _list_job_waiters(job) or [thread]
        if not hasattr(local, "job_key") or local.job_key.job is not job:
            local.job_key = ContextKey(job)
        contexts = [local.job_key, *waiters]
        probe = partial(introspection.is_running_without_loop, job)
        expected = True
    else:
        # Valid until this thread runs an event loop.
        contexts = [thread]
        probe = running_loop
        expected = None
    caller = _make_caller(contexts)
    local.cached_caller = probe, expected, caller
    return caller


def _list_job_waiters(job: Job[Any]) -> list[object]:
    """Return the task that awaits a job of the loop, and the tasks for which that one acts."""
    task, _waits_alone = introspection.find_waiting_task(job)
    if task is None:
        return []
    if is_wrapper(task.get_coro()) and task.get_loop().get_task_factory() is not None:
        # An eager to_thread() submits its job before the creator of that task has begun to wait.
        introspection.block_until_next_step(task.get_loop(), _CALLBACK_WAIT_SECONDS)
    return _list_task_and_waiters(task)


def _find_loop_job(local: threading.local) -> Job[Any] | None:
    """Return the running job if an event loop has submitted it, as ``to_thread()`` does.

    Jobs of other thread pools are ignored, because looking up each of them would be slow.
    """
    has_asyncio_name = threading.current_thread().name.startswith("asyncio_")
    # uvloop does not name its threads.
    may_be_loop_thread = has_asyncio_name or "uvloop" in sys.modules
    if may_be_loop_thread and not hasattr(local, "is_ordinary_thread"):
        job = current_context()
        # A loop's job is recognised by the done callback that passes its result to the loop. The
        # loop adds it just after submitting the job, so the job may have to wait for it briefly.
        if isinstance(job, Job) and introspection.block_until_chained(job, _CALLBACK_WAIT_SECONDS):
            return job
        local.is_ordinary_thread = True  # so that later calls do not wait again
    return None


def find_error_receivers(caller: object) -> tuple[list[object], list[object]]:
    """Return the contexts that receive the error of a flush, and those that only may receive it.

    The error travels outwards, from each task to the one that awaits it. If A awaits only B, and B
    flushes, both receive it. If A awaits ``asyncio.wait([B, C])``, it may never look at B's result,
    so it is uncertain whether A, or any task that awaits A, sees the error.

    The producer considers the loss reported to the contexts in the first list. Those in the second
    list still get the error from a flush of their own.
    """
    notified = list_live_contexts(caller)
    maybe_notified: list[object] = []
    innermost = notified[0] if notified else None
    context = innermost.job if isinstance(innermost, ContextKey) else innermost
    for _ in range(_MAX_CHAIN_LENGTH):
        if not isinstance(context, asyncio.Task | Job):
            break
        waiting_task, waits_alone = introspection.find_waiting_task(context)
        if waiting_task is None:
            break
        # A job or a wrapper flushes on behalf of its waiter, so that counts as the waiter's flush.
        propagates = waits_alone or isinstance(context, Job) or is_wrapper(context.get_coro())
        if propagates and not maybe_notified:
            notified.append(waiting_task)
        else:
            maybe_notified.append(waiting_task)
        context = waiting_task
    return notified, maybe_notified
