"""Run generated programs, each up to three times, and print those that break an invariant."""

import argparse
import json
import subprocess
import sys
import tempfile
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from itertools import batched
from pathlib import Path
from queue import SimpleQueue
from shlex import quote

from campaigns.commands import format_failure
from campaigns.programs.ledger import Ledger, Run
from campaigns.programs.shapes import STOPS, Shape, draw_shape, find_limit
from campaigns.programs.source import write_program
from campaigns.simulation.ledger import InvariantError, check_invariant
from cursus.client.sync import Client, Consumer, Producer
from cursus.testing import Broker

RUNS, RECORDS = 3, 14
#: The next run after a kill waits for the session timeout, so that is short.
SETTINGS = {
    "consumer_session_timeout_ms": 3000,
    "consumer_heartbeat_check_ms": 200,
    "log_index_size_bytes": 1 << 20,
}
#: Each program leaves its topics behind, so a new broker starts after so many.
PROGRAMS_PER_BROKER = 200


class Trial:
    """One program with its topics, its group and its ledger."""

    def __init__(self, stage: Stage, shape: Shape, name: str) -> None:
        self.stage, self.shape, self.name = stage, shape, name
        self.source = write_program(shape, stage.address, name)
        self.offsets = range(RECORDS // shape.partitions)
        records = {f"{n}-{offset}" for n in range(shape.partitions) for offset in self.offsets}
        self.ledger = Ledger(shape, records)
        self.violation: str | None = None

    def run(self) -> Trial:
        with Client(self.stage.address) as client:
            self._create_topics(client)
            try:
                for number in range(1, RUNS + 1):
                    self.ledger.add(run := self._run_once(client, number))
                    if run.committed == self.ledger.records:
                        break
                rest = self._read(client, "in", group=self.name, commit=None)
                self.ledger.conclude(set(rest))
            except InvariantError as error:
                self.violation = str(error)
        return self

    def _create_topics(self, client: Client) -> None:
        client.create_topic(f"{self.name}-in", self.shape.partitions)
        client.create_topic(f"{self.name}-out", 1)
        client.register_group(self.name, f"{self.name}-in")
        with Producer(client) as producer:
            for partition in range(self.shape.partitions):
                for offset in self.offsets:
                    producer.put(f"{self.name}-in", f"{partition}-{offset}", partition=partition)

    def _run_once(self, client: Client, number: int) -> Run:
        """The last run has no accident, but a program that stops by itself always does so."""
        program = self.stage.directory / f"{self.name}.py"
        program.write_text(self.source)
        output = self.stage.directory / f"{self.name}-{number}.txt"
        due = self.shape.due if number < RUNS or self.shape.interruption in STOPS else 0
        members = [
            {"arguments": [str(program), name, str(due)], "output": str(output), "delay": delay}
            for name, delay in [("a", 0), ("b", 0.03)][: self.shape.members]
        ]
        exit_codes = self.stage.launch(members)
        self._wait_for_empty_group(client)
        committed = {
            f"{partition}-{offset}"
            for partition in range(self.shape.partitions)
            for offset in range(client.committed(self.name, f"{self.name}-in", partition))
        }
        results = self._read(client, "out") if self.shape.results else []
        return Run(output.read_text(), exit_codes, committed, results)

    def _wait_for_empty_group(self, client: Client) -> None:
        deadline = time.monotonic() + 60
        while client.group(self.name).member_count:
            check_invariant("error", time.monotonic() < deadline, "a member stays in the group")
            time.sleep(0.2)

    def _read(self, client: Client, suffix: str, **options) -> list[str]:
        with Consumer(client, f"{self.name}-{suffix}", until="end", **options) as consumer:
            return [record.value.decode() for record in consumer]

    def describe(self) -> str:
        lines = [f"Shape({self.shape})", "", self.source]
        for number, run in enumerate(self.ledger.runs, 1):
            lines += ["", f"run {number}, exit codes {run.exit_codes}:", run.output.rstrip()]
            lines += [f"committed: {sorted(run.committed)}", f"results: {sorted(run.results)}"]
        return "\n".join([*lines, "", self.violation or "no invariant is broken"])


class Stage:
    """A broker, and the launchers that are free to run a program."""

    def __init__(self, directory: Path, address: str) -> None:
        self.directory, self.address = directory, address
        self.launchers: SimpleQueue[subprocess.Popen] = SimpleQueue()

    def launch(self, members: list[dict]) -> list[int]:
        launcher = self.launchers.get()
        try:
            print(json.dumps(members), file=launcher.stdin, flush=True)
            return json.loads(launcher.stdout.readline())
        finally:
            self.launchers.put(launcher)


@contextmanager
def open_stage(launchers: int = 1, python: str = sys.executable):
    command = [python, Path(__file__).with_name("launcher.py")]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with ExitStack() as stack:
        directory = Path(
            stack.enter_context(tempfile.TemporaryDirectory(prefix="cursus-programs-"))
        )
        started = [
            stack.enter_context(subprocess.Popen(command, **pipes)) for _ in range(launchers)
        ]
        broker = stack.enter_context(Broker(directory / "log_dir", **SETTINGS))
        stage = Stage(directory, broker.address)
        for launcher in started:
            stage.launchers.put(launcher)
        yield stage


def run_trials(options: argparse.Namespace):
    """Yield each seed with its finished trial."""
    seeds = range(options.seed, options.seed + options.programs)
    for chunk in batched(seeds, PROGRAMS_PER_BROKER, strict=False):
        shapes = [draw_shape(seed, is_limit=options.limits) for seed in chunk]
        # A program mostly waits, and after a kill its trial does.
        with (
            open_stage(2 * options.jobs, options.python) as stage,
            ThreadPoolExecutor(4 * options.jobs) as threads,
        ):
            trials = [Trial(stage, shape, f"p{n}") for n, shape in zip(chunk, shapes, strict=True)]
            yield from zip(chunk, threads.map(Trial.run, trials), strict=True)


def parse_options(argv: list[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--programs", type=int, default=5000)
    parser.add_argument("--seed", type=int, default=1, help="the seed of the first program")
    parser.add_argument("--jobs", type=int, default=1, help="the number of cores to use")
    parser.add_argument("--python", default=sys.executable, help="runs the programs")
    parser.add_argument("--limits", action="store_true", help="draw only what is else left out")
    parser.add_argument("--show", action="store_true", help="also print the programs that pass")
    return parser.parse_args(argv)


def main(argv: list[str] | None = None) -> int:
    options = parse_options(argv)
    same_options = " --limits" * options.limits
    if options.python != sys.executable:
        same_options += f" --python {quote(options.python)}"
    kinds, errors, failures = Counter(), Counter(), []
    for seed, trial in run_trials(options):
        errors.update({error for run in trial.ledger.runs for error in run.errors})
        if trial.violation or options.show:
            print(f"-- seed {seed}: {trial.describe()}\n", flush=True)
        if trial.violation:
            cause = find_limit(trial.shape) or trial.shape.interruption or "no interruption"
            kinds[f"{trial.violation.partition(':')[0]} ({cause})"] += 1
            arguments = f"campaigns.programs.campaign --programs 1 --seed {seed}{same_options}"
            failures.append(format_failure(seed, arguments))
    print("programs that raised:", ", ".join(f"{n} {name}" for name, n in errors.most_common()))
    for kind, count in sorted(kinds.items()):
        print(f"{count:5} {kind}")
    print(f"{options.programs} programs, failed seeds: {len(failures)}", *failures, sep="\n")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
