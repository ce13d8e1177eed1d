"""The broker process: its startup and its shutdown, step by step.

::

    configuration           if it is invalid, the process ends without opening a port
    check of the ports      if one cannot be used, the process ends without changing a file
    directory lock          if another process holds it, the process ends
    /live, /ready           available from now on; the broker is not ready yet
    check and open storage  if this fails, the broker waits for a signal in diagnostics mode
    other listeners         backup channel, client port and /metrics; static groups are registered
    clients                 the broker is ready

``cursus serve`` calls :func:`run`. Clients are accepted last. *Diagnostics mode* is the state of a
broker that cannot start on its log directory: it reports the reason over HTTP, keeps the client
port closed and the directory locked, and changes no file.

The *startup check* reads the whole log directory. Its result is the *plan*, which has the
*findings* (problems and notes) and the *verdict* (whether the broker starts).

Source: docs/spec/broker.md, sections 2.1, 2.4 and 3.
"""

import asyncio
import errno
import json
import logging
import os
import signal
import socket
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from starlette.types import ASGIApp

from cursus import __version__
from cursus.broker.runtime import Progress, Runtime
from cursus.broker.startup_report import count_losses
from cursus.console.terminal import format_quantity
from cursus.evidence.directory import LogDirectoryError
from cursus.evidence.fs.lock_probe import is_path_in_use
from cursus.host.access import Account, directory_warning
from cursus.replay.later_start import refer_to_inspector
from cursus.replay.verdict_text import format_report
from cursus.server import gc_tuning, logs
from cursus.server.backup_endpoint import BackupEndpoint
from cursus.server.monitoring import health, metrics
from cursus.server.monitoring.backups import BackupWatcher
from cursus.server.monitoring.http import HttpServer
from cursus.server.monitoring.readiness import Phase, Readiness
from cursus.server.network import listener
from cursus.server.network.connections import Clients
from cursus.server.network.socket_server import (
    SocketServer,
    build_storage_settings,
    fit_to_descriptor_limit,
)
from cursus.server.network.tls import Certificate
from cursus.server.reload import Reloader
from cursus.settings.load import LoadedConfig, to_redacted_json
from cursus.settings.table import SETTINGS
from cursus.storage.errors import StoreError

log = logging.getLogger("cursus")
#: Exceptions at startup if the directory cannot be used at all.
_STARTUP_ERRORS: Final = (LogDirectoryError, OSError, RuntimeError, ValueError)
#: The name of the server on each port, by the key of its setting.
_SERVER_NAMES: Final = {
    "health_check_port": "health server",
    "broker_port": "client listener",
    "exporter_port": "metrics exporter",
}

#: Seconds between two log lines about the progress of the startup check.
PROGRESS_SECONDS = 5.0
CONFIGURATION_LINE: Final = "configuration:\n%s"
SOURCE_LINE: Final = "%s comes from %s"


class FatalError(Exception):
    """The broker cannot run; the process ends with status 1."""


class Process:
    """The broker of this process. After SIGHUP, ``reload_config`` returns the new configuration.

    ``http_middleware`` wraps the health and metrics pages.
    """

    def __init__(
        self,
        loaded: LoadedConfig,
        certificate: Certificate,
        reload_config: Callable[[], LoadedConfig] | None = None,
        http_middleware: Callable[[ASGIApp], ASGIApp] = lambda pages: pages,
    ) -> None:
        self._http_middleware = http_middleware
        self._reloader = Reloader(loaded.config, certificate, reload_config)
        self.config = loaded.config
        self._loaded = loaded
        self.readiness = Readiness()
        self._certificate = certificate
        #: An event that is set when the broker is ready or in diagnostics mode.
        self.startup_finished = asyncio.Event()
        self._stop_requested = asyncio.Event()
        self._health_server: HttpServer | None = None
        self._metrics_server: HttpServer | None = None
        self._startup: asyncio.Task[Runtime] | None = None
        self._runtime: Runtime | None = None
        self._client_server: SocketServer | None = None
        #: Passes a consistent set of the directory's files to ``cursus backup``.
        self._backup_endpoint: BackupEndpoint | None = None
        self._backup_watcher: BackupWatcher | None = None

    @property
    def ports(self) -> tuple[int, int, int] | None:
        """The ports for clients, health and metrics, or ``None`` unless all three are open."""
        if (
            self._client_server is None
            or self._health_server is None
            or self._metrics_server is None
        ):
            return None
        return self._client_server.port, self._health_server.port, self._metrics_server.port

    async def run(self) -> None:
        """Start the broker, wait for a signal, and shut down. Raises :class:`FatalError`."""
        loop = asyncio.get_running_loop()
        for signal_number in (signal.SIGINT, signal.SIGTERM):
            loop.add_signal_handler(signal_number, self._stop_requested.set)
        loop.add_signal_handler(signal.SIGHUP, lambda: self._reloader.reload(self._get_clients()))
        self._log_configuration()
        self._warn_about_directory_access()
        self._certificate.warn_if_unverifiable()
        self.config = fit_to_descriptor_limit(self.config)
        # ``cursus serve`` blocks SIGHUP, which would end the process while no handler exists.
        previous_mask = signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGHUP})
        try:
            await self._start(loop)
            self.startup_finished.set()
            await self._stop_requested.wait()
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)
            await self._shut_down()

    def _log_configuration(self) -> None:
        log.info("Cursus %s, process %d", __version__, os.getpid())
        # A stored log must show the configuration. On a terminal, it would hide the result.
        on_terminal = self.config.log_format == "text" and sys.stderr and sys.stderr.isatty()
        level = logging.DEBUG if on_terminal else logging.INFO
        log.log(level, CONFIGURATION_LINE, json.dumps(to_redacted_json(self.config), indent=2))
        for key, source in self._loaded.sources.items():
            if source != "default":
                log.log(level, SOURCE_LINE, key, source)
        for warning in self._loaded.warnings:
            log.warning("%s", warning)

    def _warn_about_directory_access(self) -> None:
        log_dir = self.config.log_dir
        if os.path.isdir(log_dir) and (warning := directory_warning(log_dir, Account.current())):
            log.warning("%s To correct this, run as root: %s", *warning)

    # -- start -----------------------------------------------------------------------------

    async def _start(self, loop: asyncio.AbstractEventLoop) -> None:
        """Lock and check the log directory, then serve clients or enter diagnostics mode."""
        started = time.monotonic()
        self._check_ports()
        health_socket: asyncio.Future[socket.socket] = loop.create_future()

        def begin_check() -> None:
            # This runs in the startup's thread, so that a failure ends it before any repair. Two
            # brokers that start at the same time have both found the port free.
            loop.call_soon_threadsafe(health_socket.set_result, self._bind("health_check_port"))
            # The event loop would be too late to log this, because a short check can end first.
            log.info("checking the log directory %s", self.config.log_dir)

        startup = self._startup = loop.create_task(
            Runtime.start(
                self.config.log_dir,
                build_storage_settings(self.config),
                locked=begin_check,
                progress=_ProgressLogger(started).report,
            )
        )
        await _wait_for_first(startup, health_socket)
        if health_socket.done():
            app = health.create_app(self.readiness.run_checks)
            self._health_server = await self._start_http_server(app, health_socket.result())
        try:
            runtime = self._runtime = await self._await_startup(startup)
        except _STARTUP_ERRORS as error:
            raise FatalError(f"lock broker storage: {error}") from error
        self.readiness.plan = runtime.plan
        if runtime.storage is None:
            await self._enter_diagnostics_mode(runtime)
            return
        self.readiness.losses = count_losses(runtime.plan)
        # Free the parts of the plan that grow with the data.
        runtime._reduce_plan()
        self.readiness.plan = runtime.plan
        gc_tuning.freeze_startup_objects()
        await self._start_serving(loop, runtime)
        self._log_ready(time.monotonic() - started)

    def _log_ready(self, seconds: float) -> None:
        given = [key for key, source in self._loaded.sources.items() if source != "default"]
        log.info(
            "Cursus %s is ready after %.1f s on %s. Data: %s. Settings given: %s.",
            __version__,
            seconds,
            self._describe_port("broker_port"),
            self.config.log_dir,
            ", ".join(given) or "none",
        )

    async def _await_startup(self, startup: asyncio.Task[Runtime]) -> Runtime:
        """Wait until startup is complete, even if a signal asks the broker to stop."""
        stop = asyncio.ensure_future(self._stop_requested.wait())
        await _wait_for_first(startup, stop)
        stop.cancel()
        if not startup.done():
            log.info("stopping as soon as the startup check has finished")
        return await startup

    async def _enter_diagnostics_mode(self, runtime: Runtime) -> None:
        """Log why the broker does not start. Serve only ``/live``, ``/ready`` and ``/metrics``."""
        assert runtime.diagnostics is not None
        self.readiness.diagnostics = runtime.diagnostics
        self.readiness.phase = Phase.DIAGNOSTICS
        log.error("the broker does not start on %s", self.config.log_dir)
        if runtime.plan.first_cause is not None:
            log.error("%s", "\n".join(format_report(runtime.plan, holds_lock=True)))
        diagnostics = runtime.diagnostics
        log.error(
            "step %d %s: %s: %s",
            diagnostics.step,
            diagnostics.step_name,
            diagnostics.code,
            diagnostics.reason,
        )
        if runtime.plan.release.age == "later":
            advice = refer_to_inspector(self.config.log_dir)
            log.error("only the inspector can tell whether this directory is damaged. %s", advice)
        log.error("diagnostics mode: only /live, /ready and /metrics respond; no file is changed")
        await self._serve_metrics(runtime)

    async def _serve_metrics(self, runtime: Runtime) -> None:
        if self.config.enable_exporter:
            if self.config.backup_series_dir:
                self._backup_watcher = BackupWatcher(Path(self.config.backup_series_dir))
            app = metrics.create_app(
                self.readiness, runtime, self._get_clients, self._certificate, self._backup_watcher
            )
            self._metrics_server = await self._start_http_server(app, self._bind("exporter_port"))
            if self._backup_watcher is not None:
                self._backup_watcher.ensure_started()

    async def _start_http_server(self, app: Any, bound_socket: socket.socket) -> HttpServer:
        server = HttpServer(self._http_middleware(app), bound_socket)
        await server.start()
        return server

    def _check_ports(self) -> None:
        """Raise :class:`FatalError` if a port cannot be used, without listening on any."""
        if is_path_in_use(self.config.log_dir):
            return  # the lock gives the better error, because another port would not help
        for key in _SERVER_NAMES:
            try:
                if key != "exporter_port" or self.config.enable_exporter:
                    listener.check_port(*self._get_port_and_host(key))
            except OSError as error:
                raise self._bind_error(key, error) from error

    def _bind(self, key: str) -> socket.socket:
        """Listen on the port of the setting ``key``. Raises :class:`FatalError`."""
        try:
            return listener.bind(*self._get_port_and_host(key))
        except OSError as error:
            raise self._bind_error(key, error) from error

    def _bind_error(self, key: str, error: OSError) -> FatalError:
        port = self._describe_port(key)
        text = f"start {_SERVER_NAMES[key]}: {port}: {error.strerror or error}"
        if error.errno == errno.EADDRINUSE:
            source = self._loaded.sources.get(key, "default")
            # An option must not contradict these sources.
            is_fixed = source.startswith(("file", "variable"))
            remedy = (
                f"change {key} in the {source}"
                if is_fixed
                else f"pass another {SETTINGS[key].flag}"
            )
            text += f"; stop the program that uses the port, or {remedy}"
        return FatalError(text)

    def _get_port_and_host(self, key: str) -> tuple[int, str]:
        host = self.config.host if key == "broker_port" else self.config.monitoring_host
        return getattr(self.config, key), host

    def _describe_port(self, key: str) -> str:
        port, host = self._get_port_and_host(key)
        return f"port {port} of {host}" if host else f"port {port}"

    def _get_clients(self) -> Clients | None:
        return self._client_server.clients if self._client_server is not None else None

    async def _start_serving(self, loop: asyncio.AbstractEventLoop, runtime: Runtime) -> None:
        """Open the backup channel, the client port and ``/metrics``, and report readiness."""
        storage = runtime.storage
        assert storage is not None
        self._backup_endpoint = BackupEndpoint(storage, loop)
        try:
            serving = self._client_server = await SocketServer.open(self.config, storage, loop)
        except OSError as error:
            raise self._bind_error("broker_port", error) from error
        await self._serve_metrics(runtime)
        self._reloader.apply_users(serving.clients)  # SIGHUP can arrive during the startup
        serving.accept(lambda: self._certificate.context)
        self.readiness.get_accept_failure = lambda: serving.accept_failure
        self.readiness.services = serving.services
        self.readiness.phase = Phase.SERVING

    # -- end -------------------------------------------------------------------------------

    async def _shut_down(self) -> None:
        """Shut down step by step. After the time limit, abandon the remaining steps."""
        self.readiness.phase = Phase.STOPPING
        log.info("shutting down")
        try:
            await asyncio.wait_for(self._close_components(), self.config.shutdown_timeout_ms / 1000)
        except TimeoutError:
            raise FatalError(
                "the shutdown took too long; the broker will recover at startup"
            ) from None
        except (OSError, StoreError) as error:
            raise FatalError(f"storage did not close: {error}") from error
        log.info("stopped")

    async def _close_components(self) -> None:
        if self._backup_watcher is not None:
            self._backup_watcher.stop()
        if self._backup_endpoint is not None:
            await self._backup_endpoint.close()
        if self._client_server is not None:
            await self._client_server.close()
        if self._metrics_server is not None:
            await self._metrics_server.stop()
        if self._runtime is None and self._startup is not None:
            # The error has been reported already.
            with suppress(FatalError, *_STARTUP_ERRORS):
                self._runtime = await self._startup
        try:
            if self._runtime is not None:
                await self._runtime.close()
        finally:
            if self._client_server is not None:
                self._client_server.stop_threads()
            if self._health_server is not None:
                await self._health_server.stop()


class _ProgressLogger:
    """Log the progress of a long startup check."""

    def __init__(self, started: float) -> None:
        self._started = self._logged_at = started

    def report(self, progress: Progress) -> None:
        """Log the progress, at most once every ``PROGRESS_SECONDS``."""
        now = time.monotonic()
        if now - self._logged_at >= PROGRESS_SECONDS:
            self._logged_at = now
            log.info(
                "checking for %.0f s: %s and %s read, %d %% of the bytes",
                now - self._started,
                format_quantity(progress.topics, "topic"),
                format_quantity(progress.records, "record"),
                100 * progress.size // max(progress.whole_size, 1),
            )


async def _wait_for_first(*tasks: asyncio.Future[Any]) -> None:
    await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)


def run(
    loaded: LoadedConfig,
    certificate: Certificate,
    reload_config: Callable[[], LoadedConfig] | None = None,
) -> int:
    """Run a broker until a signal stops it. Return the exit status."""
    logs.set_up(loaded.config.log_level, loaded.config.log_format)
    try:
        gc_tuning.run(Process(loaded, certificate, reload_config).run())
    except FatalError as error:
        log.critical("%s", error)
        return 1
    return 0
