"""The commands of ``inspect-db`` as a whole: their help comes at once and shows an example."""

import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import click
import pytest
from click.testing import CliRunner
from server.running import free_port
from support.lost_data import build_orders

import inspect_db
from inspect_db.cli.completion import VARIABLE, print_completions
from inspect_db.cli.program import cli, run


def list_commands(command: click.Command, path: tuple[str, ...] = ()) -> Iterator[tuple[str, ...]]:
    """The words of every command, groups included."""
    yield path
    if isinstance(command, click.Group):
        for name, inner in command.commands.items():
            yield from list_commands(inner, (*path, name))


def parse_help_examples(words: tuple[str, ...]) -> list[list[str]]:
    """The arguments of each example in the help of a command."""
    command: click.Command = cli
    for word in words:
        assert isinstance(command, click.Group)
        command = command.commands[word]
    text = command.get_help(click.Context(command)).replace("\\\n", "")  # as a shell joins lines
    return [
        shlex.split(line, comments=True) for line in re.findall(r"^ +inspect-db (.+)$", text, re.M)
    ]


@pytest.mark.parametrize("words", list(list_commands(cli)), ids=" ".join)
def test_the_help_of_each_command_has_an_example_that_its_options_allow(
    words: tuple[str, ...], tmp_path: Path
) -> None:
    config = tmp_path / "cursus.yaml"  # some commands read it while they parse their options
    config.write_text("{}")
    examples = parse_help_examples(words)
    assert examples
    for arguments in examples:
        assert arguments[: len(words)] == list(words)
        command, rest = cli, arguments
        while isinstance(command, click.Group):
            command, rest = command.commands[rest[0]], rest[1:]
        rest = rest[: rest.index(">")] if ">" in rest else rest
        rest = [str(config) if it.endswith(config.name) else it for it in rest]
        command.make_context(arguments[0], rest)  # raises for a wrong option


def run_and_list_imports(*words: str) -> tuple[str, set[str]]:
    """The output of a command in a new process, and the packages that it has imported."""
    program = (
        "import sys; from inspect_db.cli.program import run; run(sys.argv[1:]); "
        "print(*sorted({name.partition('.')[0] for name in sys.modules}))"
    )
    result = subprocess.run(
        [sys.executable, "-c", program, *words], capture_output=True, text=True, check=True
    )
    output, _, packages = result.stdout.rstrip().rpartition("\n")
    return output, set(packages.split())


@pytest.mark.slow
@pytest.mark.parametrize("words", [["--help"], ["nosuch"], ["verdict"], ["build", "--help"]])
def test_help_and_a_usage_error_read_nothing_that_takes_long(words: list[str]) -> None:
    _, loaded = run_and_list_imports(*words)
    assert "click" in loaded
    assert not loaded & {"numpy", "apsw", "msgspec", "sqlalchemy", "rich", "yaml", "asyncio"}


@pytest.mark.slow
@pytest.mark.parametrize("is_damaged", [False, True])
def test_a_query_that_reads_no_payload_imports_no_numpy(tmp_path: Path, is_damaged: bool) -> None:
    log_dir, database = tmp_path / "logs", str(tmp_path / "broker.db")
    build_orders(log_dir, committed=1)
    if is_damaged:  # a query then explains which findings limit its answer
        next(log_dir.glob("orders/*.log")).write_bytes(b"damage" * 20)
    inspect_db.build(log_dir, database)
    for words, expected in (["--sql", "select 1 as one"], "one"), (["unread"], "orders"):
        output, loaded = run_and_list_imports("query", database, *words)
        assert expected in output
        assert "numpy" not in loaded


def test_a_day_is_the_moment_at_which_it_begins(tmp_path: Path) -> None:
    first, second = (
        CliRunner().invoke(cli, ["verdict", "--json", str(tmp_path), "--as-of", moment]).stdout
        for moment in ("2026-09-08", "2026-09-08T00:00:00Z")
    )
    assert first == second != ""


@pytest.mark.parametrize(
    ("typed", "offered"),
    [
        ("inspect-db verd", "verdict"),
        ("inspect-db query some.db offset_l", "offset_losses"),
        ("inspect-db query some.db unread -p gr", "group="),
        ("inspect-db build --records int", "internal"),
        ("inspect-db verdict some/pa", "some/pa"),
    ],
)
def test_the_tab_key_completes(
    typed: str, offered: str, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("COMP_WORDS", typed)
    monkeypatch.setenv("COMP_CWORD", str(len(typed.split()) - 1))
    assert print_completions(cli, "bash_complete") == 0
    assert [line.split(",")[1] for line in capfd.readouterr().out.splitlines()] == [offered]


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_each_shell_has_a_completion_script(shell: str) -> None:
    result = CliRunner().invoke(cli, ["completion", shell])
    assert result.exit_code == 0
    assert VARIABLE in result.stdout


@pytest.mark.parametrize("words", list(list_commands(cli)), ids=" ".join)
def test_help_has_whole_summaries_and_its_example_before_the_exit_codes(
    words: tuple[str, ...],
) -> None:
    text = CliRunner().invoke(cli, [*words, "--help"]).stdout
    assert "exit code" not in " ".join(text[: text.index("Example")].lower().split())
    assert not re.search(r"[a-z]\.\.\.$", text, re.MULTILINE)


@pytest.mark.parametrize("option", ["--profile", "--token-file", "--ca"])
def test_an_unusable_connection_option_gets_an_error_message(option, tmp_path, capsys):
    empty = tmp_path / "empty"
    empty.touch()
    empty.chmod(0o644)  # a token must be private
    expected = Path(__file__).parents[2] / "stored/0.7.0/expectations.json"
    address = f"127.0.0.1:{free_port()}"
    addresses = [f"--broker={address}", f"--health=http://{address}", f"--metrics=http://{address}"]
    assert run(["bootstrap-check", *addresses, f"--expect={expected}", f"{option}={empty}"]) == 1
    assert capsys.readouterr().err.startswith("error: ")
