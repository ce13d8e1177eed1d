"""``cursus`` as a process with real pipes, terminals and signals."""

import json
import os
import pty
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
from server.running import Controls, RunningBroker, wait_for

from cursus.client import sync

#: A shell starts background jobs with SIGINT ignored, and the tests may run in one.
MAIN_WITH_SIGNALS = """
import signal, sys
signal.signal(signal.SIGINT, signal.default_int_handler)
signal.signal(signal.SIGHUP, signal.SIG_DFL)
from cursus.cli.main import run
sys.exit(run())
"""


@contextmanager
def start_cursus(*words, **streams):
    streams = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE) | streams
    with subprocess.Popen(
        [sys.executable, "-c", MAIN_WITH_SIGNALS, *words], bufsize=0, **streams
    ) as process:
        try:
            yield process
        finally:
            process.kill()


def run_on_terminal(*words, typed=b""):
    """Return the exit code, and everything that the terminal has received."""
    master, slave = pty.openpty()
    with start_cursus(*words, stdin=slave, stdout=slave, stderr=slave) as process:
        os.close(slave)
        os.write(master, typed)
        screen = b""
        with suppress(OSError):
            while piece := os.read(master, 1 << 16):
                screen += piece
        os.close(master)
        return process.wait(60), screen.replace(b"\r\n", b"\n").decode()


@pytest.fixture
def controls():
    return Controls()


@pytest.fixture
def client(tmp_path, monkeypatch, controls):
    with RunningBroker(tmp_path / "logs", controls.machine) as broker:
        monkeypatch.setenv("CURSUS_BROKER", f"127.0.0.1:{broker.port}")
        with sync.Client(f"127.0.0.1:{broker.port}") as client:
            client.create_topic("t", 1)
            yield client


def read_stored(client):
    with sync.Consumer(client, "t", until="end") as consumer:
        return [record.value for record in consumer]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "line"), [((), b"one\n"), (("--jsonl",), b'{"value":"one"}\n')], ids=["text", "json"]
)
def test_lines_are_sent_as_they_arrive(client, words, line):
    with start_cursus("produce", "t", *words) as process:
        process.stdin.write(line + line[:2])
        wait_for(lambda: client.offsets("t")[0].latest == 1)
        process.stdin.write(line[2:])
        wait_for(lambda: client.offsets("t")[0].latest == 2)
        assert process.communicate(timeout=60) == (b"", b"")
    assert (process.returncode, read_stored(client)) == (0, [b"one", b"one"])


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_a_signal_sends_what_was_read_and_reports_the_rest(client, controls, number):
    with start_cursus("produce", "t", "--timeout", "1min") as process:
        with controls.paused():
            process.stdin.write(b"one\ntwo\nthr")
            wait_for(lambda: client.offsets("t")[0].leo)
            process.send_signal(number)
        assert process.wait(60) == 128 + number
        assert process.stderr.read().decode().splitlines() == [
            f"stopped by {number.name}",
            "2 accepted, 0 unknown, and nothing else was stored; "
            "the first record that the broker has not confirmed is line 3",
            "this line was incomplete; its 3 bytes were not sent",
        ]
    assert read_stored(client) == [b"one", b"two"]


@pytest.mark.slow
def test_a_signal_between_lines_reports_no_rejected_line(client):
    with start_cursus("produce", "t") as process:
        process.stdin.write(b"one\n")
        wait_for(lambda: client.offsets("t")[0].latest == 1)
        process.send_signal(signal.SIGINT)
        assert process.wait(60) == 130
        assert process.stderr.read().decode().splitlines() == [
            "stopped by SIGINT",
            "1 accepted, 0 unknown; if the input has more lines, continue at line 2",
        ]


@pytest.mark.slow
def test_a_second_signal_does_not_wait_for_the_broker(client, controls):
    with start_cursus("produce", "t", "--timeout", "1min") as process, controls.paused():
        process.stdin.write(b"one\n")
        wait_for(lambda: client.offsets("t")[0].leo)
        process.send_signal(signal.SIGINT)
        process.send_signal(signal.SIGTERM)
        assert process.wait(30) == 3
        assert b"0 accepted, 1 unknown" in process.stderr.read()


@pytest.mark.slow
def test_a_refusal_ends_the_command_while_its_input_is_open(client):
    with start_cursus("produce", "t") as process:
        process.stdin.write(b"one\n")
        wait_for(lambda: client.offsets("t")[0].latest == 1)
        client.alter_topic("t", auth_policy="deny_write")
        process.stdin.write(b"two\n")
        assert process.wait(60) == 1
        assert b"1 accepted, 0 unknown, and nothing else" in process.stderr.read()


def test_a_line_without_end_is_refused(client, cursus):
    result = cursus("produce", "t", stdin=b"one\n" + bytes(65 << 20))
    assert (result.status, read_stored(client)) == (1, [b"one"])
    assert "too much for one record" in result.err
    assert "is line 2" in result.err


@pytest.mark.slow
def test_records_that_nobody_could_read_are_not_committed(client, cursus):
    cursus("produce", "t", stdin=b"1\n2\n3\n")
    reading, writing = os.pipe()
    os.close(reading)
    with start_cursus("consume", "t", "--group", "g", "--commit", stdout=writing) as process:
        os.close(writing)
        assert process.wait(60) == 141
    assert client.committed("g", "t", 0) == 0


CONTROL_BYTES = "\x1b]0;title\x07\x1b[2J\x9b\u202e\n".encode() + b"\xff"
ESCAPED = r"\x1b]0;title\x07\x1b[2J\u009b\u202e\n\xff"


@pytest.mark.slow
def test_a_huge_value_is_shortened_on_a_terminal_and_exact_in_a_pipe(client):
    value = CONTROL_BYTES + b"x" * (60 << 20)
    with sync.Producer(client) as producer:
        producer.send("t", value)
    status, screen = run_on_terminal("consume", "t", "--until", "end")
    assert (status, screen[: len(ESCAPED)], len(screen) < 5000) == (0, ESCAPED, True)
    assert screen.endswith(f"x… ({len(value):,} bytes; a pipe or a file gets all of them)\n")
    with start_cursus("consume", "t", "--until", "end") as process:
        assert process.communicate(timeout=120) == (value + b"\n", b"")


@pytest.mark.slow
def test_every_format_is_escaped_on_a_terminal(client):
    text = "\x1b[2J\x9b\u202e\x7fé"
    with sync.Producer(client) as producer:
        producer.send("t", CONTROL_BYTES, key=text)
    shown = run_on_terminal("consume", "t", "--count", "1", "--format", r"{key}\t{value}\n")
    assert shown == (0, "\\x1b[2J\\u009b\\u202e\\x7fé\t" + ESCAPED + "\n")
    status, screen = run_on_terminal("consume", "t", "--count", "1", "--jsonl")
    assert (status, screen[:-1].isprintable(), json.loads(screen)["key"]) == (0, True, text)


@pytest.mark.slow
def test_aggregates_are_escaped_once_on_a_terminal(client):
    client.create_topic("a", 1, event_sourcing=True)
    store = sync.EventStore(client, "a")
    store.append("k", b"\x1b[2J" + b"x" * 100_000, version=1)
    store.save_snapshot("k", "\x1b[2Jx", version=1)
    assert run_on_terminal("aggregate", "snapshot", "a", "k") == (0, "version 1\n\\x1b[2Jx\n")
    status, screen = run_on_terminal("aggregate", "read", "a", "k", "--no-snapshot")
    assert (status, " \\x1b[2Jxx" in screen, len(screen) < 20_000) == (0, True, True)


@pytest.mark.slow
def test_ctrl_c_ends_a_question(client):
    master, slave = pty.openpty()
    with start_cursus("topic", "delete", "t", stdin=slave) as process:
        screen = b""
        while b"to continue" not in screen:
            screen += process.stderr.read(1) or pytest.fail(screen.decode())
        # Python misses a signal that arrives between the prompt and the read.
        wait_for(lambda: ") S " in Path(f"/proc/{process.pid}/stat").read_text())
        process.send_signal(signal.SIGINT)
        assert process.wait(30) == 130
    os.close(master)
    os.close(slave)
    assert "t" in client.topics()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("flags", "code", "message"),
    [
        ([], 141, b""),
        (["--execute"], 1, b"error: cannot print the plan: Broken pipe\nNothing was changed.\n"),
    ],
)
def test_a_plan_that_nobody_reads_is_no_fault_of_the_log_directory(tmp_path, flags, code, message):
    (logs := tmp_path / "logs").mkdir()
    reading, writing = os.pipe()
    os.close(reading)
    words = ("replace", "--log-dir", logs, "--archive", tmp_path / "archive", *flags)
    with start_cursus(*words, stdout=writing) as process:
        os.close(writing)
        assert (process.stderr.read(), process.wait(60)) == (message, code)
    assert list(tmp_path.rglob("*")) == [logs]


@pytest.mark.slow
def test_a_member_ends_when_its_reader_has_gone(client, cursus):
    cursus("group", "register", "g", "t")
    cursus("produce", "t", stdin=b"1\n")
    with start_cursus("consume", "t", "--group", "g", "--commit") as process:
        assert process.stdout.readline() == b"1\n"
        process.stdout.close()
        assert (process.wait(30), process.stderr.read()) == (141, b"")
    assert not client.group("g").members
    cursus("produce", "t", stdin=b"never printed\n")
    with start_cursus("consume", "t", "--group", "g", "--commit") as process:
        process.stdout.close()
        assert process.wait(30) == 141
    assert client.committed("g", "t", 0) == 1


@pytest.mark.slow
def test_a_terminal_gets_sentences_wrapped_and_commands_whole(client, tmp_path, monkeypatch):
    monkeypatch.setenv("COLUMNS", "40")
    _, screen = run_on_terminal("produce", "t", typed=b"\x04")
    assert "Type one record on each line, and press\n  Ctrl-D to finish.\n" in screen
    (token := tmp_path / "my token").touch()
    token.chmod(0o644)
    _, screen = run_on_terminal("topic", "list", "--token-file", str(token))
    assert screen.splitlines()[-1] == f"  chmod 600 '{token}'"


@pytest.mark.slow
def test_a_closed_input_is_no_traceback(client):
    closing = ["sh", "-c", 'exec "$@" <&-', "sh", sys.executable, "-m", "cursus.cli.main"]
    result = subprocess.run([*closing, "produce", "t"], capture_output=True, check=False)
    assert (result.returncode, b"standard input is closed" in result.stderr) == (2, True)


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_after_a_signal_a_member_commits_and_leaves(client, cursus, number):
    cursus("produce", "t", stdin=b"1\n2\n3\n")
    with start_cursus("consume", "t", "--group", "g", "--commit") as process:
        assert [process.stdout.readline() for _ in range(3)] == [b"1\n", b"2\n", b"3\n"]
        process.send_signal(number)
        assert process.wait(60) == 128 + number
    assert client.committed("g", "t", 0) == 3
    assert not client.group("g").members


@pytest.mark.slow
def test_ctrl_c_during_the_last_write_commits_what_was_printed(client, cursus):
    cursus("produce", "t", stdin=b"x" * (1 << 20) + b"\nunread\n")
    with start_cursus("consume", "t", "--group", "g", "--commit", "--count", "1") as process:
        assert process.stdout.read(1) == b"x"
        process.send_signal(signal.SIGINT)
        assert (len(process.stdout.readall()), process.wait(60)) == (1 << 20, 130)
    assert client.committed("g", "t", 0) == 1


@pytest.mark.slow
def test_a_failed_last_commit_is_no_success(client, cursus, controls):
    cursus("produce", "t", stdin=b"x" * (1 << 20) + b"\n")
    with start_cursus("consume", "t", "--group", "g", "--commit", "--count", "1") as process:
        assert process.stdout.read(1) == b"x"
        controls.broken = "__consumer_offsets"
        assert (len(process.stdout.readall()), process.wait(60)) == (1 << 20, 1)


@pytest.mark.slow
@pytest.mark.parametrize("unbuffered", ["", "1"])
def test_sigterm_ends_a_member_whose_reader_has_stopped(client, cursus, unbuffered, monkeypatch):
    monkeypatch.setenv("PYTHONUNBUFFERED", unbuffered)
    cursus("produce", "t", stdin=b"x" * (1 << 20) + b"\n")
    with start_cursus("consume", "t", "--group", "g", "--commit") as process:
        assert process.stdout.read(1) == b"x"
        process.terminate()
        assert process.wait(60) == -signal.SIGTERM
    assert not client.committed("g", "t", 0)
