"""``make simulate``: run many seeds, or repeat one seed.

    python -m campaigns.simulation.campaign --seeds 500 --from 1000 --jobs 2
    python -m campaigns.simulation.campaign --minutes 60
    python -m campaigns.simulation.campaign --seed 1234
    python -m campaigns.simulation.campaign --engine       the engine, without the network
    python -m campaigns.simulation.campaign --bank         transactions, with the real client
    python -m campaigns.simulation.campaign --backups      backups at random moments under the bank
    python -m campaigns.simulation.campaign --handovers    members of a group that come, go and fail

For each violation, the program prints the seed and the last requests. At the end, it prints how
often each request, accident and refused start occurred, and the command that repeats each failed
seed. The exit code is 0 if no invariant was violated.
"""

import argparse
import itertools
import logging
import multiprocessing
import sys
import time
import traceback
from collections import Counter
from functools import partial

from campaigns.commands import format_failure
from campaigns.simulation.backups import simulate_backups
from campaigns.simulation.bank import simulate_bank
from campaigns.simulation.broker import simulate_broker
from campaigns.simulation.handovers import simulate_handovers
from campaigns.simulation.run import Report, simulate

#: Requests before a violation that are shown.
LAST = 30
#: The simulations, by the option that selects each.
MODES = {
    "--broker": simulate_broker,
    "--engine": simulate,
    "--bank": simulate_bank,
    "--backups": simulate_backups,
    "--handovers": simulate_handovers,
}


def format_violation(report: Report) -> str:
    """Format the violation in a report, with the requests that led to it."""
    history = "\n    ".join(report.history[-LAST:])
    return f"seed {report.seed}: {report.violation}\n    {history}"


def run_seed(mode: str, seed: int) -> Report:
    """Report an exception as a violation, so that the other seeds still run."""
    try:
        return MODES[mode](seed)
    except Exception:
        return Report(seed, violation=traceback.format_exc())


def main(argv: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="make simulate")
    parser.add_argument("--seeds", type=int, default=10_000)
    parser.add_argument("--from", type=int, default=1000, dest="first")
    parser.add_argument("--seed", type=int)
    parser.add_argument("--jobs", type=int, default=2)
    parser.add_argument("--minutes", type=float)
    for mode in MODES:
        parser.add_argument(mode, action="store_const", const=mode, dest="mode", default="--broker")
    given = parser.parse_args(argv)
    logging.disable()  # the injected failures of the disk fill the terminal otherwise
    first, count = (given.first, given.seeds) if given.seed is None else (given.seed, 1)
    counts, requests, failed, begun = Counter[str](), 0, [], time.monotonic()
    seeds = itertools.count(first) if given.minutes else range(first, first + count)
    with multiprocessing.Pool(given.jobs) as pool:
        for report in pool.imap(partial(run_seed, given.mode), seeds):
            counts += report.counts
            requests += report.requests
            if report.violation is not None:
                failed.append(report.seed)
                print(format_violation(report), flush=True)
            if given.minutes and time.monotonic() - begun > 60 * given.minutes:
                count = report.seed - first + 1
                break
    for name, number in sorted(counts.items()):
        print(f"{number:>9}  {name}")
    spent = time.monotonic() - begun
    print(
        f"{count} seeds from {first}, {requests} requests, {len(failed)} violations, {spent:.0f} s"
    )
    for seed in failed:
        print(format_failure(seed, f"campaigns.simulation.campaign {given.mode} --seed {seed}"))
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
