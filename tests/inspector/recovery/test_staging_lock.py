"""The broker of a killed recovery blocks the next one only while it can write."""

import asyncio
import os
import sys

import pytest

from cursus.server import child_launcher
from cursus.settings.table import Config
from inspect_db.bootstrap.cutover import RecoveryPaths
from inspect_db.failure import Failure
from inspect_db.recovery import work_dir
from inspect_db.recovery.private_broker import INHERITED_SETTINGS, PrivateBroker


@pytest.fixture
def paths(tmp_path, monkeypatch):
    monkeypatch.setattr(work_dir, "_LOCK_SECONDS", 0)
    return RecoveryPaths(str(tmp_path / "new"))


def create_broker(paths):
    """Return a broker, and the descriptor that a kill of the command would close."""
    staging = work_dir.StagingDirectory(paths, work_dir._acquire_lock(paths.staging_dir))
    settings = {name: getattr(Config(), name) for name in INHERITED_SETTINGS}
    return PrivateBroker(staging, settings), staging.lock


def is_locked(paths):
    try:
        os.close(work_dir._acquire_lock(paths.staging_dir))
    except Failure:
        return True
    return False


def test_a_broker_that_still_imports_its_modules_does_not_hold_the_lock(paths, monkeypatch):
    never_loads = [sys.executable, "-c", "import signal; signal.pause()"]
    monkeypatch.setattr(child_launcher, "python_command", lambda *_: never_loads)
    broker, lock = create_broker(paths)

    async def kill_during_the_start():
        starting = asyncio.create_task(broker.start())
        await asyncio.sleep(0)  # it now waits for the broker
        starting.cancel()
        await asyncio.wait([starting])
        os.close(lock)
        try:
            assert not is_locked(paths)
        finally:
            await broker.close()

    with broker.prespawn():
        asyncio.run(kill_during_the_start())


@pytest.mark.slow
def test_a_broker_that_serves_holds_the_lock_until_it_ends(paths):
    broker, lock = create_broker(paths)

    async def kill_after_the_start():
        try:
            await broker.start()
            os.close(lock)
            assert is_locked(paths)
        finally:
            await broker.close()

    asyncio.run(kill_after_the_start())
    assert not is_locked(paths)
