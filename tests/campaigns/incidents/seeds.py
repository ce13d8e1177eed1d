"""Run the seeds of an incident campaign, and print its totals and how to repeat each failure.

A failing seed does not stop a run. A *quota* limits a share of all seeds, such as that of unnamed
causes. A sample can miss a quota by chance, so quotas apply only from ``WHOLE_RUN`` seeds on.

On the command line, each seed draws whether its store has record checksums. A test gets a store
without them unless it passes ``checksums=True``, so its seed keeps its incident.
"""

import argparse
import json
import traceback
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from itertools import chain, groupby
from multiprocessing import get_context
from pathlib import Path

from campaigns.incidents.exemptions import Exemption, take_applied
from campaigns.incidents.stores import draw_checksums

WHOLE_RUN = 300


@dataclass
class Result:
    """What has happened in one seed. ``exemptions`` has the names of those that have applied."""

    seed: int
    story: list[str] = field(default_factory=list)
    counts: Counter = field(default_factory=Counter)
    violations: list[str] = field(default_factory=list)
    exemptions: list[str] = field(default_factory=list)
    #: The count and a digest of the surviving records, by which the logs of two releases compare.
    survivors: str | None = None

    def describe(self) -> str:
        return "\n    ".join([f"seed {self.seed}, {'; '.join(self.story)}", *self.violations])


@dataclass(frozen=True)
class Campaign:
    #: The name for ``python -m``.
    module: str
    #: Gets a new ``Result`` and the campaign's own options. Fills in the story and the counts, and
    #: returns or yields the violations.
    check_seed: Callable[..., Iterable[str]]
    exemptions: Sequence[Exemption]
    default_count: int = WHOLE_RUN
    #: This many consecutive seeds share a history, so they run in one process.
    per_history: int = 1
    #: Gets the total counts. Yields a line for each ratio, and whether its quota is met.
    measure_ratios: Callable[[Counter], Iterable[tuple[str, bool]]] | None = None
    #: Does ``check_seed`` take the option ``checksums``?
    has_both_stores: bool = False

    def run_seed(self, seed: int, **options) -> Result:
        """An exception is a violation too."""
        result, violations = Result(seed), []
        if "checksums" in options and options["checksums"] is None:
            options["checksums"] = draw_checksums(seed)
        take_applied()
        try:
            violations += self.check_seed(result, **options)
        except Exception as error:
            place = traceback.extract_tb(error.__traceback__)[-1]
            violations.append(f"{error!r:.900} at {Path(place.filename).name}:{place.lineno}")
        if options.get("checksums"):
            result.story.append("with checksums")
            result.counts["stores with checksums"] += 1
        result.violations, result.exemptions = list(dict.fromkeys(violations)), take_applied()
        return result

    def run(self, seeds: Iterable[int], **options) -> tuple[Counter, list[str]]:
        """Return the total counts, and a description of each seed that breaks an invariant."""
        results = [self.run_seed(seed, **options) for seed in seeds]
        return _add_counts(results), [it.describe() for it in results if it.violations]

    def main(self, parser: argparse.ArgumentParser, arguments: Sequence[str] | None = None) -> int:
        """Run the command. The options that ``parser`` already has go to ``check_seed``."""
        parser.formatter_class = argparse.RawDescriptionHelpFormatter
        parser.add_argument("--first", type=int, default=0)
        parser.add_argument("--count", type=int, default=self.default_count)
        parser.add_argument("seeds", type=int, nargs="*", help="instead of --first and --count")
        parser.add_argument("--jobs", type=int, default=2, help="the number of processes")
        parser.add_argument("--log", type=Path, help="append each result, and skip its seeds")
        if self.has_both_stores:
            action = argparse.BooleanOptionalAction
            parser.add_argument("--checksums", action=action, help="by default, each seed draws")
        options = vars(parser.parse_args(arguments))
        first, count, chosen = map(options.pop, ("first", "count", "seeds"))
        results = list(self._collect_results(chosen or range(first, first + count), **options))
        meets_quotas = self._print_totals(results)
        command = f"cd tests && python -m {self.module}"
        command += {None: "", True: " --checksums", False: " --no-checksums"}[
            options.get("checksums")
        ]
        failures = [
            f"FAILED seed {seed}: {command} --first {seed} --count 1"
            for seed in sorted(it.seed for it in results if it.violations)
        ]
        print(f"{len(failures):6} of {len(results)} seeds broke an invariant")
        if not (meets_quotas or chosen) and count >= WHOLE_RUN:
            failures.append(f"FAILED quota: {command} --first {first} --count {count}")
        for line in failures:
            print(line)
        return 1 if failures else 0

    def _collect_results(self, seeds, jobs, log, **options) -> Iterator[Result]:
        lines = map(json.loads, log.read_text().splitlines() if log and log.exists() else ())
        done = {line["seed"]: Result(**line) for line in lines if line["seed"] in seeds}
        yield from done.values()
        left = (seed for seed in seeds if seed not in done)
        parts = [list(part) for _, part in groupby(left, lambda seed: seed // self.per_history)]
        run_part = partial(self._run_part, log=log, **options)
        if min(jobs, len(parts)) <= 1:
            yield from chain.from_iterable(map(run_part, parts))
        else:
            with ProcessPoolExecutor(jobs, get_context("spawn")) as pool:
                yield from chain.from_iterable(pool.map(run_part, parts))

    def _run_part(self, seeds, log, **options) -> list[Result]:
        results = []
        for seed in seeds:
            results.append(result := self.run_seed(seed, **options))
            if result.violations:
                print(result.describe(), flush=True)
            if log:
                with log.open("a") as file:
                    file.write(json.dumps(vars(result)) + "\n")
        return results

    def _print_totals(self, results) -> bool:
        """Return whether all quotas are met."""
        counts = _add_counts(results)
        for name in sorted(counts):
            print(f"{counts[name]:6} {name}")
        ratios = dict(self.measure_ratios(counts)) if self.measure_ratios else {}
        print(*ratios, "Seeds in which each exemption applied:", sep="\n")
        for exemption in self.exemptions:
            seeds = [it.seed for it in results if exemption.name in it.exemptions]
            example = f" (such as seed {min(seeds)})" if seeds else ""
            print(f"{len(seeds):6} {exemption.name}: {exemption.value}{example}")
        return all(ratios.values())


def _add_counts(results) -> Counter:
    return sum((Counter(result.counts) for result in results), Counter())
