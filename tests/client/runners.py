"""Where the programs of ``judge.py`` run: asyncio on a simulated broker, or sync on a real one.

A step is a coroutine, and is written once. It passes each call of the client through ``call``,
which awaits the result or, without asyncio, already has it.
"""

import asyncio
import inspect
import itertools
import random
import signal
import threading
import time
import types
from concurrent.futures import Future, ThreadPoolExecutor
from unittest.mock import patch

import pytest
from campaigns.simulation import bank
from campaigns.simulation.host import FaultSchedule, SimulatedHost
from campaigns.simulation.network_clients import SETTINGS
from campaigns.simulation.run import Report

from client.help import run_unawaited
from cursus import client as core
from cursus.client import sync
from cursus.settings.load import load

_CONFIG = load(SETTINGS | {"consumer_session_timeout_ms": "60000"}).config


async def call(result):
    return await result if inspect.isawaitable(result) else result


class Simulated:
    """All steps run in one task, in virtual time."""

    api, patience, prefix = core, 10.0, ""
    #: Ways to make a call through another task.
    detours = ("task", "wait_for", "gather", "wait", "shield", "task group", "nested")
    #: Those that keep the call in the caller's task.
    in_place = ("wait_for",)
    #: Further ways, which hide who gets the result.
    hidden = ("late", "late wait_for", "as_completed", "with a rival")

    def __init__(self):
        self.host = SimulatedHost(random.Random(0), {}, 0.0, FaultSchedule())
        self.machine = bank.Machine(self.host, Report(0), bank.STORAGE)
        self.loop = self.host.loop
        with patch.object(bank, "CONFIG", _CONFIG):
            self.loop.run(self.machine.start())
        self.machine.listens = True
        self._steps = asyncio.Queue()
        self._others = []
        self._main = self.loop.create_task(self._serve())

    async def _serve(self):
        while True:
            step, result = await self._steps.get()
            try:
                result.set_result(await step)
            except (Exception, pytest.fail.Exception) as error:
                result.set_exception(error)

    def run(self, step):
        result = self.loop.create_future()
        self._steps.put_nowait((step, result))
        return self.loop.run_until_complete(result)

    def client(self):
        return core.Client("broker", dial=self.machine.dial, random=self.host.rng)

    async def sleep(self, seconds):
        await asyncio.sleep(seconds)

    async def loop_over(self, consumer, count, body):
        async for record in consumer:
            body(record)
            if not (count := count - 1):
                break

    async def run_with_timeout(self, work, seconds):
        async with asyncio.timeout(seconds):
            await work

    async def get_with_limit(self, consumer, seconds):
        return await asyncio.wait_for(consumer.get(), seconds)

    async def run_in_with_block(self, manager, body):
        async with manager:
            await body()

    async def run_and_cancel(self, work, point):
        """Cancel ``work`` at one of its awaits: when it begins to wait, or when the wait ends."""
        task, (nth, late) = asyncio.current_task(), divmod(point, 2)

        @types.coroutine
        def watched():
            steps, resume = work.__await__(), None
            for number in itertools.count():
                try:
                    awaited = steps.send(None) if resume is None else steps.throw(resume)
                except StopIteration:
                    return
                if number == nth and late and awaited is not None:
                    awaited.add_done_callback(lambda _: task.cancel())
                elif number == nth:
                    task.cancel()
                try:
                    resume = yield awaited
                except BaseException as error:
                    resume = error

        try:
            await watched()
        except asyncio.CancelledError:
            return True
        finally:
            task.uncancel()
        return False

    async def close_from_elsewhere(self, close, *, handler=False, wait=True):
        if wait:
            return await run_unawaited(close())
        self._others.append(asyncio.ensure_future(close()))
        await asyncio.sleep(0)

    async def call_indirectly(self, detour, work):
        if detour == "wait_for":
            return await asyncio.wait_for(work(), 60)
        if detour == "gather":
            return (await asyncio.gather(work()))[0]
        if detour == "shield":
            return await asyncio.shield(work())
        if detour == "nested":
            return await asyncio.wait_for(self.call_indirectly("gather", work), 60)
        if detour == "task group":
            try:
                async with asyncio.TaskGroup() as group:
                    task = group.create_task(work())
            except ExceptionGroup as errors:
                raise errors.exceptions[0] from None
            return task.result()
        if detour == "late":
            return await run_unawaited(work())
        if detour == "late wait_for":
            return await run_unawaited(asyncio.wait_for(work(), 60))
        if detour == "as_completed":
            return await next(iter(asyncio.as_completed([work()])))
        task = asyncio.ensure_future(work())
        if detour == "with a rival":
            await self._with_a_rival(task)
        if detour == "wait":
            await asyncio.wait([task], return_when=asyncio.FIRST_COMPLETED)
        return await task

    async def _with_a_rival(self, task):
        other = self.loop.create_future()
        task.add_done_callback(other.set_result)
        await asyncio.wait([task, other], return_when=asyncio.FIRST_COMPLETED)

    async def ignore_result(self, work, rival):
        """Let a task get a result that the program never looks at."""
        task = asyncio.ensure_future(work())
        if rival:
            await self._with_a_rival(task)
        while not task.done():
            await asyncio.sleep(0.001)

    def add_idle_task(self):
        self._others.append(self.loop.create_task(asyncio.Event().wait()))

    async def cancel_all_tasks(self):
        """The usual recipe for a shutdown. The broker's tasks stand for another process."""
        files = {task: task.get_coro().cr_code.co_filename for task in asyncio.all_tasks()}
        found = [task for task, file in files.items() if "cursus/client" in file]
        for task in sorted(found, key=lambda task: int(task.get_name().rpartition("-")[2])):
            task.cancel()
        if found:
            await asyncio.wait(found)
        return True

    def cut(self):
        for link in self.machine.links:
            link.cut()

    def end(self):
        """Return the errors that nobody has seen."""
        errors = [text for text in self.host.errors if "destroyed" not in text]
        self.machine.kill()
        for _ in range(5):
            for task in asyncio.all_tasks(self.loop):
                task.cancel()
            self.loop.run(asyncio.sleep(0))
        self.host.end()
        return errors


class Blocking:
    """All steps run in the main thread. Only a time-out can interrupt a call."""

    api, patience = sync, 60.0
    #: Ways to make a call through another thread or a loop.
    detours = ("pool", "to_thread", "run_until_complete")
    in_place = ()
    #: Further ways, which hide who gets the result, or how the thread ends.
    hidden = ("late job", "thread")
    _numbers = itertools.count()

    def __init__(self, address):
        self.prefix = f"p{next(self._numbers)}-"
        self._address = address
        self._threads = ThreadPoolExecutor()
        self._others = []

    def run(self, step):
        try:
            step.send(None)
        except StopIteration as end:
            return end.value
        raise AssertionError("a step without asyncio has waited")

    def client(self):
        return sync.Client(self._address)

    async def sleep(self, seconds):
        time.sleep(seconds)

    async def loop_over(self, consumer, count, body):
        for record in itertools.islice(consumer, count):
            body(record)

    async def run_with_timeout(self, work, seconds):
        def late(*_):
            raise TimeoutError

        before = signal.signal(signal.SIGALRM, late)
        signal.setitimer(signal.ITIMER_REAL, seconds)
        try:
            await work
        finally:
            signal.setitimer(signal.ITIMER_REAL, 0)
            signal.signal(signal.SIGALRM, before)

    async def get_with_limit(self, consumer, seconds):
        return consumer.get(seconds)

    async def run_in_with_block(self, manager, body):
        with manager:
            await body()

    async def run_and_cancel(self, work, _point):
        await work
        return False

    async def close_from_elsewhere(self, close, *, handler=False, wait=True):
        if handler:
            before = signal.signal(signal.SIGUSR1, lambda *_: close())
            signal.raise_signal(signal.SIGUSR1)
            signal.signal(signal.SIGUSR1, before)
            return
        self._others.append(self._threads.submit(close))
        if wait:
            self._others[-1].exception()  # result() would ask for the close

    async def call_indirectly(self, detour, work):
        def done():
            return self.run(call(work()))

        def keep():
            try:
                outcome.set_result(done())
            except Exception as error:
                outcome.set_exception(error)

        if detour == "pool":
            return self._threads.submit(done).result()
        if detour == "late job":
            (job := self._threads.submit(done)).exception()
            return job.result()
        if detour == "to_thread":
            return asyncio.run(asyncio.to_thread(done))
        if detour == "run_until_complete":
            return asyncio.run(self._call(work))
        outcome, thread = Future(), threading.Thread(target=keep)
        thread.start()
        thread.join()
        return outcome.result()

    async def _call(self, work):
        return await call(work())

    async def ignore_result(self, work, _rival):
        self._threads.submit(work).exception()

    def add_idle_task(self):
        pass

    async def cancel_all_tasks(self):
        return False

    def cut(self):
        pass

    def end(self):
        self._threads.shutdown()
        return [repr(other.exception()) for other in self._others if other.exception()]
