"""Show what Cursus does, with captured log directories and one running broker.

    python tools/demo.py                      run the demonstration, then remove all files
    python tools/demo.py --into DIR [NAME…]   unpack log directories into DIR and keep them

NAME is a folder of ``fixtures/`` or ``fixtures/older/``. Without names, ``--into`` unpacks the log
directories of the demonstration. The exit code is 0 if each verdict is the expected one.
"""

from __future__ import annotations

import argparse
import os
import pty
import socket
import subprocess
import sys
import sysconfig
import tempfile
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from cursus.formats import timestamps
from inspect_db import fixtures
from inspect_db.check import judgement

ROOT = Path(__file__).resolve().parent.parent
#: The fixtures that the table lists, and what happened to each.
STORIES = {
    "small-healthy": "stopped properly",
    "shop-killed": "killed while writing a record",
    "damaged-missing-segment": "a closed segment was deleted",
    "damaged-length-bit-flip": "one bit of a length field flipped",
    "offset-goes-backwards": "a committed offset goes back",
    "damaged-older-offsets": "offsets come from an older backup",
    "legacy-august": "written by an older release",
}
#: A directory of fixtures/older, which the first release of the original wrote.
FIRST_RELEASE = "v010-clean"
QUERY = """inspect-db query small.db --sql \\
    "select epoch, max(revision) as revision, max(committed_offset) as reached
     from offset_history where group_name = 'billing' group by epoch\""""


def build(names: Sequence[str], target: Path) -> dict[str, int]:
    """Unpack fixtures to ``target``/name. Return the assumed startup time of each."""
    moments = {}
    for name in names:
        with tempfile.TemporaryDirectory(dir=target) as workshop:
            if (older := ROOT / "fixtures" / "older" / name / "logs.tar.xz").exists():
                subprocess.run(["tar", "-xf", older, "-C", workshop], check=True)
                log_dir, moments[name] = (
                    Path(workshop, "logs"),
                    timestamps.from_unix_ns(time.time_ns()),
                )
            else:
                fixture = fixtures.load(ROOT / "fixtures" / name)
                log_dir, moments[name] = (
                    fixtures.materialise(fixture, Path(workshop)),
                    fixture.as_of,
                )
            log_dir.rename(target / name)
    return moments


def bold(text: str) -> str:
    """Make ``text`` bold if the output is a terminal that supports this."""
    wanted = sys.stdout.isatty() and "NO_COLOR" not in os.environ
    return f"\x1b[1m{text}\x1b[0m" if wanted and os.environ.get("TERM") != "dumb" else text


def judge(where: Path, moments: dict[str, int]) -> list[str]:
    """Print a table of verdicts. Return the fixtures whose verdict is not the expected one."""
    wrong = []
    print("Would a Cursus broker start on these log directories?\n")
    print(bold(f"{'directory':<25}{'verdict':<20}what happened to the broker"))
    for name, as_of in moments.items():
        verdict = judgement.judge(str(where / name), as_of=as_of).verdict
        print(f"{name:<25}{verdict:<20}{STORIES[name]}", flush=True)
        expected = fixtures.load(ROOT / "fixtures" / name).case["broker"]["effect"]
        if verdict != {"starts": "starts_clean"}.get(expected, expected):
            wrong.append(name)
    return wrong


def on_a_terminal(words: Sequence[str], where: Path, environment: Mapping[str, str]) -> str:
    """Run a program on a pseudo-terminal, and return its output."""
    ours, theirs = pty.openpty()
    with subprocess.Popen(
        words,
        cwd=where,
        env=environment,
        stdin=subprocess.DEVNULL,
        stdout=theirs,
        stderr=theirs,
    ):
        os.close(theirs)
        printed = b""
        # Reading raises EIO after the program has exited.
        with suppress(OSError), open(ours, "rb", buffering=0) as screen:
            while part := screen.read(1 << 16):
                printed += part
    return printed.decode().replace("\r\n", "\n")


class Shell:
    """Runs commands in one directory, and prints them as if a person had typed them."""

    def __init__(self, where: Path) -> None:
        local = ("127.0.0.1", 0)
        with socket.create_server(local) as one, socket.create_server(local) as two:
            self._port, health = one.getsockname()[1], two.getsockname()[1]
        self._where = where
        self._environment = {
            **os.environ,
            "TERM": os.environ.get("TERM", "dumb") if sys.stdout.isatty() else "dumb",
            "COLUMNS": "80",
            "PATH": f"{sysconfig.get_path('scripts')}:{os.environ['PATH']}",
            "BROKER_PORT": str(self._port),
            "HEALTH_CHECK_PORT": str(health),
            "ENABLE_EXPORTER": "false",
            "CURSUS_BROKER": f"127.0.0.1:{self._port}",
        }

    def run(self, command: str, lines: int = 100) -> None:
        """Run ``command`` and print at most ``lines`` lines of its output."""
        print(bold(f"$ {command}"), flush=True)
        printed = on_a_terminal(["sh", "-c", command], self._where, self._environment)
        output = printed.splitlines(keepends=True)
        print("".join([*output[:lines], *["[…]\n"] * (len(output) > lines)]), end="")

    def serve(self) -> subprocess.Popen[bytes]:
        """Start a broker in the background, and wait until it accepts clients."""
        print(bold("$ cursus serve --host 127.0.0.1 --log-dir logs 2> broker.log &"), flush=True)
        words = ["cursus", "serve", "--host", "127.0.0.1", "--log-dir", "logs"]
        broker = subprocess.Popen(
            words, cwd=self._where, env=self._environment, stderr=subprocess.DEVNULL
        )
        while broker.poll() is None:
            with suppress(OSError):
                socket.create_connection(("127.0.0.1", self._port), 1).close()
                return broker
            time.sleep(0.05)
        raise SystemExit("the broker did not start")


def show() -> int:
    """Run the demonstration, and return the exit code."""
    with tempfile.TemporaryDirectory(prefix="cursus-") as folder:
        where = Path(folder)
        moments = build(list(STORIES), where)
        build([FIRST_RELEASE], where)
        shell = Shell(where)
        print("Ask in SQL. This group was deleted and registered again:\n")
        shell.run("inspect-db build small-healthy -o small.db")
        shell.run(QUERY)
        print("\nMay I delete this orphan? Somebody has copied a topic folder by hand:\n")
        shell.run("cp -r small-healthy copied && cp -r copied/orders copied/orders.bak")
        shell.run("inspect-db build copied -o copied.db")
        shell.run("inspect-db query copied.db orphan_contents")
        print("\nBrowse the inventory. `make browse` opens the pages; this is their JSON:\n")
        shell.run("datasette small.db --get /-/cursus/small/inventory.json", lines=6)
        print("\nTurn corrupt storage into a regression test:\n")
        shell.run("inspect-db fixture new damaged-length-bit-flip flip --into cases --reduce")
        print("\nRecover. ", end="")
        wrong = judge(where, moments)
        print("\nThe original's 0.1.0 needs a clean bootstrap, which begins with a salvage:\n")
        shell.run(f"inspect-db verdict {FIRST_RELEASE}", lines=4)
        shell.run(f"inspect-db salvage {FIRST_RELEASE} -o saved 2>&1 | tail -1")
        print("\nA broker keeps records, offsets and events, even when it is killed.\n")
        broker = shell.serve()
        try:
            shell.run("cursus topic create bills --partitions 1 --json", lines=3)
            shell.run("cursus group register accounting bills")
            shell.run("printf '42 EUR\\n7 EUR\\n' | cursus produce bills")
            shell.run("cursus consume bills --group accounting --commit --until end")
            shell.run("cursus offset get accounting")
            shell.run("cursus topic create accounts --event-sourcing true --json", lines=2)
            shell.run("cursus aggregate append accounts alice '42 EUR' --type Opened --version 1")
            print(bold("$ kill -9 %1"), flush=True)
            broker.kill()
            broker.wait()
            shell.run("inspect-db verdict logs", lines=1)
            broker = shell.serve()
            shell.run("cursus offset get accounting")
            shell.run("cursus aggregate read accounts alice")
        finally:
            broker.terminate()
            broker.wait()
    if wrong:
        print(f"error: the fixture expects another verdict: {', '.join(wrong)}", file=sys.stderr)
    return 1 if wrong else 0


def keep(names: Sequence[str], target: Path) -> int:
    """Unpack fixtures into ``target``. Existing directories are not changed."""
    target.mkdir(parents=True, exist_ok=True)
    missing = [name for name in names if not os.path.lexists(target / name)]
    moments = build(missing, target)
    for name in names:
        known = name in moments
        print(f"{name:<25}{timestamps.canonical(moments[name]) if known else 'exists already'}")
    return 0


def main(words: Sequence[str]) -> int:
    """Run the demonstration or unpack fixtures. Return the exit code."""
    parser = argparse.ArgumentParser(description="Show what Cursus does.")
    parser.add_argument("--into", metavar="DIR", type=Path, help="unpack log directories into DIR")
    parser.add_argument("names", metavar="NAME", nargs="*", help="a folder of fixtures/")
    given = parser.parse_args(words)
    try:
        status = (
            keep(given.names or [*STORIES, FIRST_RELEASE], given.into) if given.into else show()
        )
        sys.stdout.flush()
        return status
    except BrokenPipeError:
        # The program that reads stdout has exited. Redirect stdout, so that buffered output causes
        # no error.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 141
    except (fixtures.FixtureError, OSError) as error:
        print(f"error: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 130


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
