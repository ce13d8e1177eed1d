"""Run incidents. Consecutive seeds share a history, because a history needs hundreds of fsyncs."""

import argparse
import os
import shutil
import tempfile
from contextlib import contextmanager
from functools import lru_cache
from importlib import import_module
from pathlib import Path

from campaigns.incidents import invariants
from campaigns.incidents.accidents import Incident
from campaigns.incidents.exemptions import InSalvage
from campaigns.incidents.history import put, run_workload
from campaigns.incidents.seeds import Campaign
from inspect_db.check.judgement import judge
from inspect_db.incident.verdict import format_page
from inspect_db.salvage import salvage

PER_HISTORY = 20
NOBODY = 65534


def check_seed(result, checksums=False):
    """Count the outcome of a seed. Its invariants are assertions, so no violation is returned."""
    history, healthy = _make_history(result.seed // PER_HISTORY, checksums)
    incident = Incident(result.seed, history)
    result.story += incident.story
    with tempfile.TemporaryDirectory() as name:
        result.counts[_check(incident, healthy, Path(name))] += 1
    return ()


@lru_cache(maxsize=2)
def _make_history(number, checksums):
    with tempfile.TemporaryDirectory() as name:
        return _healthy(number, Path(name), checksums)


def _healthy(number, work, checksums):
    """Without an accident, the verdict is clean, and the salvage is what a broker serves."""
    history = run_workload(number, work / "logs", checksums)
    shutil.rmtree(work / "logs")
    put(history.files, work / "logs")
    found = salvage(str(work / "logs"), str(work / "saved"))
    assert all(item.complete for item in found), (number, found)
    assert next(format_page(judge(str(work / "logs")))).startswith("STARTS CLEAN"), number
    served = invariants.served_from(work / "logs")
    assert invariants.lines_in(work / "saved") == served, number
    assert {entry for entry in history.ledger if entry[0] in {"orders", "carts"}} <= served.keys()
    return history, served


def _check(incident, healthy, work):
    logs = work / "logs"
    put(incident.files, logs)
    with deny_reading(work, [logs / name for name in incident.unreadable]):
        found = salvage(str(logs), str(work / "saved"))
        headline = next(format_page(judge(str(logs)))).partition(":")[0]
    complete = {(item.topic, item.partition): item.complete for item in found}
    saved = invariants.lines_in(work / "saved")
    invariants.good_records_were_acknowledged(
        incident, saved, invariants.lines_in(work / "saved/snapshots")
    )
    invariants.visible_losses_are_reported(incident, healthy, saved, complete)
    if not all(complete.values()):
        doubtful = invariants.lines_in(work / "saved/doubtful") if "CLEAN" in headline else {}
        invariants.a_loss_is_not_called_clean(incident, found, headline, doubtful)
        return f"incomplete, {headline}"
    served = invariants.served_from(logs)
    if served is not None:
        invariants.a_broker_serves_nothing_more(served, saved)
    loss = "an invisible loss" if healthy.keys() - saved.keys() else "no loss"
    return f"complete, {loss}, the broker {'refuses' if served is None else 'starts'}"


@contextmanager
def deny_reading(work, paths, mode=0):
    """Take permissions from ``paths``. Root ignores them, so it acts as another user."""
    paths = sorted(path for path in paths if path.exists())
    as_root = bool(paths) and os.geteuid() == 0
    for path in (work, *work.rglob("*")) if as_root else ():
        os.chown(path, NOBODY, NOBODY)
    for path in reversed(paths):
        path.chmod(mode)
    try:
        if as_root:
            # The verdict imports this late, when Python's own library may be closed to us.
            import_module("inspect_db.sources.archives")
            os.seteuid(NOBODY)
        yield
    finally:
        if as_root:
            os.seteuid(0)
        for path in paths:
            path.chmod(0o700)


CAMPAIGN = Campaign(
    "campaigns.incidents.campaign",
    check_seed,
    [*InSalvage],
    default_count=2000,
    per_history=PER_HISTORY,
    has_both_stores=True,
)
run = CAMPAIGN.run

if __name__ == "__main__":
    raise SystemExit(CAMPAIGN.main(argparse.ArgumentParser(description=__doc__)))
