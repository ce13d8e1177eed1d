"""Run the fast tests that reach each mutant's line, and print the survivors and the score."""

import argparse
import os
import re
import sys
import tomllib
from collections import Counter
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

import coverage
import pytest

from mutants.draw import Mutant, draw_mutants, list_sync_mutants
from mutants.runner import replace_source, run_tests

#: The tests of the core rules. With ``--since``, a mutant can be anywhere, so all fast tests count.
TESTS = (
    "tests/broker",
    "tests/storage",
    "tests/replay",
    "tests/server",
    "tests/formats",
    "tests/campaigns",
    "tests/inspector/salvage",
    "tests/inspector/incident",
    "tests/inspector/recovery",
    "tests/inspector/cli",
    "tests/inspector/load",
    "tests/inspector/sql",
    "tests/inspector/fixtures",
    # The commands and modules that also sync files
    "tests/backup",
    "tests/cli",
    "tests/restore",
    "tests/inspector/test_durable_outputs.py",
    "tests/inspector/fleet",
    "tests/portability/test_other_systems.py",
)
#: Seconds after which a test hangs. A fast test takes less than half a second.
TIMEOUT = 15
ABOUT_SYNCS = re.compile("(?<!a)sync|durabl", re.IGNORECASE)
EQUIVALENT = tomllib.loads(Path(__file__).with_name("equivalent.toml").read_text())


class Measurement:
    """A pytest plugin that replaces the loop over the collected tests."""

    def __init__(self, mutants: list[Mutant], budget: float) -> None:
        self.mutants = mutants
        self.budget = budget
        self.tests: dict[str, pytest.Item] = {}
        self.seconds: dict[str, float] = {}

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        if session.testsfailed:
            pytest.exit("Some tests cannot be collected. Run `make quick`.")
        self.tests = {test.nodeid: test for test in session.items}
        self.trace_tests()
        totals = Counter(self.judge_mutant(mutant) for mutant in self.mutants)
        print(
            f"Caught: {totals['caught']} of {totals['caught'] + totals['SURVIVED']}. "
            f"Equivalent, and not counted: {totals['equivalent']}."
        )
        return True

    @pytest.hookimpl(tryfirst=True)
    def pytest_report_teststatus(self) -> tuple[str, str, str]:
        return "", "", ""  # instead of a dot for each test

    def trace_tests(self) -> None:
        """Record the lines and the duration of each test."""
        print(f"Tracing {len(self.tests)} tests without a mutant; this takes several minutes.")
        paths = {mutant.path for mutant in self.mutants}
        tracer = coverage.Coverage("lines.db", include=paths, config_file=False)
        tracer.set_option("run:disable_warnings", ["no-data-collected"])
        for test, result, seconds in run_tests(list(self.tests.values()), 20 * TIMEOUT, tracer):
            if result == "passed":
                self.seconds[test.nodeid] = seconds
            else:
                print(f"{test.nodeid} {result} without a mutant, and is left out.")

    def select_tests(self, path: str, line: int) -> list[pytest.Item]:
        """Return the tests that reach the line, the near and quick ones first.

        A test comes later if others of its file, or with its route around the line, precede it.
        Hundreds of tests pass through each sync, so those whose names mention one come first.
        """
        data = coverage.CoverageData("lines.db")
        data.read()
        by_line = data.contexts_by_lineno(os.path.abspath(path))
        nearby = [set(by_line.get(number, ())) for number in range(line - 10, line + 10)]
        names = self.seconds.keys() & set(by_line.get(line, ()))
        seen: Counter[object] = Counter()
        costs = {}
        for name in sorted(names, key=self.seconds.__getitem__):
            file, route = self.tests[name].path, tuple(name in tests for tests in nearby)
            seen.update([file, route])
            distance = 1 if Path(path).parts[1] in file.parts else 3
            costs[name] = self.seconds[name] * distance * (seen[file] * seen[route]) ** 0.5
        order = sorted(costs, key=costs.__getitem__)
        if ABOUT_SYNCS.search(Path(path).read_text().splitlines()[line - 1]):
            order.sort(key=lambda name: not ABOUT_SYNCS.search(name))
        return [self.tests[name] for name in order]

    def judge_mutant(self, mutant: Mutant) -> str:
        source = mutant.mutate_source()
        pairs = zip(Path(mutant.path).read_text().splitlines(), source.splitlines(), strict=False)
        line, text = next((number, new) for number, (old, new) in enumerate(pairs, 1) if old != new)
        key = f"{mutant.function}: {mutant.label or ' '.join(text.split())}"
        if reason := EQUIVALENT.get(mutant.path, {}).get(key):
            verdict = "equivalent"
        else:
            verdict, reason = self.run_mutant(mutant.path, line, source)
        print(f"{verdict} {mutant.path}:{line} {key}\n    {reason}")
        return verdict

    def run_mutant(self, path: str, line: int, source: str) -> tuple[str, str]:
        try:
            compile(source, path, "exec")
        except SyntaxError as error:  # such as `if not name := value`
            return "invalid", error.msg
        # A changed `and` or `or` also affects the tests that short-circuited before its line.
        while source.splitlines()[line - 1].lstrip().startswith(("and ", "or ")):
            line -= 1
        tests = self.select_tests(path, line)
        result, passed, elapsed = "passed", 0, 0.0
        with replace_source(path, source), closing(run_tests(tests, TIMEOUT)) as results:
            while result == "passed":
                if passed == len(tests) or elapsed > self.budget:
                    return "SURVIVED", f"{passed} of the {len(tests)} tests of this line ran."
                test, result, seconds = next(results)
                passed += result == "passed"
                elapsed += seconds
        # The test must pass quickly without the mutant, or a busy machine would raise the score.
        [(_, control, _)] = run_tests([test], TIMEOUT / 5)
        if control != "passed":
            return "SURVIVED", f"{test.nodeid} {result}, but {control} without the mutant."
        return "caught", f"{test.nodeid} {result}."


def measure_mutants(mutants: list[Mutant], tests: Sequence[str], budget: float) -> int:
    # Pytest would rewrite the assertions of the product too, which `replace_source` cannot match.
    arguments = [*tests, "-m", "not slow", "--assert=plain", "--tb=no", "-qq"]
    return pytest.main(arguments, plugins=[Measurement(mutants, budget)])


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--first", type=int, default=0, help="mutants of this seed to skip")
    parser.add_argument("--count", type=int, help="default: 100, or all with --syncs")
    parser.add_argument("--budget", type=float, default=20, help="seconds of tests for a mutant")
    parser.add_argument("--only", default="", help="draw only where PATH:FUNCTION has this text")
    scope = parser.add_mutually_exclusive_group()
    scope.add_argument("--since", metavar="REV", help="draw from the lines changed since REV")
    scope.add_argument("--syncs", action="store_true", help="delete each call that syncs, in turn")
    options = parser.parse_args()
    if Path.cwd().parts[-2:] != ("build", "mutants"):
        parser.error("this program changes source files; `make mutants` runs it on a copy")
    mutants = list_sync_mutants() if options.syncs else draw_mutants(options.seed, options.since)
    mutants = [m for m in mutants if options.only in f"{m.path}:{m.function}"]
    count = options.count or (len(mutants) if options.syncs else 100)
    print(f"Drawing from {len(mutants)} mutants.")
    tests = ["tests"] if options.since else TESTS
    return measure_mutants(mutants[options.first :][:count], tests, options.budget)


if __name__ == "__main__":
    sys.exit(main())
