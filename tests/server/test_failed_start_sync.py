"""A broker whose start cannot sync stays alive and unready, so that no supervisor restarts it."""

import asyncio
import errno
import os

import pytest

from cursus.server.monitoring import metrics
from cursus.server.network.tls import Certificate
from cursus.server.process import Process
from cursus.settings.load import load
from server.running import free_port


@pytest.mark.parametrize("name", ["", "new/data"], ids=["existing directory", "new directory"])
def test_the_broker_waits_and_raises_the_alert(tmp_path, monkeypatch, caplog, name) -> None:
    ports = {key: str(free_port()) for key in ("broker_port", "health_check_port", "exporter_port")}
    loaded = load({"log_dir": str(tmp_path / name), "host": "127.0.0.1", **ports})

    def fail(_descriptor: int) -> None:
        raise OSError(errno.EIO, "Input/output error")

    async def start() -> dict[str, float]:
        process = Process(loaded, Certificate(loaded.config))
        try:
            await process._start(asyncio.get_running_loop())
            families = metrics.collect(process.readiness, process._runtime, None)
            return {it.name: it.value for family in families for it in family.samples}
        finally:
            await process._shut_down()

    monkeypatch.setattr(os, "fsync", fail)
    values = asyncio.run(start())
    assert (values["cursus_broker_ready"], values["cursus_storage_unsafe_paths"]) == (0, 1)
    assert [line for line in caplog.messages if "reboot" in line] == [
        f"{tmp_path} could not be synced (fsync of the directory failed: Input/output error), so "
        "it may show data that is not on the disk. Stop the broker and check the disk. Before you "
        "start the broker again, reboot the machine. A restart alone can lose acknowledged "
        "records."
    ]
