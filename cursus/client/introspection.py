"""Who waits for a task, and in what state is the one who waits?

A *flow* is a task, a job of a thread pool, or a thread. Python has no public way to ask who waits
for one before 3.14, and none across threads. So this module reads the callbacks of futures and the
frames of threads, and is the only one that does. If it does not recognise a way of waiting, it
finds nobody, and :mod:`cursus.client.consumer.commit_on_close` has the record delivered again.
Under gevent, each greenlet counts as a thread, and only the running one shows its frames.
``tests/client/consumer/test_closing.py`` fails if a new Python changes one of these ways.
"""

from __future__ import annotations

import asyncio
import gc
import inspect
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future as Job
from functools import partial
from itertools import pairwise
from types import (
    AsyncGeneratorType,
    CodeType,
    CoroutineType,
    FrameType,
    FunctionType,
    GeneratorType,
    MethodType,
)
from typing import TYPE_CHECKING, Any, Final, TypeAlias, TypeGuard, TypeVar, cast

if TYPE_CHECKING:
    from threading import Thread as Thread
else:
    # gevent replaces the class with a subclass, of which a greenlet is no instance.
    Thread = threading.Thread.__mro__[-2]

Ending: TypeAlias = "asyncio.Future[Any] | Job[Any]"
Flow: TypeAlias = "Ending | threading.Thread"
_Method = TypeVar("_Method", bound=Callable[..., Any])
#: A set would hash each code object anew.
_relays: Final[list[CodeType]] = []
#: The variable in which a callback of asyncio has the future that it completes.
_COMPLETES: Final = {
    "gather.<locals>._done_callback": "outer",
    "shield.<locals>._inner_done_callback": "outer",
    "_wait.<locals>._on_completion": "waiter",
    "_chain_future.<locals>._call_set_state": "destination",
}
#: The callback of ``run_until_complete()``, in asyncio and in uvloop.
_STOPS_LOOP: Final = ("_run_until_complete_cb", "run_until_complete.<locals>.done_cb")
#: The callback of ``wait_for()`` in Python 3.11.
_RELEASE: Final = getattr(asyncio.tasks, "_release_waiter", None)
#: Returns ``None`` outside a loop, where the public function raises an exception.
running_loop: Final = asyncio._get_running_loop
_INNER: Final = {
    CoroutineType: "cr_await",
    GeneratorType: "gi_yieldfrom",
    AsyncGeneratorType: "ag_await",
}


class Wait:
    """``flow`` waits for a future. Unless the flow is a task, it runs in ``thread``."""

    #: The futures for which it waits at the same time.
    others: tuple[Ending, ...] = ()
    #: The task group, or the future of ``gather()`` or ``wait()``, which it shares with them.
    site: object = None
    #: Does it go on when the first of them ends?
    first = False
    #: Is it still in the body of its task group?
    busy = False
    #: The future that brings a job's result to a task. It can be cancelled while the job goes on.
    bridge: Ending | None = None
    #: If it can stop waiting while a future goes on: that future, and the one it is suspended on.
    loose: tuple[asyncio.Future[Any], object] | None = None

    def __init__(self, flow: Flow, thread: threading.Thread | None = None) -> None:
        self.flow = flow
        self.thread = thread

    @property
    def lasts(self) -> bool:
        """Is the flow still in the same wait?"""
        return self.loose is None or self.loose[1] is getattr(self.flow, "_fut_waiter", None)

    @property
    def is_broken(self) -> bool:
        """Has the wait ended with an exception? The flow then gets no result, even an early one."""
        if isinstance(self.site, asyncio.TaskGroup):
            return bool(vars(self.site).get("_aborting", True))
        if isinstance(self.site, asyncio.Future) and self.site.done() and has_failed(self.site):
            return True
        return self.bridge is not None and self.bridge.cancelled()

    @property
    def exceptions(self) -> list[BaseException]:
        """The exception in flight in the flow. For a task, those in variables count too."""
        if self.thread is not None:
            return in_flight(self.thread)
        held = gc.get_referents(*_coroutines(self.flow))
        return [item for item in held if isinstance(item, BaseException)]


def in_flight(flow: Flow) -> list[BaseException]:
    """Return the exceptions that a thread or a suspended task is handling."""
    if isinstance(flow, Thread):
        found: object = sys.exception()
        if flow is not threading.current_thread():
            found = sys._current_exceptions().get(flow.ident or 0)
        found = found[1] if isinstance(found, tuple) else found
        return [found] if isinstance(found, BaseException) else []
    errors = []
    item: Any = flow.get_coro() if isinstance(flow, asyncio.Task) else None
    while type(item) is CoroutineType:
        # A coroutine shows the garbage collector its exception last.
        if isinstance(last := gc.get_referents(item)[-1], BaseException):
            errors.append(last)
        item = item.cr_await
    return errors


def current() -> Flow:
    """Return the flow that is running."""
    loop = running_loop()
    task = None if loop is None else asyncio.current_task(loop)
    return task or _flow_in(threading.current_thread(), inspect.currentframe())


def awaiting_task(flow: Flow) -> asyncio.Task[Any] | None:
    """Return the task that waits for ``flow`` alone, with ``await`` or ``wait_for()``.

    This is the quick case of :func:`waiter`, for programs that make a task for each record.
    """
    callbacks = getattr(flow, "_callbacks", None)
    if not callbacks or len(callbacks) > 1:
        return None
    callback = callbacks[0][0]
    if type(callback) is partial and callback.func is _RELEASE:
        return awaiting_task(callback.args[0])
    owner = getattr(callback, "__self__", None)
    return owner if isinstance(owner, asyncio.Task) else None


def task_above(future: Ending) -> tuple[asyncio.Task[Any] | None, bool]:
    """Return a task that waits for ``future``, and whether it waits for nothing else.

    Unlike :func:`waiter`, this takes the same time for any number of other futures.
    """
    is_job = isinstance(future, Job)
    for item in list(getattr(future, "_done_callbacks" if is_job else "_callbacks", None) or ()):
        callback = item if is_job else item[0]
        owner = getattr(callback, "__self__", None)
        if isinstance(owner, asyncio.Task):
            return owner, True
        if isinstance(owner, asyncio.TaskGroup):
            return vars(owner).get("_parent_task"), False
        name = getattr(callback, "__qualname__", "")
        has_limit = type(callback) is partial and callback.func is _RELEASE
        following = callback.args[0] if has_limit else _completed_by(callback, name)
        if following is not None and (found := task_above(following))[0] is not None:
            has_others = name.startswith("_wait.") or len(getattr(following, "_children", ())) > 1
            return found[0], found[1] and not has_others
    return None, False


def only_function(task: asyncio.Task[Any]) -> object:
    """Return the only callback of a task if that is a function, as with ``gather()``."""
    callbacks = getattr(task, "_callbacks", None)
    if callbacks and len(callbacks) == 1 and type(callback := callbacks[0][0]) is FunctionType:
        return callback
    return None


def block_until_chained(job: Job[Any], seconds: float) -> bool:
    """Block until an event loop has asked for the result of a job, at most ``seconds``."""
    deadline = time.monotonic() + seconds
    while not (found := getattr(job, "_done_callbacks", ())) and time.monotonic() < deadline:
        time.sleep(0.00002)
    return any(_completed_by(item, getattr(item, "__qualname__", "")) for item in list(found))


def runs_alone(job: Job[Any]) -> bool:
    """Is the job of this thread still running, without an event loop? ``running()`` is slow."""
    return job._state == "RUNNING" and running_loop() is None


def waits_for_own_lock(task: asyncio.Task[Any]) -> bool:
    """Does a suspended task wait for a lock inside an ``async with`` of the same lock?

    The block may also be in a task that waits for this one.
    """
    calls = list(_coroutines(task))
    frame = getattr(calls[-2], "cr_frame", None) if calls[1:] else None
    if frame is None or frame.f_code is not asyncio.Lock.__aenter__.__code__:
        return False
    if not isinstance(lock := frame.f_locals["self"], asyncio.Lock):
        return False
    if (above := awaiting_task(task)) is not None:
        calls += _coroutines(above)
    # A block keeps its `__aexit__` on the stack: bound, or since Python 3.14 next to its object.
    leave = lock.__aexit__
    blocks = sum(
        item == leave if type(item) is MethodType else item is type(lock).__aexit__ and at is lock
        for item, at in pairwise([*gc.get_referents(*calls), None])
    )
    return blocks > 1  # one is the block that it wants to enter


def relay(method: _Method) -> _Method:
    """Mark a coroutine function that returns records at once, for :func:`is_relay`."""
    _relays.append(method.__code__)
    return method


def is_relay(flow: object) -> TypeGuard[asyncio.Task[Any]]:
    """Is this a task that only returns records?"""
    return isinstance(flow, asyncio.Task) and getattr(flow.get_coro(), "cr_code", None) in _relays


def waiter(flow: Flow, unawaited: list[Job[Any]]) -> Wait | None:
    """Return the one flow that waits for ``flow``, if there is exactly one.

    A thread begins to wait only after it has handed out a job. So a job at which the search ends
    is added to ``unawaited``, and is worth another look.
    """
    if isinstance(flow, Thread):
        return None
    found = _waits(flow, unawaited)
    if len(found) > 1 and any(wait.flow is not found[0].flow for wait in found):
        return None
    return found[-1] if found else None


def block_until_awaited(job: Job[Any], seconds: float) -> bool:
    """Block until somebody waits for the job, at most ``seconds``. Return whether somebody does."""
    deadline = time.monotonic() + seconds
    while not (found := _waits_for_job(job)) and time.monotonic() < deadline:
        time.sleep(0.00002)
    return bool(found)


async def until_awaited(job: Job[Any], seconds: float) -> bool:
    """Like :func:`block_until_awaited`, but the other tasks go on."""
    deadline, pause = time.monotonic() + seconds, 0.0
    while not (found := _waits_for_job(job)) and time.monotonic() < deadline:
        await asyncio.sleep(pause)
        pause = 0.001
    return bool(found)


class _Result:
    """Stands in for the ``result()`` of one job, and tells the newest listeners of each call."""

    def __init__(self, job: Job[Any]) -> None:
        self.listeners: deque[Callable[[], object]] = deque(maxlen=64)
        self._result = job.result

    def __call__(self, timeout: float | None = None) -> Any:
        for listener in tuple(self.listeners):
            listener()
        return self._result(timeout)


def when_asked(job: Job[Any], listener: Callable[[], object]) -> None:
    """Report a thread that asks for a job's result. It leaves no frame if the job has ended."""
    if not isinstance(result := vars(job).get("result"), _Result):
        result = vars(job)["result"] = _Result(job)
    result.listeners.append(listener)


def _waits(future: Ending, unawaited: list[Job[Any]]) -> list[Wait]:
    if isinstance(future, Job):
        if not (found := _waits_for_job(future)):
            unawaited.append(future)
        return found
    found = []
    for callback, _context in getattr(future, "_callbacks", None) or ():
        found += _woken_by(callback, future, unawaited)
    return found


def _waits_for_job(job: Job[Any]) -> list[Wait]:
    callbacks = list(getattr(job, "_done_callbacks", ()))
    found = [wait for callback in callbacks for wait in _woken_by(callback, job, [])]
    for thread in () if found else threading.enumerate():
        for frame in _frames(_top(thread)):
            if frame.f_code is Job.result.__code__ and frame.f_locals.get("self") is job:
                found.append(Wait(_flow_in(thread, frame), thread))
    return found


def _woken_by(callback: Any, future: Ending, unawaited: list[Job[Any]]) -> list[Wait]:
    owner = getattr(callback, "__self__", None)
    if isinstance(owner, asyncio.Task):
        return [Wait(owner)]
    if isinstance(callback, partial):
        return _waits_with_limit(callback.args[0], unawaited) if callback.func is _RELEASE else []
    if isinstance(owner, asyncio.TaskGroup) and (parent := vars(owner).get("_parent_task")):
        wait = Wait(parent)
        wait.site = owner
        wait.others = tuple(vars(owner)["_tasks"] - {future})
        wait.busy = vars(owner).get("_on_completed_fut") is None
        return [wait]
    name = getattr(callback, "__qualname__", "")
    if name in _STOPS_LOOP and not isinstance(future, Job):
        return _waits_for_loop(future.get_loop())
    if (following := _completed_by(callback, name)) is not None and not following.done():
        waits = _waits(following, unawaited)
        return [wait for wait in waits if _passes(wait, future, following, name)]
    return []


def _completed_by(callback: Any, name: str) -> Ending | None:
    """Return the future that a callback of asyncio with this qualified name completes."""
    if name not in _COMPLETES or _COMPLETES[name] not in callback.__code__.co_freevars:
        return None
    cell = callback.__closure__[callback.__code__.co_freevars.index(_COMPLETES[name])]
    return cast("Ending | None", cell.cell_contents)


def _waits_for_loop(loop: asyncio.AbstractEventLoop) -> list[Wait]:
    """The thread that runs a loop waits for its main task."""
    if loop is running_loop():
        thread = threading.current_thread()
        return [Wait(_flow_in(thread, inspect.currentframe()), thread)]
    tops = [(thread, _top(thread)) for thread in threading.enumerate()]
    return [Wait(_flow_in(thread, top), thread) for thread, top in tops if _runs(loop, thread, top)]


def _runs(loop: asyncio.AbstractEventLoop, thread: threading.Thread, top: FrameType | None) -> bool:
    """Does the thread run the loop? uvloop does not tell, but the frame of ``run()`` does."""
    if hasattr(loop, "_thread_id"):
        return top is not None and loop._thread_id == thread.ident
    runners = (frame for frame in _frames(top) if frame.f_code is asyncio.Runner.run.__code__)
    return any(getattr(frame.f_locals["self"], "_loop", None) is loop for frame in runners)


def _waits_with_limit(alarm: asyncio.Future[Any], unawaited: list[Job[Any]]) -> list[Wait]:
    """``wait_for()`` still returns a result that comes between its time-out and its waking."""
    if not alarm.done():
        return _waits(alarm, unawaited)
    tasks = asyncio.all_tasks(alarm.get_loop())
    return [Wait(task) for task in tasks if getattr(task, "_fut_waiter", None) is alarm]


def _passes(wait: Wait, future: Ending, following: Ending, callback: str) -> bool:
    """Add what it means that ``wait`` is for ``future`` only by way of ``following``."""
    if isinstance(future, Job) or isinstance(following, Job):
        wait.bridge = following
        return True
    others = getattr(following, "_children", ())
    if callback.startswith("_wait."):
        calls = [item for item in _coroutines(wait.flow) if isinstance(item, CoroutineType)]
        frames = [item.cr_frame for item in calls if item.cr_code is asyncio.wait.__code__]
        if not frames or frames[0] is None:
            return False
        others = frames[0].f_locals["fs"]
        wait.first |= frames[0].f_locals["return_when"] == asyncio.FIRST_COMPLETED
    wait.others += tuple(other for other in others if other is not future)
    wait.site = wait.site or following
    wait.loose = future, getattr(wait.flow, "_fut_waiter", None)
    return True


def _coroutines(flow: Flow) -> Iterator[object]:
    """Yield the coroutines in which a task is suspended, from the outside."""
    item: object = flow.get_coro() if isinstance(flow, asyncio.Task) else None
    while item is not None:
        if type(item) in _INNER:
            yield item
            item = getattr(item, _INNER[type(item)])
        else:  # such as the step of an asynchronous generator
            item = next((inner for inner in gc.get_referents(item) if type(inner) in _INNER), None)


def _top(thread: threading.Thread) -> FrameType | None:
    if thread is threading.current_thread():
        return sys._getframe(1)
    return sys._current_frames().get(thread.ident or 0)


def _frames(frame: FrameType | None) -> Iterator[FrameType]:
    while frame is not None:
        yield frame
        frame = frame.f_back


def _flow_in(thread: threading.Thread, top: FrameType | None) -> Flow:
    """A thread of a pool works for a different caller in each job."""
    for frame in _frames(top):
        pool = frame.f_globals.get("__name__") == "concurrent.futures.thread"
        if pool and isinstance(job := getattr(frame.f_locals.get("self"), "future", None), Job):
            return job
    return thread


def is_interrupted(thread: threading.Thread) -> bool:
    """Is the thread in a signal handler or an ``atexit`` function?

    These know as little about its work as another thread does. Python passes a handler the frame
    that it interrupts. Under gevent, it can interrupt any greenlet.
    """
    if thread is not threading.main_thread() and threading.Thread is Thread:
        return False
    for frame in _frames(_top(thread)):
        names, rest, _, values = inspect.getargvalues(frame)
        given = [values.get(name) for name in names]
        if rest is not None and isinstance(values.get(rest), tuple):
            given += values[rest]
        if frame.f_back is not None and any(value is frame.f_back for value in given):
            return True
    return not is_alive(thread)


def is_alive(thread: threading.Thread) -> bool:
    """Python raises an exception if a greenlet, or a thread that it did not start, has ended."""
    try:
        return thread.is_alive()
    except RuntimeError:
        return False


def has_failed(future: Ending) -> bool:
    """Has it ended badly? ``exception()`` would keep asyncio from logging an unseen error."""
    return future.cancelled() or getattr(future, "_exception", True) is not None


def is_ours(future: Ending) -> bool:
    """Is this a task that runs only code of this package, and so processes no record?"""
    frame = getattr(next(_coroutines(future), None), "cr_frame", None)
    return frame is not None and frame.f_globals.get("__name__", "").startswith("cursus.")


def is_our_close(future: Ending) -> bool:
    """Is this a task that closes a client, a producer or a consumer?"""
    return is_ours(future) and getattr(next(_coroutines(future)), "__name__", "") == "close"


def when_ended(future: Ending, callback: Callable[[Any], object]) -> None:
    """Add a callback to a future from any thread."""
    if isinstance(future, Job) or future.get_loop() is running_loop():
        future.add_done_callback(callback)
    elif not future.get_loop().is_closed():
        future.get_loop().call_soon_threadsafe(future.add_done_callback, callback)
