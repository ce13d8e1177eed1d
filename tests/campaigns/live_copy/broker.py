"""A broker in this process, with real files and a real backup channel, on a clock of its own."""

import asyncio
import errno
import os
import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from cursus.broker.blocking import BlockingRuntime
from cursus.broker.machine import this_machine
from cursus.broker.settings import Settings
from cursus.broker.upkeep import Upkeep
from cursus.catalogue.findings import FormatError
from cursus.server.backup_endpoint import BackupEndpoint
from cursus.storage.blocking_loop import CallersLoop
from cursus.storage.disk.durable import Durable
from cursus.storage.errors import StoreError

MINUTE, HOUR, DAY = (seconds * 10**9 for seconds in (60, 3600, 86_400))
#: How a request fails on damaged files, or in a broker that is being killed.
FAILURES = (StoreError, FormatError, OSError)


class Clock:
    """Stands still during a step. It is ahead of the real clock, which dates the new files."""

    def __init__(self):
        self._real_start = time.time_ns()
        self.now = self._real_start + DAY

    def advance(self, duration, log_dir: Path):
        """Give the files that were written meanwhile this clock's time, and then advance it."""
        for folder, _, names in os.walk(log_dir):
            for path in (f"{folder}/{name}" for name in names):
                if os.stat(path).st_mtime_ns < self._real_start + DAY:
                    os.utime(path, ns=(self.now, self.now))
        self.now += duration


class Fuse:
    """Lets ``left`` more changes reach the disk. The files are then as after ``kill -9``."""

    def __init__(self, error: BaseException, left: float = float("inf")):
        self.error, self.left = error, left

    def __call__(self, operation):
        if "sync" not in operation.kind:
            self.left -= 1
            if self.left < 0:
                raise self.error.with_traceback(None)


class _Loop(asyncio.SelectorEventLoop, CallersLoop):
    """The loop of the blocking engine, with the sockets that the backup channel needs."""


class Broker:
    """``storage`` is ``None`` unless it runs. ``refusal`` says why the last start has failed."""

    def __init__(self, log_dir: Path, clock: Clock, config: dict):
        self.log_dir, self.clock, self.config = log_dir, clock, config
        self.storage = self.refusal = None

    def start(self) -> bool:
        self.fuse, self._loop = Fuse(OSError(errno.EIO, "killed")), _Loop()
        machine = replace(this_machine(Durable(self.fuse)), now_ns=lambda: self.clock.now)
        settings = Settings.from_settings(self.config)
        self._runtime = BlockingRuntime.start(self.log_dir, settings, machine, loop=self._loop)
        if refusal := self._runtime.diagnostics:
            self.refusal = f"{refusal.code} in {refusal.path}"
            self._runtime.close()
            return False
        self.storage = self._runtime.storage
        #: Its timers are not started, because the seed decides when each kind of work is due.
        self.upkeep = Upkeep(self.storage.inner, settings.upkeep, self._loop)
        self._endpoint = BackupEndpoint(self.storage.inner, self._loop)
        return True

    def stop(self, kill=False):
        if self.storage:
            self.storage.run(self._endpoint.close())
            self.storage = None
            if kill:
                self.fuse.left = 0
            with suppress(*FAILURES):
                self._runtime.close()
