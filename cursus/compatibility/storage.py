"""The storage interface of release 8a1d6e4, on top of ``BlockingRuntime``.

In that release, any thread could call the storage, and queued records and checkpoints were written
between calls. So one thread owns the engine here. It runs the calls of all other threads, one at a
time, and runs the event loop while there is no call.
"""

from __future__ import annotations

import os
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from functools import partial
from types import GeneratorType, MethodType
from typing import Any, Final, Self

from cursus.broker.blocking import BlockingAggregates, BlockingRuntime
from cursus.broker.machine import Machine
from cursus.broker.settings import Settings
from cursus.formats.record import Record
from cursus.storage.blocking_log import BlockingLog
from cursus.storage.blocking_loop import CallersLoop

#: While the maintenance keeps the loop busy, waiting calls run after this many seconds.
_TIME_SLICE_SECONDS: Final = 0.05


class _EngineThread:
    """The thread that owns ``loop``. It ends when a call closes the loop."""

    def __init__(self) -> None:
        self.loop = CallersLoop(pause=self._pause)
        # The loop also runs between calls, so a fork can copy any half-done work.
        self.loop.engine_lock.inheritable = False
        self._owner_pid = os.getpid()
        self._calls: deque[tuple[Callable[[], Any], Future[Any]]] = deque()
        self._call_arrived = threading.Condition()
        self._between_calls = False
        threading.Thread(target=self._serve, name="cursus-storage", daemon=True).start()

    def call(self, work: Callable[[], Any]) -> Any:
        """Run ``work`` on the engine's thread, and return its result."""
        if self._owner_pid != os.getpid():
            return work()  # a fork copies no threads, and the engine refuses to write
        future: Future[Any] = Future()
        with self._call_arrived:
            if self.loop.is_closed():
                return work()  # the closed engine refuses it with ``storage_closed``
            self._calls.append((work, future))
            self._call_arrived.notify()
        return future.result()

    def _serve(self) -> None:
        """Alternate between background work and one waiting call, until the loop is closed."""
        while True:
            if not self.loop.is_closed():
                self._run_until_called()
            with self._call_arrived:
                if not self._calls:
                    if self.loop.is_closed():
                        return
                    continue
                work, future = self._calls.popleft()
            try:
                future.set_result(work())
            except BaseException as error:
                future.set_exception(error)

    def _run_until_called(self) -> None:
        """Run background work on the loop until a call arrives or the time slice ends."""
        timer = self.loop.call_later(_TIME_SLICE_SECONDS, self.loop.stop)
        self._between_calls = True
        self.loop.run_forever()
        self._between_calls = False
        timer.cancel()

    def _pause(self, seconds: float) -> None:
        """Sleep for the idle event loop. Between calls, stop the loop as soon as a call arrives."""
        if not self._between_calls:
            time.sleep(seconds)
            return
        with self._call_arrived:
            if self._call_arrived.wait_for(lambda: self._calls, seconds):
                self.loop.stop()


class _ThreadProxy:
    """A proxy for an object of the engine. It runs every access on the engine's thread."""

    def __init__(self, thread: _EngineThread, inner: Any) -> None:
        self._thread = thread
        self._inner = inner

    def __getattr__(self, name: str) -> Any:
        return self._call(getattr, self._inner, name)

    def _call(self, function: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
        """Call ``function`` on the engine's thread.

        If the result is a method, a generator or a part of the engine, using it would touch the
        engine again. So it is wrapped to run on that thread too.
        """
        value = self._thread.call(partial(function, *arguments, **options))
        if isinstance(value, MethodType):
            return partial(self._call, value)
        if isinstance(value, GeneratorType):
            return self._iterate_on_thread(value)
        if isinstance(value, BlockingLog):
            return _LogProxy(self._thread, value)
        return _ThreadProxy(self._thread, value) if isinstance(value, BlockingAggregates) else value

    def _iterate_on_thread(self, items: Iterator[Any]) -> Iterator[Any]:
        while (item := self._call(next, items, None)) is not None:
            yield item


class _LogProxy(_ThreadProxy):
    """A ``BlockingLog``, with the methods that it had under other names."""

    def write(self, records: Sequence[Record]) -> Any:
        return self.enqueue(records)

    def wait(self, end: int) -> None:
        if end > self.hwm:
            self.flush()

    def service(self) -> None:
        self.flush()


class OpenStorage(_ThreadProxy):
    """The operations of ``BlockingStorage``, for any thread."""

    def checkpoint_due(self) -> Any:
        """Write the changed checkpoints. Return a warning or ``None`` for each partition."""
        return self.checkpoint()

    def commit_prepared(
        self, group: str, topic: str, offsets: Mapping[int, int], registration_epoch: int
    ) -> None:
        """Commit the offsets that a decided transaction has staged."""

        async def commit() -> None:
            groups = self._inner.inner.groups
            await groups.commit_prepared(group, topic, offsets, registration_epoch).durable()

        self.run(commit())


class ThreadedRuntime(_ThreadProxy):
    """What ``with Runtime.start(…)`` gives: a ``BlockingRuntime`` for any thread."""

    def __init__(
        self,
        log_dir: str,
        settings: Settings | None = None,
        machine: Machine | None = None,
        *,
        background: bool = True,
    ) -> None:
        self.log_dir = os.fspath(log_dir)
        self.settings = settings or Settings()
        thread = _EngineThread()
        start = partial(BlockingRuntime.start, loop=thread.loop, upkeep=background)
        super().__init__(thread, thread.call(partial(start, log_dir, self.settings, machine)))

    @property
    def storage(self) -> OpenStorage | None:
        """The storage, or ``None`` if it is not open."""
        storage = self._inner.storage
        return None if storage is None else OpenStorage(self._thread, storage)

    @property
    def background(self) -> _ThreadProxy | None:
        """The regular maintenance with its ``failures`` and ``counts``, if it runs."""
        upkeep = self._inner.upkeep
        return None if upkeep is None else _ThreadProxy(self._thread, upkeep)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exception: object) -> None:
        self.close()
