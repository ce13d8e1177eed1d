"""What listings print: exact text in pipes, one JSON value, and no traceback where nobody reads."""

import io
import os
import sys
from collections.abc import Iterator

import pytest
from cli.conftest import Cursus
from server.running import RunningBroker, free_port
from support.wrong_commits import commit_beyond_end

from cursus.cli.output import print_table
from cursus.client import sync

LISTINGS = [
    ("topic", "list"),
    ("topic", "describe", "t"),
    ("group", "list"),
    ("group", "describe", "g"),
    ("offset", "get", "g"),
    ("offset", "reset", "g", "--to", "latest"),
]


@pytest.fixture
def filled_broker(broker: RunningBroker) -> RunningBroker:
    """A topic with two records, and a group."""
    with sync.Client(f"127.0.0.1:{broker.port}") as client:
        client.create_topic("t", 2)
        client.register_group("g", "t")
        with sync.Producer(client) as producer:
            for partition in (0, 1):
                producer.send("t", "x", partition=partition)
    return broker


@pytest.fixture
def stdout(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Standard output as a file of its own, which a test may replace."""
    saved_stdout = os.dup(1)
    yield
    os.dup2(saved_stdout, 1)
    os.close(saved_stdout)


@pytest.mark.parametrize("where", ["a closed pipe", "a full disk"])
def test_listings_where_nobody_reads(
    filled_broker: RunningBroker,
    cursus: Cursus,
    stdout: None,
    monkeypatch: pytest.MonkeyPatch,
    where: str,
) -> None:
    for words in (*LISTINGS, ("consume", "t", "--until", "end")):
        if where == "a full disk":
            target = os.open("/dev/full", os.O_WRONLY)
        else:
            reader, target = os.pipe()
            os.close(reader)
        os.dup2(target, 1)
        os.close(target)
        with monkeypatch.context() as patch, open(1, "w", closefd=False) as file:
            patch.setattr(sys, "stdout", file)
            result = cursus(*words)
        if where == "a full disk":
            assert (result.status, result.err.count("\n")) == (1, 1), (words, result)
        else:
            assert (result.status, result.err) == (141, ""), (words, result)


def test_json_is_one_value_and_nothing_else(filled_broker: RunningBroker, cursus: Cursus) -> None:
    for words in LISTINGS:
        assert cursus(*words, "--json").json, words
    for words in (("topic", "describe", "missing"), ("group", "describe", "missing")):
        result = cursus(*words, "--json")
        assert (result.status, result.out) == (1, b"")
        assert result.err.startswith("error: ")
    unreachable = ("--broker", f"127.0.0.1:{free_port()}", "--timeout", "0.1")
    nobody = cursus("topic", "list", "--json", *unreachable)
    assert (nobody.status, nobody.out) == (1, b"")


def test_long_values_are_never_cut(capfd: pytest.CaptureFixture[str]) -> None:
    """In a pipe and on a terminal, whatever its width."""
    row = ["n" * 249, 2**64 - 1]
    print_table(["topic", "offset"], [row])
    assert capfd.readouterr().out == f"topic\toffset\n{row[0]}\t18446744073709551615\n"


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@pytest.mark.parametrize(
    ("columns", "expected"),
    [
        ("80", "topic  policy\n-----  ------\nbills  delete\n"),
        ("10", "topic   bills\npolicy  delete\n"),
    ],
)
def test_one_wide_row_becomes_a_list(
    columns: str, expected: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    screen = Terminal()
    monkeypatch.setattr("sys.stdout", screen)
    monkeypatch.setenv("COLUMNS", columns)
    print_table(["topic", "policy"], [["bills", "delete"]])
    assert screen.getvalue() == expected


def test_a_commit_beyond_the_end_is_named(filled_broker: RunningBroker, cursus: Cursus) -> None:
    commit_beyond_end(filled_broker.port, "g", "t", {0: 626})
    for option in ((), ("--json",)):
        result = cursus("group", "describe", "g", *option)
        assert "commit 626 is beyond the end 1" in result.err
        assert b"-625" not in result.out, "no lag is negative"


def test_a_time_of_day_needs_its_zone(filled_broker: RunningBroker, cursus: Cursus) -> None:
    """To guess the zone could skip hours of records."""
    for words in (("offset", "reset", "g", "--to"), ("consume", "t", "--from")):
        result = cursus(*words, "2026-03-29T02:30")
        assert (result.status, result.out) == (2, b"")
        assert "needs its zone" in result.err


def test_wide_and_combining_characters_keep_columns_aligned(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    print_table(["group", "lag"], [["注文処理", 1], ["cafe\u0301", 2]])
    assert capsys.readouterr().out.splitlines() == [
        "group     lag",
        "--------  ---",
        "注文処理    1",
        "cafe\u0301        2",
    ]
