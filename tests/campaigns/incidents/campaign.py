"""Run incidents. Consecutive seeds share a history, because a history needs hundreds of fsyncs."""

import argparse
import os
import shutil
import tempfile
from collections import Counter
from contextlib import contextmanager
from itertools import groupby
from pathlib import Path

from campaigns.incidents import invariants
from campaigns.incidents.accidents import Incident
from campaigns.incidents.history import put, run_workload
from inspect_db.check.judgement import judge
from inspect_db.incident.verdict import format_page
from inspect_db.salvage import salvage

PER_HISTORY = 20
NOBODY = 65534


def run(seeds: range) -> tuple[Counter, list[str]]:
    """Count the outcomes, and describe each incident that breaks an invariant."""
    outcomes, broken = Counter(), []
    for number, group in groupby(seeds, lambda seed: seed // PER_HISTORY):
        with tempfile.TemporaryDirectory() as name:
            history, healthy = _healthy(number, Path(name))
        for seed in group:
            incident = Incident(seed, history)
            with tempfile.TemporaryDirectory() as name:
                try:
                    outcomes[_check(incident, healthy, Path(name))] += 1
                except Exception as error:
                    broken.append(f"seed {seed}, {incident.story}: {error!r:.300}")
    return outcomes, broken


def _healthy(number, work):
    """Without an accident, the verdict is clean, and the salvage is what a broker serves."""
    history = run_workload(number, work / "logs")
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
        invariants.a_loss_is_not_called_clean(found, headline, doubtful)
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
            os.seteuid(NOBODY)
        yield
    finally:
        if as_root:
            os.seteuid(0)
        for path in paths:
            path.chmod(0o700)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--first", type=int, default=0)
    parser.add_argument("--count", type=int, default=2000)
    options = parser.parse_args()
    outcomes, broken = run(range(options.first, options.first + options.count))
    print(*broken, *(f"{count:6} {name}" for name, count in outcomes.most_common()), sep="\n")
    print(f"{len(broken):6} broke an invariant")
    return 1 if broken else 0


if __name__ == "__main__":
    raise SystemExit(main())
