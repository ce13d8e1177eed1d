"""The broker process: its startup and its shutdown, step by step.

::

    configuration           if it is invalid, the process ends without opening a port
    directory lock          if another process holds it, the process ends
    /live, /ready           available from now on; the broker is not ready yet
    check and open storage  if this fails, the broker waits for a signal in diagnostics mode
    the channel for backups, client port, /metrics, static groups
    clients                 the broker is ready

The client port opens last. In diagnostics mode, the client port remains closed. The broker then
changes no file, but keeps the directory locked.

Source: docs/spec/broker.md, sections 2.1, 2.4 and 3.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import signal
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from starlette.types import ASGIApp

from cursus import __version__
from cursus.broker.runtime import Progress, Runtime
from cursus.console.terminal import counted
from cursus.evidence.directory import LogDirectoryError
from cursus.host.access import Account, directory_warning
from cursus.replay.losses import signs_of_loss
from cursus.replay.verdict_text import headline, page
from cursus.server import gc_tuning, logs
from cursus.server.backup_endpoint import CutService
from cursus.server.monitoring import health, metrics
from cursus.server.monitoring.http import HttpServer
from cursus.server.monitoring.readiness import Phase, Readiness
from cursus.server.network import listener
from cursus.server.network.connections import Clients
from cursus.server.network.socket_server import Serving, storage_settings, within_descriptors
from cursus.server.network.tls import Certificate
from cursus.server.reload import Reloader
from cursus.settings.load import Loaded, shown
from cursus.storage.errors import StoreError

log = logging.getLogger("cursus")
#: Exceptions at startup if the directory cannot be used at all.
_NOT_OPENED: Final = (LogDirectoryError, OSError, RuntimeError, ValueError)

#: Seconds between two log lines about the progress of the startup check.
PROGRESS_SECONDS = 5.0
CONFIGURATION_LINE: Final = "configuration:\n%s"


class FatalError(Exception):
    """The broker cannot run; the process ends with status 1."""


class Process:
    """The broker of this process. After SIGHUP, ``load_again`` returns the new configuration.

    ``guard`` wraps the health and metrics pages.
    """

    def __init__(
        self,
        loaded: Loaded,
        certificate: Certificate,
        load_again: Callable[[], Loaded] | None = None,
        guard: Callable[[ASGIApp], ASGIApp] = lambda pages: pages,
    ) -> None:
        self._guard = guard
        self._reloader = Reloader(loaded.config, certificate, load_again)
        self.config = loaded.config
        self._loaded = loaded
        self.readiness = Readiness()
        self._certificate = certificate
        #: An event that is set when the broker is ready or in diagnostics mode.
        self.settled = asyncio.Event()
        self._stop = asyncio.Event()
        self._health: HttpServer | None = None
        self._metrics: HttpServer | None = None
        self._opening: asyncio.Task[Runtime] | None = None
        self._runtime: Runtime | None = None
        self._serving: Serving | None = None
        self._cuts: CutService | None = None

    @property
    def ports(self) -> tuple[int, int, int] | None:
        """The ports for clients, health and metrics, or ``None`` unless all three are open."""
        if self._serving is None or self._health is None or self._metrics is None:
            return None
        return self._serving.port, self._health.port, self._metrics.port

    async def run(self) -> None:
        """Start the broker, wait for a signal, and shut down. Raises :class:`FatalError`."""
        loop = asyncio.get_running_loop()
        for number in (signal.SIGINT, signal.SIGTERM):
            loop.add_signal_handler(number, self._stop.set)
        loop.add_signal_handler(signal.SIGHUP, lambda: self._reloader.reload(self._clients()))
        self._say_configuration()
        self._check_access()
        self.config = within_descriptors(self.config)
        # The command blocks SIGHUP, which would end the process while no handler exists.
        blocked = signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGHUP})
        try:
            await self._start(loop)
            self.settled.set()
            await self._stop.wait()
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, blocked)
            await self._shut_down()

    def _say_configuration(self) -> None:
        log.info("Cursus %s, process %d", __version__, os.getpid())
        log.info(CONFIGURATION_LINE, json.dumps(shown(self.config), indent=2))
        for key, source in self._loaded.sources.items():
            if source != "default":
                log.info("%s comes from %s", key, source)
        for warning in self._loaded.warnings:
            log.warning("%s", warning)
        if self.config.listens_everywhere and not self.config.enable_sasl:
            log.warning(
                "the broker listens on every interface without logins, so anyone who can reach it "
                "can read and delete data; use --host 127.0.0.1, or set enable_sasl"
            )

    def _check_access(self) -> None:
        log_dir = self.config.log_dir
        if os.path.isdir(log_dir) and (found := directory_warning(log_dir, Account.current())):
            log.warning("%s To correct this, run as root: %s", *found)

    # -- start -----------------------------------------------------------------------------

    async def _start(self, loop: asyncio.AbstractEventLoop) -> None:
        started = time.monotonic()
        locked = asyncio.Event()
        opening = self._opening = loop.create_task(
            Runtime.start(
                self.config.log_dir,
                storage_settings(self.config),
                locked=lambda: _tell(loop, locked),
                progress=_Steps(started).tell,
            )
        )
        await _first(opening, loop.create_task(locked.wait()))
        if locked.is_set():
            log.info("judging %s", self.config.log_dir)
            app = health.application(self.readiness.checks)
            self._health = await self._serve(app, self.config.health_check_port, "health server")
        try:
            runtime = self._runtime = await self._or_stopped(opening)
        except _NOT_OPENED as error:
            raise FatalError(f"lock broker storage: {error}") from error
        plan = self.readiness.plan = runtime.plan
        records = sum(item.log.record_count for item in plan.partitions.values())
        seconds = time.monotonic() - started
        log.info(
            "judged %s and %s in %.1f s: %s",
            counted(len(plan.topics.topics), "topic"),
            counted(records, "record"),
            seconds,
            headline(plan.verdict, plan.findings)[0].lower(),
        )
        if runtime.storage is None:
            await self._diagnose(runtime)
        else:
            if plan.verdict == "starts_with_damage" or signs_of_loss(plan.findings):
                log.warning("%s", "\n".join(page(plan)))
            runtime._reduce_plan()
            plan = self.readiness.plan = runtime.plan
            gc_tuning.opened()
            await self._open(loop, runtime)
            log.info("ready after %.1f s", time.monotonic() - started)

    async def _or_stopped(self, opening: asyncio.Task[Runtime]) -> Runtime:
        """Wait until startup is complete, even if a signal asks the broker to stop."""
        stop = asyncio.ensure_future(self._stop.wait())
        await _first(opening, stop)
        stop.cancel()
        if not opening.done():
            log.info("stopping as soon as the directory is judged")
        return await opening

    async def _diagnose(self, runtime: Runtime) -> None:
        """Log why the broker does not start. Serve only ``/live``, ``/ready`` and ``/metrics``."""
        assert runtime.diagnostics is not None
        self.readiness.diagnostics = runtime.diagnostics
        self.readiness.phase = Phase.DIAGNOSTICS
        log.error("the broker does not start on %s", self.config.log_dir)
        if runtime.plan.first_cause is not None:
            log.error("%s", "\n".join(page(runtime.plan)))
        found = runtime.diagnostics
        log.error("step %d %s: %s: %s", found.step, found.step_name, found.code, found.reason)
        log.error("diagnostics mode: only /live, /ready and /metrics answer; no file is changed")
        await self._serve_metrics(runtime)

    async def _serve_metrics(self, runtime: Runtime) -> None:
        if self.config.enable_exporter:
            app = metrics.application(self.readiness, runtime, self._clients)
            self._metrics = await self._serve(app, self.config.exporter_port, "metrics exporter")

    async def _serve(self, app: Any, port: int, what: str) -> HttpServer:
        """Start an HTTP server. Raises :class:`FatalError`."""
        try:
            server = HttpServer(self._guard(app), listener.bind(port, self.config.host))
        except OSError as error:
            raise self._unbound(what, port, error) from error
        await server.start()
        return server

    def _unbound(self, what: str, port: int, error: OSError) -> FatalError:
        return FatalError(f"start {what}: {self._place(port)}: {error.strerror or error}")

    def _place(self, port: int) -> str:
        return f"port {port} of {self.config.host}" if self.config.host else f"port {port}"

    def _clients(self) -> Clients | None:
        return self._serving.clients if self._serving is not None else None

    async def _open(self, loop: asyncio.AbstractEventLoop, runtime: Runtime) -> None:
        storage = runtime.storage
        assert storage is not None
        self._cuts = CutService(storage, loop)
        try:
            serving = self._serving = await Serving.open(self.config, storage, loop)
        except OSError as error:
            raise self._unbound("client listener", self.config.broker_port, error) from error
        await self._serve_metrics(runtime)
        self._reloader.apply_users(serving.clients)  # SIGHUP can arrive during the startup
        serving.accept(lambda: self._certificate.context)
        self.readiness.accepting = lambda: serving.failure
        self.readiness.services = serving.services
        self.readiness.phase = Phase.SERVING
        log.info("clients are served on %s", self._place(self.config.broker_port))

    # -- end -------------------------------------------------------------------------------

    async def _shut_down(self) -> None:
        """Shut down step by step. After the time limit, abandon the remaining steps."""
        self.readiness.phase = Phase.STOPPING
        log.info("shutting down")
        try:
            await asyncio.wait_for(self._close(), self.config.shutdown_timeout_ms / 1000)
        except TimeoutError:
            raise FatalError("the shutdown took too long; the next startup recovers") from None
        except (OSError, StoreError) as error:
            raise FatalError(f"storage did not close: {error}") from error
        log.info("stopped")

    async def _close(self) -> None:
        if self._cuts is not None:
            await self._cuts.close()
        if self._serving is not None:
            await self._serving.close()
        if self._metrics is not None:
            await self._metrics.stop()
        if self._runtime is None and self._opening is not None:
            # The error has been reported already.
            with suppress(*_NOT_OPENED):
                self._runtime = await self._opening
        try:
            if self._runtime is not None:
                await self._runtime.close()
        finally:
            if self._serving is not None:
                self._serving.release()
            if self._health is not None:
                await self._health.stop()


class _Steps:
    """Log the progress of a long startup check."""

    def __init__(self, started: float) -> None:
        self._started = self._said = started

    def tell(self, found: Progress) -> None:
        """Log the progress, at most once every ``PROGRESS_SECONDS``."""
        now = time.monotonic()
        if now - self._said >= PROGRESS_SECONDS:
            self._said = now
            log.info(
                "judging for %.0f s: %s and %s read, %d %% of the bytes",
                now - self._started,
                counted(found.topics, "topic"),
                counted(found.records, "record"),
                100 * found.size // max(found.whole_size, 1),
            )


def _tell(loop: asyncio.AbstractEventLoop, event: asyncio.Event) -> None:
    """Set an event from another thread."""
    loop.call_soon_threadsafe(event.set)


async def _first(*tasks: asyncio.Future[Any]) -> None:
    await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)


def run(
    loaded: Loaded, certificate: Certificate, load_again: Callable[[], Loaded] | None = None
) -> int:
    """Run a broker until a signal stops it. Return the exit status."""
    logs.set_up(loaded.config.log_level, loaded.config.log_format)
    try:
        gc_tuning.run(Process(loaded, certificate, load_again).run())
    except FatalError as error:
        log.critical("%s", error)
        return 1
    return 0
