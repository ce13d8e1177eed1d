"""Run every reading command over log directories, in one process: what is traced and mounted.

``python tests/evidence/reading_commands.py LOG_DIR …`` prints one line for each command
that ended in another way than it may: a traceback, or an exit code that is none
of its own. It is a program of its own so that ``strace -f`` can watch it.
"""

import contextlib
import io
import os
import signal
import sys
import tempfile
import threading
import traceback
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

import click

from cursus.cli import storage
from cursus.layout import DECODED_KINDS
from inspect_db.cli import program as cli
from inspect_db.files.dump import DumpError, detect_file_kind

Command = tuple[Callable[[list[str]], int], list[str], frozenset[int]]

VERDICTS = frozenset({0, 3, 4, 5, 6})
DONE = frozenset({0})
INSPECTED = frozenset({0, 1})
SALVAGED = frozenset({0, 3})
#: Commands that are not run here, and why.
NOT_RUN = {
    "bootstrap-check": "asks a broker, and reads no directory",
    "completion": "prints a script, and reads no directory",
    "fixture check": "examines only its own copy of a case",
    "fleet export": "runs export in a child process for each source",
    "fleet query": "reads exports, and no directory",
    "fleet verdict": "runs verdict in a child process for each source",
    "migrate": "reads a database, and no directory",
    "orphan archive": "moves a directory",
    "links separate": "replaces the files that have hard links",
    "recover": "starts a broker; test_untouched.py runs it once by itself",
    "serve": "reads evidence when a page asks for it, by the functions of query",
}
_FIRST_RECORDS = "select record_hex(file_id, 0) from files where kind = 'segment_log'"


def registered() -> set[str]:
    """The names of all commands of both programs."""
    found = {" ".join(words) for words in storage.COMMANDS}
    for name, command in cli.cli.commands.items():
        inner = command.commands if isinstance(command, click.Group) else {}
        found |= {f"{name} {each}" for each in inner} or {name}
    return found


def commands(log_dir: Path, elsewhere: Path) -> Iterator[Command]:
    """Every reading command, with the exit codes that it may have. ``elsewhere``: may be written.

    ``watch`` has to be interrupted (:func:`watching`).
    """
    where, index = str(log_dir), str(elsewhere / "index.db")
    yield cli.run, ["verdict", where], VERDICTS
    yield cli.run, ["verdict", "--all", "--as-of", "2026-09-15T12:00:00Z", where], VERDICTS
    yield cli.run, ["verdict", "--json", where], VERDICTS
    for listing in ("findings", "inventory"):
        for form in ([], ["--json"], ["--csv"]):
            yield cli.run, [listing, *form, where], DONE
    for path in one_of_each_kind(log_dir):
        yield cli.run, ["dump", str(path)], DONE
        yield cli.run, ["dump", "--jsonl", "--strict", str(path)], INSPECTED
        yield cli.run, ["verdict", str(path)], INSPECTED  # not a database, and not touched either
    for words in storage.COMMANDS:
        if " ".join(words) not in NOT_RUN:
            yield storage.main, [*words, "--log-dir", where], INSPECTED
    yield cli.run, ["fixture", "new", where, "drafted", "--into", str(elsewhere)], INSPECTED
    yield cli.run, ["bootstrap-plan", where], INSPECTED
    yield cli.run, ["salvage", where, "-o", str(elsewhere / "saved")], SALVAGED
    yield cli.run, ["build", where, "-o", index, "--hash", "--payload-bytes", "64"], DONE
    yield cli.run, ["build", where, "-o", index, "--update"], DONE
    yield cli.run, ["diff", where, index], frozenset({0, 3, 6})
    yield cli.run, ["export", where, "-o", str(elsewhere / "exported")], frozenset({0, 1, 6})
    yield cli.run, ["report", where, "-o", str(elsewhere / "report.md")], INSPECTED
    yield cli.run, ["digest", index], DONE
    yield cli.run, ["metadata", index], DONE
    yield cli.run, ["queries"], DONE
    yield cli.run, ["query", index, "damage"], DONE
    yield cli.run, ["query", index, "--evidence", where, "--sql", _FIRST_RECORDS], INSPECTED
    closed = any(not os.access(it, os.R_OK) for it in log_dir.glob("*/*.log"))
    yield cli.run, ["shell", index, "--evidence", where], INSPECTED if closed else DONE


def watching(log_dir: Path, elsewhere: Path) -> Command:
    """``watch``, which goes on until it is interrupted."""
    words = ["watch", str(log_dir), "-o", str(elsewhere / "watched.db"), "--interval", "0.1"]

    def run(arguments: list[str]) -> int:
        timer = threading.Timer(2, signal.raise_signal, [signal.SIGINT])
        timer.start()
        try:
            return cli.run(arguments)
        finally:
            timer.cancel()

    return run, words, DONE


def one_of_each_kind(log_dir: Path) -> Iterator[Path]:
    """The first file of every kind that ``dump`` knows."""
    waiting = set(DECODED_KINDS)
    for path in sorted(log_dir.rglob("*")):
        if path.is_symlink() or not path.is_file():
            continue
        try:
            kind, _ = detect_file_kind(path)
        except DumpError:
            continue
        if kind in waiting:
            waiting.discard(kind)
            yield path


def complaints(log_dir: Path) -> Iterator[str]:
    """Run them all; one line for each that ended wrongly."""
    with tempfile.TemporaryDirectory() as elsewhere:
        yield from wrong_ends(commands(log_dir, Path(elsewhere)))


def wrong_ends(commands: Iterable[Command]) -> Iterator[str]:
    """Run ``commands``; one line for each that ended wrongly."""
    for command, arguments, codes in commands:
        out, errors = (io.TextIOWrapper(io.BytesIO(), encoding="utf-8") for _ in range(2))
        stdin, sys.stdin = sys.stdin, io.StringIO(f"{_FIRST_RECORDS};")
        try:
            with contextlib.redirect_stdout(out), contextlib.redirect_stderr(errors):
                code = command(arguments)
        except BaseException:
            yield f"{arguments}: {traceback.format_exc()}"
            continue
        finally:
            sys.stdin = stdin
        if code not in codes:
            errors.seek(0)
            yield f"{arguments}: exit code {code}: {errors.read()}"


if __name__ == "__main__":
    found = [line for name in sys.argv[1:] for line in complaints(Path(name))]
    print("\n".join(found))
    sys.exit(1 if found else 0)
