"""What stands on a terminal: the progress of a build, and the SQL shell with its completion."""

import fcntl
import os
import pty
import re
import select
import signal
import struct
import subprocess
import sys
import termios
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner, Result
from support import database_help

from inspect_db.cli.program import cli, run

INSPECT_DB = [sys.executable, "-m", "inspect_db"]
#: Control sequences of a terminal; what is left is what a person reads.
CONTROL = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]|\x1b[=>]|\x1b\][^\x07]*\x07|\r")


class Terminal:
    """A process whose standard input, output and error are one terminal of 80 columns."""

    def __init__(self, words: list[str]) -> None:
        self.master, slave = pty.openpty()
        fcntl.ioctl(slave, termios.TIOCSWINSZ, struct.pack("HHHH", 24, 80, 0, 0))
        environment = os.environ | {
            "TERM": "xterm",
            "PROMPT_TOOLKIT_NO_CPR": "1",
        }
        self.child = subprocess.Popen(
            words, stdin=slave, stdout=slave, stderr=slave, env=environment, start_new_session=True
        )
        os.close(slave)
        self.output = ""

    def read(self, seconds: float) -> bool:
        """Take what comes within ``seconds``; false when the other side is closed."""
        if not select.select([self.master], [], [], seconds)[0]:
            return True
        try:
            data = os.read(self.master, 1 << 16)
        except OSError:
            return False
        self.output += CONTROL.sub("", data.decode("utf-8", "replace"))
        return bool(data)

    def wait_for(self, text: str, after: str = "") -> str:
        """Wait up to 30 seconds for ``text`` to follow ``after``, and return all output."""
        deadline = time.monotonic() + 30
        while text not in (self.output.partition(after)[2] if after else self.output):
            assert time.monotonic() < deadline, self.output
            assert self.read(0.1), self.output
        return self.output

    def type(self, text: str) -> None:
        self.output = ""
        os.write(self.master, text.encode())

    def wait_for_exit(self) -> int:
        deadline = time.monotonic() + 30
        while self.read(0.1) and self.child.poll() is None:
            assert time.monotonic() < deadline, self.output
        while self.read(0):
            if not select.select([self.master], [], [], 0)[0]:
                break
        return self.child.wait(30)

    def close(self) -> None:
        if self.child.poll() is None:
            os.killpg(self.child.pid, signal.SIGKILL)
            self.child.wait(30)
        os.close(self.master)


@pytest.fixture
def shell() -> Iterator[Terminal]:
    terminal = Terminal([*INSPECT_DB, "shell", str(database_help.database_of("small-healthy"))])
    terminal.wait_for("sql>")
    yield terminal
    terminal.close()


@pytest.mark.slow
def test_the_shell_completes_names_of_tables_and_queries(shell: Terminal) -> None:
    shell.type("select count(*) from lifec")
    shell.wait_for("lifecycle_records")
    shell.type("\x03")
    shell.wait_for("sql>")
    shell.type(".query lar")
    shell.wait_for("largest_records")
    shell.type("\x03")
    shell.wait_for("sql>")
    shell.type("select rec")
    shell.wait_for("record_json(")


@pytest.mark.slow
def test_the_shell_answers_and_continues_after_a_mistake(shell: Terminal) -> None:
    for hint in (".tables", ".help", "exit"):
        assert hint in shell.output, "the greeting names it"
    shell.type("select 6 *\r")
    shell.wait_for("...>")
    shell.type("\x03")  # drops the unfinished statement
    shell.wait_for("sql>")
    shell.type("select 6 *\r7 as answer;\r")
    assert "42" in shell.wait_for("42")
    shell.type("select nothing from nowhere;\r")
    assert "Traceback" not in shell.wait_for("error: ")
    shell.type("select verdict from build;\r")
    shell.wait_for("sql>", after="starts_clean")
    shell.type("exit\r")
    assert shell.wait_for_exit() == 0


def test_ctrl_c_ends_a_statement_that_would_never_end() -> None:
    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    endless = "with recursive n(x) as (select 1 union all select x from n) select count(*) from n"
    words = ["query", str(database_help.database_of("small-healthy")), "--sql", endless]
    before = signal.signal(signal.SIGALRM, interrupt)
    signal.setitimer(signal.ITIMER_REAL, 0.5)
    try:
        assert run(words) == 130
    finally:
        signal.signal(signal.SIGALRM, before)


def pipe_into_shell(text: str) -> Result:
    """What the shell answers to a file of statements and commands."""
    database = str(database_help.database_of("small-healthy"))
    return CliRunner().invoke(cli, ["shell", database], input=text, standalone_mode=False)


def test_the_shell_reads_a_pipe_and_says_when_something_failed() -> None:
    result = pipe_into_shell(
        "select count(*) as topics\n from topics;\n.query unread\nselect 1 as one"
    )
    assert result.return_value == 0
    assert [word for word in ("topics", "billing", "one") if word not in result.stdout] == []
    result = pipe_into_shell("select 1 from nowhere;\nselect 2 as two;\nexit\nselect 3 as three;")
    assert result.return_value == 1
    assert "no such table: nowhere" in result.stderr
    assert "two" in result.stdout
    assert "three" not in result.stdout


def test_the_commands_of_the_shell() -> None:
    assert "\n.wide " in pipe_into_shell(".help").stdout
    tables = pipe_into_shell(".tables").stdout
    assert tables.startswith("build ")
    assert "schema" not in tables, "what older databases lack is left to .schema"
    assert "\nfirst_offset " in pipe_into_shell(".schema damage").stdout
    assert "\n  unread " in pipe_into_shell(".queries").stdout
    assert pipe_into_shell(".schema nowhere").return_value == 1
    assert "no command .nonsense" in pipe_into_shell(".nonsense").stderr


#: The program on a disk so slow that the bar is drawn after every read.
SLOW_DISK = """
import os, signal
os.environ["OPENBLAS_NUM_THREADS"] = "1"
from cursus.console import progress, progress_bar
from inspect_db.cli.program import main

def count(size, count=progress.count_bytes):
    count(size)
    assert len(os.listdir("/proc/self/task")) == 1  # a thread would forbid the fork of a scan
    assert signal.getitimer(signal.ITIMER_REAL) == (0, 0)  # a signal would interrupt file calls

progress.count_bytes, progress.INTERVAL, progress_bar.DELAY = count, 0, 0
progress_bar.show_on_terminal()
main()
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "shown", "result"),
    [
        (["verdict"], r"checking .*━.* \d+% of [\d.]+ [KM]iB", "STARTS CLEAN"),
        (["salvage", "-o", "saved"], r"(?s)checking .*saving", "SAVED COMPLETELY"),
        (["build", "-o", "a.db"], r"building.*reading", "Loaded 2,708 records"),
    ],
)
def test_a_slow_command_shows_its_progress(words, shown, result, tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    log_dir = str(database_help.log_dir("small-healthy"))
    terminal = Terminal([sys.executable, "-c", SLOW_DISK, *words, log_dir])
    try:
        assert terminal.wait_for_exit() == 0, terminal.output
        assert re.search(f"{shown}.*{result}", terminal.output, re.DOTALL), terminal.output
    finally:
        terminal.close()


@pytest.mark.slow
def test_a_pipe_gets_the_headline_of_a_build_and_no_progress(tmp_path: Path) -> None:
    log_dir = str(database_help.log_dir("commit-lost-by-producers"))
    words = [sys.executable, "-c", SLOW_DISK, "build", log_dir, "-o", "a.db"]
    result = subprocess.run(words, capture_output=True, check=True, cwd=tmp_path)
    lines = rb"STARTS WITH DAMAGE: [a-z ,]+\.\nLoaded \d+ records? into a\.db \([\w ,]+\)\.\n"
    assert re.fullmatch(lines, result.stderr)
    assert not result.stdout


def test_the_reads_of_a_forked_child_count() -> None:
    program = """
import os
from cursus.console import progress
from cursus.evidence.fs import files
stages = []
progress.watch(stages.append)
progress.count_bytes(1000)
with progress.stage("checking"), files.open_file(os.__file__) as file:
    child = os.fork()
    file.pread(7 if child else 30, 0)
    if not child:
        os._exit(0)
    os.waitpid(child, 0)
    print(stages[0].done())
"""
    assert subprocess.check_output([sys.executable, "-c", program]) == b"37\n"


@pytest.mark.slow
def test_a_question_that_is_nearly_named_is_named() -> None:
    words = [*INSPECT_DB, "query", str(database_help.database_of("small-healthy")), "unred"]
    result = subprocess.run(words, capture_output=True, check=False, text=True)
    assert result.returncode == 1
    assert "did you mean 'unread'?" in result.stderr
