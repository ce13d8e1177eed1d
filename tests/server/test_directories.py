"""The process on every captured directory: it starts as the verdict says, or says why not."""

import os
import stat
from pathlib import Path

import pytest
from support.directory_entries import entries

from cursus import layout
from cursus.evidence.directory import LogDirectory
from cursus.replay.startup import Plan, plan
from cursus.replay.verdict_text import format_report
from cursus.server.process import Process
from inspect_db import fixtures
from server.process_help import get, is_open, run_process

ROOT = Path(__file__).resolve().parents[2] / "fixtures"
STARTS = {"starts_clean", "starts_with_repairs", "starts_with_damage"}


def check_directory(log_dir: Path, as_of: int) -> Plan:
    with LogDirectory.at(str(log_dir), holds_lock=True) as evidence:
        return plan(evidence, as_of=as_of)


@pytest.mark.slow
@pytest.mark.sample(every=1)
@pytest.mark.parametrize("fixture", fixtures.find(ROOT), ids=lambda fixture: fixture.name)
def test_a_directory_is_served_or_explained(
    fixture: fixtures.Fixture, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    log_dir = fixtures.materialise(fixture, tmp_path / "evidence")
    before = entries(log_dir)
    lock = log_dir / layout.LOG_DIR_LOCK
    if lock.exists() and not stat.S_ISREG(os.lstat(lock).st_mode):
        pytest.skip("nobody can take the lock of this directory")

    async def check_broker(process: Process) -> None:
        config, startup_plan = process.config, process.readiness.plan
        assert startup_plan is not None
        assert (await get(config.health_check_port, "/live")).json == {"status": "live"}
        ready = await get(config.health_check_port, "/ready")
        metrics = (await get(config.exporter_port, "/metrics")).body.decode()
        if startup_plan.verdict in STARTS:
            assert ready.status == 200, ready.body
            assert is_open(config.broker_port)
            assert "cursus_broker_ready 1.0" in metrics
            return
        assert ready.status == 503
        assert not is_open(config.broker_port)
        assert "cursus_broker_ready 0.0" in metrics
        cause = startup_plan.first_cause
        assert cause is not None
        text = "\n".join(ready.json["checks"].values())
        assert f"step {cause.step} " in text
        assert cause.code in text
        if cause.step and cause.step > 2:
            phase = startup_plan.consumers.status.phase if cause.step == 3 else "ready"
            assert f'recovery_ready{{phase="{phase}"}} {float(cause.step != 3)}' in metrics
        assert "\n".join(format_report(startup_plan, holds_lock=True)) in caplog.text
        assert "no broker is using it" not in caplog.text

    process = run_process(log_dir, check_broker)
    startup_plan = process.readiness.plan
    assert startup_plan is not None
    now = check_directory(log_dir, startup_plan.as_of)
    if startup_plan.verdict not in STARTS:
        assert entries(log_dir) == before, "diagnostics mode has touched the directory"
        assert now.verdict == startup_plan.verdict
    else:
        assert now.verdict in STARTS


def test_the_log_warns_of_a_log_directory_inside_the_served_one(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def nothing(_: Process) -> None:
        pass

    inner = fixtures.materialise(fixtures.load(ROOT / "small-healthy"), tmp_path / "copy")
    (tmp_path / "parent").mkdir()
    inner.rename(tmp_path / "parent" / "cursus")
    with caplog.at_level("INFO"):
        run_process(tmp_path / "parent", nothing)
    assert "cursus/ is a log directory" in caplog.text
    assert "starts clean" not in caplog.text
