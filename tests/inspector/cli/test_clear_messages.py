"""What cannot be answered is an error with a clear message, never an empty answer."""

import io
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
from support.database_help import database_of, log_dir

from cursus import layout
from inspect_db.cli.program import run

SMALL = "small-healthy"
ORDERS = f"orders/{layout.segment_log(0, 0)}"


def run_expecting_error(capsys: pytest.CaptureFixture[str], *words: object, status: int = 1) -> str:
    """What a command says on stderr in one line, when it fails."""
    assert run([str(word) for word in words]) == status
    captured = capsys.readouterr()
    assert captured.out == ""
    assert captured.err.startswith("error: ")
    assert captured.err.count("\n") == 1
    return captured.err


@pytest.fixture(scope="module")
def database() -> Path:
    return database_of(SMALL)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("query", "argument", "message"),
    [
        ("unread", "group=nosuch", "the database has no group 'nosuch'"),
        ("unread", "group=biling", "did you mean 'billing'?"),
        ("group_lives", "group=nosuch", "the database has no group 'nosuch'"),
        ("damage", "topic=nosuch", "the database has no topic 'nosuch'"),
        ("transaction_outcomes", "transaction=x", "the database has no transactional id 'x'"),
    ],
)
def test_a_question_about_an_unknown_name(
    query: str, argument: str, message: str, database: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert message in run_expecting_error(capsys, "query", database, query, "-p", argument)


def test_a_dump_that_would_show_nothing(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    log = log_dir(SMALL) / ORDERS
    size = log.stat().st_size
    assert f"has only {size:,} bytes" in run_expecting_error(capsys, "dump", log, "--from", size)
    assert "nothing begins after byte" in run_expecting_error(
        capsys, "dump", log, "--from", size - 1
    )
    gone = tmp_path / "partition_0.hwm"
    assert f"{gone} does not exist" in run_expecting_error(capsys, "dump", gone)
    assert f"{gone} does not exist" in run_expecting_error(capsys, "dump", gone, "--as", "journal")


@pytest.mark.parametrize("kind", ["journal", "segment_log", "producers"])
def test_a_dump_as_the_wrong_kind(kind: str, capsys: pytest.CaptureFixture[str]) -> None:
    hwm = log_dir(SMALL) / "orders" / "partition_0.hwm"
    assert run(["dump", str(hwm), "--as", kind]) == 1
    assert f"nothing in this file can be read as {kind}" in capsys.readouterr().err


def test_a_wrong_statement_in_a_pipe(
    database: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "stdin", io.StringIO("select * from nosuch;\nselect 1 as one;\n"))
    assert run(["shell", str(database)]) == 1
    captured = capsys.readouterr()
    assert captured.err == "error: no such table: nosuch\n"
    assert "one" in captured.out, "the statements after it are run"


def test_a_symbolic_link_says_where_it_leads(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    link, target = tmp_path / "link", log_dir(SMALL)
    link.symlink_to(target)
    for command in (["verdict", link], ["salvage", link, "-o", tmp_path / "saved"]):
        message = run_expecting_error(capsys, *command)
        assert f"is a symbolic link to {target.resolve()}; pass that directory instead" in message


def inspect(*words: object, **options: object) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "inspect_db", *map(str, words)],
        stderr=subprocess.PIPE,
        text=True,
        check=False,
        **options,  # type: ignore[call-overload]
    )


@pytest.mark.slow
def test_a_full_output(database: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    with open("/dev/full", "w") as full:
        result = inspect("query", database, "--sql", "select path from files", stdout=full)
    assert (result.returncode, result.stderr) == (1, "error: No space left on device\n")


@pytest.mark.slow
def test_no_space_for_temporary_files(database: Path, small_disk: Path) -> None:
    numbers = "with recursive n(x) as (select 1 union all select x + 1 from n where x < 200000)"
    sql = f"{numbers} select hex(zeroblob(50)) || x as y from n order by y"
    environment = os.environ | {"TMPDIR": str(small_disk), "SQLITE_TMPDIR": str(small_disk)}
    result = inspect(*("query", database, "--sql", sql), stdout=subprocess.DEVNULL, env=environment)
    assert result.returncode == 1
    assert "set TMPDIR to a directory with more space" in result.stderr


@pytest.mark.parametrize(("number", "code"), [(signal.SIGTERM, 143), (signal.SIGHUP, 129)])
def test_a_termination_has_an_exit_code_of_its_own(number, code, tmp_path: Path) -> None:
    fifo = tmp_path / "config.yaml"
    os.mkfifo(fifo)  # the command waits for its configuration
    words = [sys.executable, "-m", "inspect_db", "verdict", "--config", str(fifo), str(tmp_path)]
    words = ["env", "--default-signal=HUP", *words]  # the tests may run under nohup
    running = subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    with open(fifo, "w"):  # returns when the command has opened it
        # If a signal arrives just before a blocking read, Python handles it only afterwards.
        while "State:\tR" in Path(f"/proc/{running.pid}/status").read_text():
            time.sleep(0.01)
        running.send_signal(number)
        assert running.communicate(timeout=30) == ("", "")
    assert running.returncode == code


# -- which directory, and which moment --------------------------------------------------------


def test_a_directory_without_storage_names_the_one_nearby(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    topic = log_dir(SMALL) / "visits"
    folder = tmp_path / "folder"
    (folder / "storage").mkdir(parents=True)
    (folder / "storage" / layout.MANIFEST).write_text("{}")
    (tmp_path / "empty").mkdir()
    for argument, suggested in ((topic, topic.parent), (folder, folder / "storage")):
        assert run(["verdict", str(argument)]) == 1
        assert capsys.readouterr().err.endswith(f"The log directory is {suggested}\n")
    assert run(["verdict", str(tmp_path / "empty")]) == 0
    page = capsys.readouterr().out
    assert page.startswith("STARTS CLEAN (EMPTY): ")


def test_the_verdict_of_a_database_says_so_first(
    database: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(["verdict", str(database)]) == 0
    first = capsys.readouterr().out.splitlines()[0]
    assert first.startswith("From a database that was built at 20")
    assert str(log_dir(SMALL)) in first
