"""Let a real fsync fail under a broker on the host, and compare the disk with the ledger.

The disk is a sparse image on a small tmpfs. While the tmpfs is full, the loop device cannot write
new blocks, although the file system in the image has room. So a write succeeds, and its fsync
fails. Linux then keeps those bytes readable, and never writes them. Unless the broker removes them,
the next broker trusts them, and the next mount shows zeros amid acknowledged data.
"""

import asyncio
import re
import sys
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from campaigns.server.image import run_on_host
from campaigns.server.ledger import format_snapshot, format_value
from campaigns.server.load import MAX_STEPS, format_cart_key
from campaigns.server.mounts import MAKE_FILE_SYSTEM, mount
from campaigns.server.states import APPENDED_FILES, Server, check_state, read_unwritten, save_state
from cursus.client import BrokerFailed, Client, EventStore, Producer

_IMAGE_MIB = 300  # the smallest XFS
_STEPS = 5
_ATTEMPTS = 5
_TIMEOUT_SECONDS = 300
#: The load uses this neither as a value nor as a key.
_NUMBER = 77

_Action = Callable[[], None]


async def _send_record(client: Client, break_disk: _Action) -> str:
    async with Producer(client) as producer:
        break_disk()
        await producer.send("state", format_value("state", _NUMBER), key=str(_NUMBER))
    return f"state {_NUMBER} {_NUMBER}\n"


async def _commit_transaction(client: Client, break_disk: _Action) -> str:
    async with client.transaction("large") as transaction:
        await transaction.flush()
        break_disk()
        await transaction.put("state", format_value("state", _NUMBER), key=str(_NUMBER))
    return f"state {_NUMBER} {_NUMBER}\n"


async def _save_snapshot(client: Client, break_disk: _Action) -> str:
    store, key = EventStore(client, "carts"), format_cart_key(MAX_STEPS)  # the cart of round 1
    break_disk()
    await store.save_snapshot(key, format_snapshot(key, _STEPS), version=_STEPS)
    return f"snapshot {key} {_STEPS}\n"


class Target(NamedTuple):
    """A file whose fsync must fail."""

    #: Breaks the disk, appends several blocks to the file, and returns a line of the ledger. One
    #: block would not do, because the next append writes the last block again.
    write: Callable[[Client, _Action], Awaitable[str]]
    #: What the broker's log calls the file.
    name: str


TARGETS = {
    "log": Target(_send_record, "topic state"),
    "journal": Target(_commit_transaction, "journal"),
    "snapshots": Target(_save_snapshot, "snapshots"),
}


def take_state_after_failure(work: Path, file_system: str, target: str) -> Path:
    """Return the state that a new mount shows after a failed fsync, a restart and more load."""
    server, state = Server(work), work / f"{file_system}-{target}"
    # A write succeeds if the file system happens to reuse blocks that the image already has.
    for _ in range(_ATTEMPTS):
        with _create_disk(work / "tmpfs", file_system) as image:
            with mount(server.log_dir, "-o", "loop", image):
                ledger = _run_broker(server, image.with_name("ballast"), TARGETS[target])
            if ledger:
                with mount(server.log_dir, "-o", "loop", image):
                    save_state(state, server.log_dir, ledger)
                return state
        print("the write has succeeded, so try a new disk", flush=True)
    raise AssertionError(f"no fsync of the {target} has failed on {_ATTEMPTS} disks")


def check_clean_state(state: Path) -> str:
    """Like ``check_state``, but without a power cut there may be no repair and no lost block."""
    outcome = check_state(state)
    assert outcome == "started", f"after a clean stop: {outcome}"
    # No client sees such blocks in a snapshot that its retry has replaced.
    damaged = [name for name in read_unwritten(state) if name.endswith(APPENDED_FILES)]
    assert not damaged, f"{damaged} have blocks that were never written"
    return outcome


@contextmanager
def _create_disk(tmpfs: Path, file_system: str) -> Iterator[Path]:
    with mount(tmpfs, "-t", "tmpfs", "-o", f"size={_IMAGE_MIB + 1}m", "tmpfs"):
        image = tmpfs / "disk.img"
        run_on_host("truncate", f"--size={_IMAGE_MIB}M", image)
        run_on_host(*MAKE_FILE_SYSTEM[file_system].split(), image)
        # Only free blocks may be holes: a file system stops if it cannot write its own journal.
        run_on_host("fallocate", f"--length={_IMAGE_MIB}M", image)
        with mount(tmpfs / "new", "-o", "loop", image) as folder:
            run_on_host("fstrim", folder)
        yield image


def _run_broker(server: Server, ballast: Path, target: Target) -> str | None:
    """Fail a write between two rounds of load. Return the ledger, or ``None`` if none fails."""
    load = sys.executable, "-m", "campaigns.server.load", server.address
    try:
        server.run("systemctl start cursus")
        before = run_on_host(*load, 1, _STEPS)
        line = asyncio.run(_fail_and_retry(server, ballast, target))
        return before + line + run_on_host(*load, 2, _STEPS) if line else None
    finally:
        server.run("systemctl stop cursus")


async def _fail_and_retry(server: Server, ballast: Path, target: Target) -> str | None:
    """Write until the broker logs the error, restart it, and get that write acknowledged."""

    def fill_tmpfs() -> None:
        run_on_host("sync", "--file-system", server.log_dir)
        run_on_host("fstrim", server.log_dir)
        # This ends with an error when no room is left.
        run_on_host("sh", "-c", '! cat /dev/zero > "$0"', ballast)

    error = re.compile(rf"\[ERROR\].*{target.name}.*No space left on device")
    async with Client(server.address, timeout=_TIMEOUT_SECONDS) as client:
        writing = asyncio.create_task(target.write(client, fill_tmpfs))
        while not error.search(server.read_log()):
            if writing.done():
                writing.result()  # raises any other error
                return None
            await asyncio.sleep(0.001)
        # These calls block the client on purpose. Its retry would let this broker repair the
        # journal, and so hide a missing removal.
        needs_reboot = "\ncursus_storage_unsafe_paths 0" not in server.read_metrics()
        assert not needs_reboot, "the broker asks for a reboot, but only data blocks have failed"
        server.run("systemctl stop cursus")
        ballast.unlink()
        server.run("systemctl start cursus")
        try:
            return await writing
        except BrokerFailed:  # the client leaves this retry to the application
            return await target.write(client, lambda: None)
