"""Start many contradicting directories, and print what breaks an invariant, by kind.

::

    cd tests && python -m campaigns.contradictions.campaign 2000
    cd tests && python -m campaigns.contradictions.campaign 100000 --jobs 2
    cd tests && python -m campaigns.contradictions.campaign 5000 --invariant reported
    cd tests && python -m campaigns.contradictions.campaign --seed 3-17

One seed is one directory, on any machine and with any number of processes.
"""

import argparse
import re
import sys
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from functools import partial

from campaigns.contradictions import invariants

#: Directories that one process takes at once.
CHUNK = 250


def normalise_violation(complaint: invariants.Violation) -> str:
    """Remove the numbers and names from a violation, so that similar ones can be grouped."""
    return re.sub(r"b?'[^']*'|b?\"[^\"]*\"|\d+|(?<= at ).*", "#", str(complaint))[:110]


def chunk(number: int, only: frozenset[str]) -> tuple[Counter[str], Counter[str], dict[str, str]]:
    """Check :data:`CHUNK` directories. Count verdicts and violations, with a seed for each kind."""
    verdicts: Counter[str] = Counter()
    kinds: Counter[str] = Counter()
    seeds: dict[str, str] = {}
    for position in range(CHUNK):
        seed = f"{number}-{position}"
        verdict, wrong = invariants.examine(invariants.directory(seed)[0])
        verdicts[verdict] += 1
        for name in {
            normalise_violation(item) for item in wrong if not only or item.invariant in only
        }:
            kinds[name] += 1
            seeds.setdefault(name, seed)
    return verdicts, kinds, seeds


def _chunks(count: int, jobs: int, only: frozenset[str]) -> Iterator[tuple[object, ...]]:
    numbers = range(-(-count // CHUNK))
    if jobs == 1:
        yield from map(partial(chunk, only=only), numbers)
        return
    with ProcessPoolExecutor(jobs) as pool:
        yield from pool.map(partial(chunk, only=only), numbers)


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("count", type=int, nargs="?", default=2000)
    parser.add_argument("--jobs", type=int, default=1)
    parser.add_argument(
        "--invariant", action="append", default=[], help="look at this invariant only"
    )
    parser.add_argument("--seed", help="examine one directory")
    given = parser.parse_args()
    if given.seed:
        verdict, failure = invariants.check_seed(given.seed)
        print(failure or f"{verdict}: every invariant holds")
        return int(failure is not None)
    begun = time.monotonic()
    verdicts: Counter[str] = Counter()
    kinds: Counter[str] = Counter()
    seeds: dict[str, str] = {}
    for each, wrong, examples in _chunks(given.count, given.jobs, frozenset(given.invariant)):
        verdicts += each  # type: ignore[arg-type]
        kinds += wrong  # type: ignore[arg-type]
        seeds = examples | seeds  # type: ignore[operator]
    for name, count in kinds.most_common():
        failure = invariants.check_seed(seeds[name])[1]
        print(f"{count:6} {name}\n       {failure}\n")
    print(f"{verdicts.total()} directories in {time.monotonic() - begun:.0f} s: {dict(verdicts)}")
    return int(bool(kinds))


if __name__ == "__main__":
    sys.exit(main())
