"""Damage a bank's store twice, follow the verdict's advice, and check what the bank sees."""

import argparse
import json
import tempfile
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from multiprocessing import get_context
from pathlib import Path

from campaigns.incidents.advice import read_results
from campaigns.incidents.bank.history_trial import FIRST_SEED, HistoryTrial
from campaigns.incidents.bank.trial import MAX_RATIO, SECTORS, Trial


def run_seed(seed: int, keep: Path | None = None) -> dict:
    """Return the story, violations and counts of a seed. Its files stay in ``keep``, if given."""
    violations = []
    with tempfile.TemporaryDirectory() as name:
        work = keep.resolve() / str(seed) if keep else Path(name) / "work"
        work.mkdir(parents=True)
        trial = (HistoryTrial if seed >= FIRST_SEED else Trial)(
            seed, work, keeps_evidence=bool(keep)
        )
        try:
            violations += trial.run()
        except Exception as error:
            violations.append(f"{error!r:.900}")
    return {
        "seed": seed,
        "story": "; ".join(trial.story),
        "violations": list(dict.fromkeys(violations)),
        "counts": +trial.counts,
    }


def _print_totals(results) -> bool:
    """Print the totals, and return whether the campaign has passed."""
    counts = sum((Counter(result["counts"]) for result in results), Counter())
    print(*(f"{counts[name]:6} {name}" for name in sorted(counts)), sep="\n")
    ratio = counts[f"{SECTORS}: listed"] / max(counts[f"{SECTORS}: really incomplete"], 1)
    print(f"{ratio:6.2f} listed for each really incomplete transaction, with {SECTORS}")
    broken = sorted(result["seed"] for result in results if result["violations"])
    print(f"{len(broken):6} of {len(results)} seeds broke an invariant", *broken)
    return not broken and ratio <= MAX_RATIO


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--first", type=int, default=0)
    parser.add_argument("--count", type=int, default=300)
    parser.add_argument("seeds", type=int, nargs="*", help="instead of --first and --count")
    parser.add_argument("--jobs", type=int, default=2, help="the number of processes")
    parser.add_argument("--log", type=Path, help="append each result, and skip the seeds it has")
    parser.add_argument("--keep", type=Path, help="keep the files here, and print all violations")
    options = parser.parse_args()
    seeds = options.seeds or range(options.first, options.first + options.count)
    results = read_results(options.log, seeds)
    left = [seed for seed in seeds if seed not in results]
    with ProcessPoolExecutor(options.jobs, get_context("spawn")) as pool:
        for result in pool.map(partial(run_seed, keep=options.keep), left):
            results[result["seed"]], violations = result, result["violations"]
            if options.keep:
                print(result["story"], *violations, sep="\n    ", flush=True)
            elif violations:
                print(f"{result['story']} => {violations[0]} (1 of {len(violations)})", flush=True)
            if options.log:
                with options.log.open("a") as file:
                    file.write(json.dumps(result) + "\n")
    return 0 if _print_totals(results.values()) else 1


if __name__ == "__main__":
    raise SystemExit(main())
