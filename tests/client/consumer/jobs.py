"""Run a small program several times in one group, and note what each run processes and commits.

The topic ``t`` has one partition with the offsets 0 to 9. A program is a plain function if it uses
the blocking client, and a coroutine function if it uses the asyncio client.
"""

import asyncio
import inspect
import signal
import uuid
from contextlib import contextmanager
from typing import NamedTuple

import pytest
from server.running import RunningBroker

import cursus
from cursus.client import Client, Consumer, CursusError, sync


class Run(NamedTuple):
    """The offsets whose work a run has finished, the group's offset after it, and its error."""

    processed: list[int]
    committed: int
    error: str | None = None


class WorkFailed(Exception):
    """The application's own error."""


class Work:
    """What the application does with a record. ``done`` has the offsets of the current run."""

    def __init__(self):
        self.done = []
        self._has_met_trouble = False

    def __call__(self, record):
        self.done.append(record.offset)

    def fail_once_at_3(self, record):
        if self._is_trouble(record):
            raise WorkFailed
        self(record)

    async def hang_once_at_3(self, record, meanwhile):
        if self._is_trouble(record):
            meanwhile()
            await asyncio.Event().wait()
        self(record)

    def _is_trouble(self, record):
        if record.offset != 3 or self._has_met_trouble:
            return False
        self._has_met_trouble = True
        return True


class Jobs:
    """Each method runs a program twice in a new group, and returns a :class:`Run` for each time."""

    def __init__(self, address, observer):
        self.address, self.observer = address, observer

    def run(self, program, topic="t", **options):
        """Call ``program(consumer, work)`` in the blocks of a client and a consumer."""
        options = {"until": "end"} | options

        def blocking(group, work):
            with (
                sync.Client(self.address) as client,
                sync.Consumer(client, topic, group=group, **options) as consumer,
            ):
                program(consumer, work)

        async def with_asyncio(group, work):
            async with (
                Client(self.address) as client,
                Consumer(client, topic, group=group, **options) as consumer,
            ):
                await program(consumer, work)

        is_async = inspect.iscoroutinefunction(program)
        return self.run_whole(with_asyncio if is_async else blocking, topic)

    def run_without_blocks(self, program):
        """Call ``program(client, consumer, work)``, which must close the client."""

        def blocking(group, work):
            client = sync.Client(self.address)
            consumer = sync.Consumer(client, "t", group=group, until="end")
            consumer.start()
            program(client, consumer, work)

        async def with_asyncio(group, work):
            client = Client(self.address)
            consumer = Consumer(client, "t", group=group, until="end")
            await consumer.start()
            await program(client, consumer, work)

        return self.run_whole(with_asyncio if inspect.iscoroutinefunction(program) else blocking)

    def run_in_loop(self, program):
        """Await ``program(consumer, work)`` in the blocks of a *blocking* client and consumer."""

        async def main(group, work):
            with (
                sync.Client(self.address) as client,
                sync.Consumer(client, "t", group=group, until="end") as consumer,
            ):
                await program(consumer, work)

        return self.run_whole(main)

    def run_official(self, program):
        """Call ``program(consumer, work)`` in the block of a consumer of cursus-client."""

        def configure(group):
            return cursus.ConsumerConfig(topic="t", brokers=[self.address], group_id=group)

        def blocking(group, work):
            with cursus.Consumer(configure(group)) as consumer:
                program(consumer, work)

        async def with_asyncio(group, work):
            async with cursus.AsyncConsumer(configure(group)) as consumer:
                await program(consumer, work)

        return self.run_whole(with_asyncio if inspect.iscoroutinefunction(program) else blocking)

    def run_whole(self, program, topic="t"):
        """Call ``program(group, work)``, which opens its own client and consumer."""
        group, work, runs = uuid.uuid4().hex, Work(), []
        for _ in range(2):
            work.done, error = [], None
            try:
                if inspect.iscoroutinefunction(program):
                    asyncio.run(program(group, work))
                else:
                    program(group, work)
            except CursusError as raised:
                error = raised.code
            except (WorkFailed, SystemExit) as raised:
                error = type(raised).__name__
            assert self.observer.group(group).member_count == 0
            runs.append(Run(work.done, self.observer.committed(group, topic, 0), error))
        return runs

    def create_topic(self, name, records):
        self.observer.create_topic(name, 1)
        with sync.Producer(self.observer) as producer:
            for number in range(records):
                producer.put(name, str(number))


@pytest.fixture(scope="module")
def jobs(tmp_path_factory):
    with (
        RunningBroker(tmp_path_factory.mktemp("jobs") / "logs") as broker,
        sync.Client(address := f"127.0.0.1:{broker.port}") as observer,
    ):
        jobs = Jobs(address, observer)
        jobs.create_topic("t", 10)
        yield jobs


def send_signal(handler):
    """Interrupt the caller with a signal, whose handler calls ``handler()``."""
    before = signal.signal(signal.SIGUSR1, lambda _number, _frame: handler())
    try:
        signal.raise_signal(signal.SIGUSR1)
    finally:
        signal.signal(signal.SIGUSR1, before)


@contextmanager
def wrapped_tasks():
    """Wrap the coroutine of each new task in another one, as Sentry's asyncio integration does."""

    def create_task(loop, coroutine, **options):
        async def wrapper():
            return await coroutine

        return asyncio.Task(wrapper(), loop=loop, **options)

    loop = asyncio.get_running_loop()
    before = loop.get_task_factory()
    loop.set_task_factory(create_task)
    try:
        yield
    finally:
        loop.set_task_factory(before)
