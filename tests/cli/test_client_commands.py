"""``cursus``: a client for people and scripts, against a real broker."""

import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pytest
from cli.conftest import Cursus
from server.running import free_port
from support.broker_process import BrokerProcess


@pytest.fixture
def broker(served: BrokerProcess, monkeypatch: pytest.MonkeyPatch) -> BrokerProcess:
    monkeypatch.setenv("CURSUS_BROKER", served.address)
    if served.transport.certificate:
        monkeypatch.setenv("CURSUS_CA", served.transport.certificate)
    return served


def test_topics(broker: BrokerProcess, cursus: Cursus) -> None:
    created = cursus("topic", "create", "a.b", "--partitions", "2", "--json")
    assert (created.status, created.json["partitions"]) == (0, 2)
    assert cursus("topic", "create", "a.b").status == 1
    assert cursus("topic", "create", "axb", "--partitions", "1").status == 0
    assert cursus("topic", "alter", "a.b", "--partitions", "3").rows[0]["partitions"] == "3"
    assert cursus("topic", "list").out.split() == [b"__consumer_offsets", b"a.b", b"axb"]
    assert len(cursus("topic", "describe", "a.b", "--json").json["partitions"]) == 3
    cursus("group", "register", "g", "a.b")
    refused = cursus("topic", "delete", "a.b")
    assert (refused.status, refused.out) == (2, b"")
    assert "will lose no records and 2 groups (default-group, g)." in refused.err
    assert cursus("topic", "delete", "a.b", "--yes").status == 0
    assert b"axb" in cursus("topic", "list").out, "a name is no pattern"
    missing = cursus("topic", "describe", "nothing")
    assert (missing.status, missing.out) == (1, b"")
    assert "topic not found" in missing.err


def test_groups_of_a_file(broker: BrokerProcess, cursus: Cursus, tmp_path: Path) -> None:
    """One group that the broker refuses does not stop the others."""
    file = tmp_path / "expected.json"
    groups = [("default-group", "b"), ("lost", "nothing"), ("mail", "b")]  # "a" has the first
    topics = [{"topic": name, "partitions": 1} for name in "ab"]
    named = [{"group": group, "topic": topic} for group, topic in groups]
    file.write_text(json.dumps({"topics": topics, "groups": named}))
    assert cursus("topic", "create", "--from", str(file)).status == 0
    result = cursus("group", "register", "--from", str(file))
    assert result.status == 1
    assert [line.split(": ")[1] for line in result.err.splitlines()] == ["default-group", "lost"]
    assert cursus("group", "list").out.split() == [b"default-group", b"mail"]


@pytest.mark.slow
def test_json_lines_are_exact(broker: BrokerProcess, cursus: Cursus) -> None:
    """Any bytes come out of one topic and go into the next unchanged."""
    from cursus.client import Extras, sync

    values = [bytes([n]) for n in range(256)] + [
        b"",
        bytes(range(256)),
        "\ud800".encode("utf-8", "surrogatepass"),
        b"a\nb\0",
    ]
    with sync.Client(broker.address, tls=broker.tls) as client, sync.Producer(client) as producer:
        client.create_topic("one", 2)
        client.create_topic("two", 2)
        for value in values:
            producer.send("one", value, key=value, partition=1)
        producer.send("one", "x", partition=0, extras=Extras("Opened", 2, 0, b"\xff"))
    lines = cursus("consume", "one", "--jsonl", "--until", "end").out
    sent = cursus("produce", "two", "--jsonl", stdin=lines)
    assert (sent.status, sent.out, sent.err) == (0, b"", "")
    again = cursus("consume", "two", "--jsonl", "--until", "end").out
    assert sorted(again.replace(b'"two"', b'"one"').splitlines()) == sorted(lines.splitlines())
    assert len(lines.splitlines()) == len(values) + 1


def test_lines_keys_files_and_formats(
    broker: BrokerProcess, cursus: Cursus, tmp_path: Path
) -> None:
    cursus("topic", "create", "t", "--partitions", "1")
    assert (
        cursus("produce", "t", "--key-separator", ":", stdin=b"k:v\n:plain\n:\n:last").status == 0
    )
    (tmp_path / "picture").write_bytes(b"\xff\n\0")
    assert (
        cursus("produce", "t", "-f", str(tmp_path / "picture"), "--whole", "--key", "p").status == 0
    )
    shown = cursus("consume", "t", "--until", "end", "--format", r"{offset} {key}={value}\n")
    assert shown.out == b"0 k=v\n1 =plain\n2 =\n3 =last\n4 p=\xff\n\0\n"
    assert cursus("consume", "t", "--from", "-2", "--count", "1").out == b"last\n"
    assert cursus("consume", "t", "--from", "1", "--until", "end").out.startswith(b"plain\n")
    assert cursus("consume", "t", "--from", "yesterday").status == 2
    assert cursus("group", "list").out == b"default-group\n", "looking creates no group"


def test_a_refused_line_is_named(broker: BrokerProcess, cursus: Cursus) -> None:
    cursus("topic", "create", "t", "--partitions", "1")
    lines = b":x\n" * 56 + b"k" * 70_000 + b":x\n" + b":x\n" * 43
    result = cursus("produce", "t", "--key-separator", ":", stdin=lines)
    assert result.status == 1
    assert "56 accepted" in result.err
    assert "is line 57" in result.err
    assert cursus("consume", "t", "--until", "end").out == b"x\n" * 56
    unreachable = ("--broker", f"127.0.0.1:{free_port()}", "--timeout", "0.1")
    result = cursus("produce", "t", *unreachable, stdin=b"x\n")
    assert (result.status, result.out) == (1, b"")
    assert "connection refused" in result.err


@pytest.mark.slow
def test_groups_and_offsets(broker: BrokerProcess, cursus: Cursus) -> None:
    cursus("topic", "create", "t", "--partitions", "2")
    cursus("produce", "t", "--partition", "0", stdin=b"1\n2\n3\n")
    assert cursus("group", "register", "g", "t").status == 0
    assert [row["offset"] for row in cursus("offset", "get", "g").rows] == ["0 or none"] * 2
    assert cursus("offset", "get", "g", "--json").json[0]["committed"] == "unknown"
    plan = cursus("offset", "reset", "g", "--to", "latest")
    assert (plan.status, plan.rows[0]["new"]) == (0, "3")
    assert "Nothing was changed" in plan.err
    assert cursus("offset", "get", "g", "--json").json[0]["offset"] == 0
    beyond = cursus("offset", "reset", "g", "--to", "4", "--execute")
    assert (beyond.status, "partition 0 ends at 3" in beyond.err) == (1, True)
    assert cursus("offset", "get", "g", "--json").json[0]["offset"] == 0
    assert cursus("offset", "reset", "g", "--to", "latest", "--execute").status == 0
    assert cursus("offset", "get", "g", "--json").json[0]["offset"] == 3
    back = cursus("offset", "reset", "g", "--to", "1", "--partition", "0", "--execute")
    assert back.status == 1
    assert "offset_regression" in back.err
    assert cursus("group", "describe", "g", "--json").json["partitions"][0]["lag"] == 0
    read = cursus("consume", "t", "--group", "h", "--count", "2", "--commit")
    assert (read.status, read.out) == (0, b"1\n2\n")
    assert cursus("offset", "get", "h", "--json").json[0]["offset"] == 2


def test_a_reset_waits_for_members_to_stop(broker: BrokerProcess, cursus: Cursus) -> None:
    from cursus.client import sync

    cursus("topic", "create", "t", "--partitions", "1")
    cursus("produce", "t", stdin=b"1\n")
    with (
        sync.Client(broker.address, tls=broker.tls) as client,
        sync.Consumer(client, "t", group="g"),
    ):
        result = cursus("offset", "reset", "g", "--to", "latest", "--execute")
        assert result.status == 1
        assert "stop them first" in result.err


def test_ping_says_why(broker: BrokerProcess, cursus: Cursus) -> None:
    assert cursus("ping").out.startswith(f"127.0.0.1:{broker.port} responded in".encode())
    refused = cursus("ping", "--broker", f"127.0.0.1:{free_port()}")
    assert (refused.status, refused.out, refused.err.count("\n")) == (1, b"", 1)
    assert "connection refused" in refused.err
    for words in (("--broker", "localhost:99999"), ("--ca", "/missing")):
        mistake = cursus("ping", *words)
        assert mistake.status in {1, 2}
        assert words[1] in mistake.err
    wrong = cursus("ping", "--principal", "me", "--token", "s3cret", "--json")
    assert (wrong.status, wrong.json["code"]) == (1, "authentication_failed")
    assert "s3cret" not in wrong.err
    assert "visible to other users" in wrong.err


def test_where_settings_come_from(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    from cursus.cli.target import resolve_target

    profiles = tmp_path / "profiles.yaml"
    profiles.write_text("test:\n  broker: profile:1\n  principal: someone\n")
    environment = {"CURSUS_CONFIG": str(profiles), "CURSUS_PROFILE": "test"}
    assert resolve_target({}, profile=None, timeout=1, environment={}).broker == "localhost:9000"
    assert (
        resolve_target({}, profile=None, timeout=1, environment=environment).broker == "profile:1"
    )
    environment["CURSUS_BROKER"] = "environment:1"
    target = resolve_target({}, profile=None, timeout=1, environment=environment)
    assert (target.broker, target.principal) == ("environment:1", "someone")
    assert (
        resolve_target(
            {"broker": "option:1"}, profile=None, timeout=1, environment=environment
        ).broker
        == "option:1"
    )
    secret = tmp_path / "token"
    secret.write_text("s3cret\n")
    secret.chmod(0o600)
    assert (
        resolve_target({"token_file": str(secret)}, profile=None, timeout=1, environment={}).token
        == "s3cret"
    )


#: A shell starts background jobs with SIGINT ignored, and the tests may run in one.
_MAIN_WITH_SIGNALS = """
import signal, sys
signal.signal(signal.SIGINT, signal.default_int_handler)
from cursus.cli.installed import main
sys.exit(main())
"""


def _start_cursus(*words: str, **options: Any) -> subprocess.Popen[bytes]:
    command = [sys.executable, "-c", _MAIN_WITH_SIGNALS, *words]
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, **options)


@pytest.mark.slow
def test_a_pipe_that_closes_during_output(broker: BrokerProcess, cursus: Cursus) -> None:
    cursus("topic", "create", "t", "--partitions", "1")
    cursus("produce", "t", stdin=b"a line\n" * 100_000)
    process = _start_cursus("consume", "t", "--until", "end")
    assert process.stdout is not None
    assert process.stdout.readline() == b"a line\n"
    process.stdout.close()
    assert process.stderr is not None
    assert (process.wait(20), process.stderr.read()) == (141, b"")


def _wait_for_members(cursus: Cursus, expected: int) -> None:
    deadline = time.monotonic() + 20
    while True:
        result = cursus("group", "describe", "g", "--json")
        if result.status == 0 and result.json["group"]["member_count"] == expected:
            return
        assert time.monotonic() < deadline, result
        time.sleep(0.05)


@pytest.mark.slow
def test_ctrl_c_leaves_the_group(broker: BrokerProcess, cursus: Cursus) -> None:
    cursus("topic", "create", "t", "--partitions", "1")
    cursus("group", "register", "g", "t")
    process = _start_cursus("consume", "t", "--group", "g")
    _wait_for_members(cursus, 1)
    process.send_signal(signal.SIGINT)
    assert process.communicate(timeout=20)[1].strip() == b""
    assert process.returncode == 130
    _wait_for_members(cursus, 0)


def test_completion_is_quiet_without_a_broker(cursus: Cursus) -> None:
    from cursus.cli.completion import complete_topic_names

    assert b"_CURSUS_COMPLETE" in cursus("completion", "bash").out
    os.environ["CURSUS_BROKER"] = f"127.0.0.1:{free_port()}"
    try:
        assert complete_topic_names(None, None, "") == []
    finally:
        del os.environ["CURSUS_BROKER"]
