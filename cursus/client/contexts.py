"""Identify the task, job or thread that is running, and the one that asks for a close.

A *job* is one call that was submitted to a thread pool, represented by its
``concurrent.futures.Future``. An *execution context* ("context" below) is whatever runs a piece of
application code: an asyncio task, a job, or else a :class:`ThreadCall`.
"""

import asyncio
import inspect
import signal
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import Future as Job
from contextvars import ContextVar, Token
from itertools import pairwise
from types import FrameType, TracebackType
from typing import Any, Final, NamedTuple

type ExecutionContext = asyncio.Task[Any] | Job[Any] | ThreadCall

#: Returns ``None`` outside a loop, where the public function raises an exception.
running_loop: Final = asyncio._get_running_loop


class ThreadCall:
    """A thread or a greenlet, or one call in a pool that copies context variables, as AnyIO's does.

    Nothing tells whether such a call has failed.
    """

    #: Only the variables in which this call was stored accept the token, and no copy of them.
    token: Token[ThreadCall]

    def __init__(self) -> None:
        self._thread = threading.current_thread()
        #: The newest job of this thread, if it belongs to a pool of ``concurrent.futures``.
        self.job: Job[Any] | None = None
        self.may_run_jobs = True

    def done(self) -> bool:
        """Has the thread ended?"""
        return not _is_alive(self._thread)


_thread_call: Final[ContextVar[ThreadCall]] = ContextVar("cursus_thread_call")


def current_context() -> ExecutionContext:
    """Return the context that is running."""
    loop = running_loop()
    if loop is not None and (task := asyncio.current_task(loop)) is not None:
        return task
    try:
        call = _thread_call.get()
        _thread_call.reset(call.token)
    except LookupError, ValueError, RuntimeError:  # none is stored, or these variables are a copy
        call = ThreadCall()
    call.token = _thread_call.set(call)
    if call.may_run_jobs and (call.job is None or call.job.done()):
        _find_job(call)
    return call.job or call


def _find_job(call: ThreadCall) -> None:
    """Search the stack for the running job. That is slow, so ``call`` keeps the result."""
    call.job, call.may_run_jobs = None, False
    for frame in walk_stack(sys._getframe()):
        if frame.f_globals.get("__name__") == "concurrent.futures.thread":
            call.may_run_jobs = True  # even if the pool's initializer is running, which is no job
            if isinstance(job := getattr(frame.f_locals.get("self"), "future", None), Job):
                call.job = job
                return


def handled_traceback() -> TracebackType | None:
    """Identify the exception that is being handled. Raising it again gives it a new traceback."""
    error = sys.exception()
    return None if error is None else error.__traceback__


class Closer(NamedTuple):
    """Who has asked to close a consumer or its client, at the time of that call."""

    #: ``None`` for a signal handler or an ``atexit`` function, which cannot know whether the code
    #: that it has interrupted was finished.
    context: ExecutionContext | None
    #: Has an exception ended the ``with`` block?
    has_raised: bool = False
    #: The exception that the caller of ``close()`` is handling, as in a ``finally`` block.
    handled: TracebackType | None = None
    #: Is that exception a ``sys.exit()``?
    is_exiting: bool = False

    @classmethod
    def of_block(cls, error: BaseException | None) -> Closer:
        """Describe the caller, whose ``with`` block has ended with ``error`` or ``None``."""
        is_exiting = isinstance(error, SystemExit)
        return cls(_find_caller(), has_raised=error is not None, is_exiting=is_exiting)

    @classmethod
    def of_call(cls) -> Closer:
        """Describe the caller of ``close()``."""
        is_exiting = isinstance(sys.exception(), SystemExit)
        return cls(_find_caller(), handled=handled_traceback(), is_exiting=is_exiting)

    @property
    def runs_close(self) -> bool:
        """Does the closer run the close itself, so that it can do nothing else meanwhile?

        It does not with ``gather(work(), consumer.close())``, where each part is a new task.
        """
        return self.context is current_context()


def _find_caller() -> ExecutionContext | None:
    # The main thread counts as ended while atexit functions run.
    is_interrupted = _is_in_signal_handler() or not _is_alive(threading.current_thread())
    return None if is_interrupted else current_context()


def _is_in_signal_handler() -> bool:
    """Recognise a handler by its argument, which is the frame that it has interrupted."""
    for frame, caller in pairwise(walk_stack(sys._getframe())):
        names, varargs, _ = inspect.getargs(frame.f_code)
        values = frame.f_locals
        arguments = [values.get(name) for name in names]
        if varargs is not None and isinstance(values.get(varargs), tuple):
            arguments += values[varargs]
        if any(value is caller for value in arguments):
            return True
        has_deleted_argument = any(name not in values for name in [*names, varargs] if name)
        if has_deleted_argument and frame.f_code in _list_handler_codes():
            return True
    return False


def _list_handler_codes() -> list[object]:
    handlers = map(signal.getsignal, signal.valid_signals())
    return [getattr(handler, "__code__", None) for handler in handlers]


def _is_alive(thread: threading.Thread) -> bool:
    try:
        return thread.is_alive()
    except RuntimeError:  # an ended greenlet, or a thread that Python has not started
        return False


def walk_stack(frame: FrameType | None) -> Iterator[FrameType]:
    """Yield a frame, and then the frames of its callers."""
    while frame is not None:
        yield frame
        frame = frame.f_back
