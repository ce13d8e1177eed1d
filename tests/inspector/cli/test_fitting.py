"""What commands print fits a terminal of 80 columns, and is whole in a pipe."""

import io
import re
from contextlib import redirect_stdout

import pytest
from screen import run_on_screen
from support import database_help

from cursus.console.terminal import display_width
from inspect_db.cli.program import run
from inspect_db.sql.catalogue import named_queries

#: The widest answers of the named queries, by the columns that they need.
WIDEST = [
    ["findings_by_code"],
    ["open_transactions"],
    ["unread"],
    ["offset_history", "-p", "group=billing"],
    ["keys_with_most_versions"],
    ["offset_losses"],
    ["space"],
    ["group_lives"],
    ["largest_records"],
    ["files_to_back_up"],
]


def run_piped(*words: str) -> str:
    out = io.StringIO()
    with redirect_stdout(out):
        assert run(words) == 0
    return out.getvalue()


@pytest.mark.slow
@pytest.mark.parametrize("words", WIDEST, ids=lambda words: words[0])
def test_a_wide_table_fits_80_columns(words: list[str]) -> None:
    database = str(database_help.database_of("damaged-length-bit-flip"))
    whole = run_piped("query", database, *words).splitlines()
    names = whole[0].split()
    assert len(whole[1]) > 80, "the query is no longer wide"
    screen = run_on_screen("query", database, *words)
    assert max(map(display_width, screen.splitlines())) <= 80
    header, _, *rows = screen.splitlines()
    assert len(rows) >= len(whole) - 2
    # Each column is there, or named as left out.
    note = " ".join(screen.split("not shown: ")[1].split()) if "not shown: " in screen else ""
    missing = note.partition(" (--wide shows all)")[0].split(", ") if note else []
    assert header.split() == [name for name in names if name not in missing]
    assert {*named_queries()[words[0]].answer} <= {*header.split()}
    assert run_on_screen("query", "--wide", database, *words).splitlines()[: len(whole)] == whole


@pytest.mark.slow
def test_a_narrow_terminal_keeps_the_cause_of_a_loss() -> None:
    database = database_help.database_of("small-healthy")
    for words in (["offset_losses"], ["--sql", "select * from offset_losses"]):
        assert run_on_screen("query", database, *words).splitlines()[0].split()[-2:] == [
            "cause",
            "repeated_at_most",
        ]


@pytest.mark.slow
def test_findings_on_a_terminal_begin_with_what_matters() -> None:
    log_dir = str(database_help.log_dir("shop-killed"))
    heads = re.findall(r"(?m)^(warning|info) .* (\w+)$", run_piped("findings", log_dir))
    screen = run_on_screen("findings", log_dir)
    shortened = re.findall(r"(?m)^(warning|info) .* (\w+)(?: \((\d+) times\))?$", screen)
    assert [it[0] for it in shortened[:3]] == ["warning", "warning", "info"]
    assert sorted(it[:2] for it in shortened for _ in range(int(it[2] or 1))) == sorted(heads)
    assert len(screen.splitlines()) < 30


def test_a_path_is_whole_in_a_pipe_and_shortened_on_a_terminal() -> None:
    log_dir = str(database_help.log_dir("small-healthy"))
    path = "__consumer_offsets/partition_0_segment_00000000000000000000.log.compacted-1823"
    assert f"  {path}\n" in run_piped("inventory", log_dir)
    assert f"  {path}\n" in run_on_screen("inventory", log_dir, columns=120)
    screen = run_on_screen("inventory", log_dir)
    assert path not in screen
    assert re.search(r"  __consumer_offsets/\S*…\S*\.log\.compacted-1823\n", screen)


@pytest.mark.slow
@pytest.mark.parametrize("command", ["verdict", "findings"])
def test_text_is_wrapped_between_words_on_a_terminal_only(command: str) -> None:
    words = [
        command,
        "--as-of",
        "2026-09-15",
        str(database_help.log_dir("damaged-length-bit-flip")),
    ]
    screen = run_on_screen(*words)
    out = io.StringIO()
    with redirect_stdout(out):
        run(words)
    # A command of the way out stays on one line, so that it can be copied.
    text = [line for line in screen.splitlines() if not re.match(r" {9}(inspect-db|cursus) ", line)]
    assert max(map(len, text)) <= 80
    assert max(map(len, out.getvalue().splitlines())) > 100
    if command == "verdict":
        assert " ".join(screen.split()).startswith(" ".join(out.getvalue().split()))


@pytest.mark.slow
def test_the_words_that_matter_have_a_colour_on_a_terminal() -> None:
    log_dir = str(database_help.log_dir("damaged-length-bit-flip"))
    coloured = run_on_screen("verdict", log_dir, NO_COLOR="")
    assert coloured.startswith("\x1b[31m\x1b[1mREFUSES\x1b[0m: ")
    assert set(re.findall(r"\x1b\[3\dm\x1b\[1m([A-Z a-z]+)", coloured)) == {"REFUSES", "error"}
    assert "\x1b[31m\x1b[1merror\x1b[0m" in run_on_screen("findings", log_dir, NO_COLOR="")
    assert "\x1b" not in run_on_screen("verdict", log_dir, NO_COLOR="1")
    assert "\x1b" not in run_on_screen("verdict", log_dir, NO_COLOR="", TERM="dumb")


@pytest.mark.slow
def test_a_closed_stderr_disturbs_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.stderr", None)  # as Python has it after 2>&-
    assert run_piped("query", str(database_help.database_of("damaged-length-bit-flip")), "unread")
    assert run(["nonsense"]) == 2
