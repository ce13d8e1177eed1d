"""A server that runs in a separate process."""

import asyncio
import time
from collections.abc import Sized
from contextlib import suppress
from multiprocessing.connection import Connection

from bench.yardstick import Echo
from cursus.broker.machine import this_machine
from cursus.broker.runtime import Runtime
from cursus.server import gc_tuning
from cursus.server.network.socket_server import SocketServer, build_storage_settings
from cursus.settings.load import load
from cursus.storage.disk.durable import Durable, Operation


async def serve(port: int, added: float, log_dir: str, owner: Connection) -> None:
    """Run a broker on a log directory until ``owner`` closes the connection."""

    fsyncs: list[None] = []  # several threads can append to a list safely

    def observer(operation: Operation) -> None:
        if operation.kind == "fsync":
            fsyncs.append(None)
            time.sleep(added)

    loop = asyncio.get_running_loop()
    options = {"host": "127.0.0.1", "broker_port": port, "storage_min_free_percent": 0}
    options |= {"consumer_session_timeout_ms": 600_000}  # the clients send no heartbeats
    config = load({key: str(value) for key, value in options.items()}).config
    machine = this_machine(Durable(observer)) if added else this_machine()
    runtime = await Runtime.start(log_dir, build_storage_settings(config), machine)
    assert runtime.storage is not None
    gc_tuning.freeze_startup_objects()
    serving = await SocketServer.open(config, runtime.storage, loop)
    serving.accept()
    await _until_closed(owner, fsyncs)
    await serving.close()
    await runtime.close()
    serving.stop_threads()


async def echo(port: int, owner: Connection) -> None:
    """Run an echo server until ``owner`` closes the connection."""
    loop = asyncio.get_running_loop()
    server = await loop.create_server(Echo, "127.0.0.1", port)
    await _until_closed(owner)
    server.close()


async def _until_closed(owner: Connection, fsyncs: Sized = ()) -> None:
    """Answer each message of ``owner`` with the number of fsyncs so far."""
    owner.send("ready")
    with suppress(EOFError):
        while True:
            await asyncio.to_thread(owner.recv)
            owner.send(len(fsyncs))


def run(port: int, added: float, log_dir: str | None, owner: Connection) -> None:
    """Run a broker, or an echo server if ``log_dir`` is ``None``.

    ``added`` is a delay before each fsync, in seconds.
    """
    if log_dir is None:
        asyncio.run(echo(port, owner))
    else:
        # Use the same interpreter settings as ``cursus serve``.
        gc_tuning.run(serve(port, added, log_dir, owner))
