"""A broker that can write its files, but cannot create any at the top of its log directory."""

import errno

import pytest

from cursus.client import Client, CursusError
from cursus.host.access import Account
from cursus.storage.disk.durable import Durable
from cursus.storage.metadata import journal_store
from server.process_help import get, run_process


async def nothing(_process):
    pass


@pytest.mark.slow
def test_the_start_warns_with_the_command(tmp_path, monkeypatch, caplog):
    log_dir = tmp_path.resolve() / "logs"
    run_process(log_dir, nothing)
    assert "cannot write" not in caplog.text
    log_dir.chmod(0o755)
    monkeypatch.setattr(Account, "current", lambda: Account(54321, 54321))
    run_process(log_dir, nothing)
    assert f"The account 54321 cannot write in {log_dir}" in caplog.text
    assert f"as root: chown 54321 {log_dir}\n" in caplog.text


def test_a_journal_that_keeps_failing_shows_in_ready_until_it_works(tmp_path, monkeypatch):
    def denied(_self, path):
        raise PermissionError(errno.EACCES, "Permission denied", path)

    async def check_broker(process):
        async def ready():
            answer = await get(process.config.health_check_port, "/ready")
            return answer.status, answer.json["checks"]["transaction_journal"]

        async def commit():
            async with client.transaction("worker") as transaction:
                await transaction.put("orders", "x")

        async def some_time_passes():
            for _ in range(2):
                await process._runtime.upkeep.monitor_transactions()

        async with Client(f"127.0.0.1:{process.config.broker_port}", timeout=0.5) as client:
            await client.create_topic("orders", 1, timeout=30)
            with monkeypatch.context() as patch:
                patch.setattr(journal_store, "MAX_SUPERSEDED_FRAMES", 0)
                patch.setattr(Durable, "create", denied)
                with pytest.raises(CursusError):
                    await commit()
                await some_time_passes()
                cause = "the journal could not be compacted: Permission denied"
                assert await ready() == (503, f"requests of transactions fail: {cause}")
            await some_time_passes()  # without any request
            assert await ready() == (200, "ok")
            client.timeout = 30
            await commit()

    run_process(tmp_path / "logs", check_broker)
