"""Run parts of the long campaigns, and end with the command that repeats each failure.

    python -m campaigns.runner incidents                     each part at its full size, in turn
    python -m campaigns.runner programs --options='--seed 7'
    python -m campaigns.runner --sample --seed 5             a sample of all, two at a time

``parts.py`` lists the parts. A failed part does not stop the others. It has an exit code other than
0, and should print a line like this for each failure, unless it is pytest:

    FAILED seed 224: cd tests && python -m campaigns.incidents.advice --first 224 --count 1
"""

import argparse
import os
import random
import re
import shlex
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from campaigns.commands import PYTHON, format_command
from campaigns.parts import PARTS, Part

TESTS = Path(__file__).resolve().parents[1]
#: The time in which an interrupted part can stop its brokers and remove its files.
GRACE_SECONDS = 10
_PLAIN_COMMAND = re.compile(r"cd tests && python -m (.*)(?=\n)")
_FAILED_TEST = re.compile(r"(?:FAILED|ERROR) (\S+\.py(?:::\w+)*(?:\[.*?\])?)(?: - .*)?")


class Run:
    """One part, in a process group of its own."""

    def __init__(self, part: Part, options: str) -> None:
        self.part = part
        self._options = options
        self._arguments = f"{part.program} {options}".strip()
        self.command = format_command(self._arguments)
        self.status = "not run"
        self.seconds = 0.0
        self._output = ""

    def start(self) -> None:
        self._began = time.monotonic()
        # A pipe would fill up, or stay open in a process that the part has left behind.
        with tempfile.NamedTemporaryFile("ab") as file:
            self._reader = open(file.name, errors="replace")
            self.process = subprocess.Popen(
                [sys.executable, "-u", "-m", *shlex.split(self._arguments)],
                cwd=TESTS.parent if self._arguments.startswith("pytest ") else TESTS,
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
                start_new_session=True,
            )
        print(f"==== {self.part.name} starts: {self.command}", flush=True)

    def print_new_output(self) -> None:
        text = self._reader.read()
        self._output += text
        print(_complete_commands(text), end="", flush=True)

    def send_signal(self, number: int) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, number)

    def finish(self, status: str) -> None:
        """End what is left of the part's processes, and print the rest of its output."""
        self.send_signal(signal.SIGKILL)
        self.process.wait()
        self.status, self.seconds = status, time.monotonic() - self._began
        with self._reader:
            self.print_new_output()
        print(f"==== {self.part.name} {status} after {self.seconds:.0f} s\n", flush=True)

    def list_failures(self) -> list[str]:
        """Return a line with a command for each failure."""
        failures = []
        for line in _complete_commands(self._output).splitlines():
            if test := _FAILED_TEST.fullmatch(line):
                command = format_command(f"pytest {shlex.quote(test[1])} {self._options}")
                failures.append(f"FAILED {self.part.name}: {command}")
            elif line.startswith("FAILED ") and PYTHON in line:
                failures.append(f"FAILED {self.part.name}, {line.removeprefix('FAILED ')}")
        if self.status == "failed" and not failures:
            code = self.process.returncode
            return [f"FAILED {self.part.name}, exit code {code}: {self.command}"]
        return failures


def _complete_commands(text: str) -> str:
    return _PLAIN_COMMAND.sub(lambda match: format_command(match[1]), text)


def run_parts(runs: Sequence[Run], at_once: int, signals: Sequence[int]) -> None:
    """Run all parts, or stop as soon as ``signals`` is not empty."""
    waiting, running = list(runs), []
    try:
        while (waiting or running) and not signals:
            while waiting and len(running) < at_once:
                waiting[0].start()
                running.append(waiting.pop(0))
            time.sleep(0.05)
            for run in list(running):
                if (code := run.process.poll()) is not None:
                    running.remove(run)
                    run.finish("failed" if code else "passed")
                elif at_once == 1:  # the lines of several parts would mix
                    run.print_new_output()
    finally:
        for run in running:
            run.send_signal(signal.SIGINT)
        for run in running:
            with suppress(subprocess.TimeoutExpired):
                run.process.wait(GRACE_SECONDS)
            run.finish("stopped")


def collect_signals() -> list[int]:
    """Return a list to which Ctrl-C adds itself. An exception could cut the cleanup short."""
    signals: list[int] = []
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        is_nohup = number == signal.SIGHUP and signal.getsignal(number) is signal.SIG_IGN
        if not is_nohup:
            signal.signal(number, lambda received, _: signals.append(received))
    return signals


def print_summary(runs: Sequence[Run], seconds: float) -> None:
    for run in runs:
        print(f"{run.part.name:<22}{run.seconds:>7.0f} s  {run.status}")
    passed = sum(run.status == "passed" for run in runs)
    print(f"{'total':<22}{seconds:>7.0f} s  {passed} of {len(runs)} passed")
    for run in runs:
        for line in run.list_failures():
            print(line)


def select_parts(parts: Sequence[Part], names: Sequence[str]) -> list[Part]:
    """Return the parts with these names, and those of the campaigns with these names."""
    return [it for it in parts if it.name in names or it.name.partition("/")[0] in names]


def main(parts: Sequence[Part] = PARTS) -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("names", nargs="*", help="campaigns or parts; default: all")
    parser.add_argument("--sample", action="store_true", help="instead of the full size")
    parser.add_argument("--seed", type=int, help="of the sample; default: a random one")
    parser.add_argument("--jobs", type=int, default=2, help="the number of cores to use")
    parser.add_argument("--options", default="", help="for each part; they override its own")
    given = parser.parse_args()
    for name in given.names:
        if not select_parts(parts, [name]):
            parser.error(f"{name} is none of {', '.join(part.name for part in parts)}")
    if given.jobs < 1:
        parser.error("--jobs must be at least 1")
    if given.seed is not None and not given.sample:
        parser.error("--seed needs --sample")
    seed = random.randrange(1_000_000) if given.seed is None else given.seed
    runs = []
    for part in select_parts(parts, given.names) or parts:
        options = part.format_sample(seed) if given.sample else part.full.format(jobs=given.jobs)
        runs.append(Run(part, f"{options} {given.options.strip()}".strip()))
    title = f"Sample with SEED={seed}\n" if given.sample else ""
    began, signals = time.monotonic(), collect_signals()
    print(title, end="")
    run_parts(runs, given.jobs if given.sample else 1, signals)
    print(title, end="")
    print_summary(runs, time.monotonic() - began)
    return 128 + signals[0] if signals else int(any(run.status != "passed" for run in runs))


if __name__ == "__main__":
    sys.exit(main())
