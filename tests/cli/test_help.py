"""The help leads a user to the right command, also in another program."""

import re
import shlex
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from cursus.cli import storage
from cursus.cli.main import main as cursus
from inspect_db.cli.program import cli as inspect_db


def list_command_paths(command: click.Command) -> list[list[str]]:
    subcommands = command.commands.items() if isinstance(command, click.Group) else ()
    return [[], *([name, *path] for name, one in subcommands for path in list_command_paths(one))]


@pytest.mark.parametrize("program", [cursus, inspect_db], ids=["cursus", "inspect-db"])
def test_every_command_takes_the_short_option_for_help(program: click.Group) -> None:
    for path in list_command_paths(program):
        # Click caches this option. It has no -h if a test has used the command without its program.
        find_command(path, program)._help_option = None
        result = CliRunner().invoke(program, [*path, "-h"])
        assert (result.exit_code, result.stdout[:7]) == (0, "Usage: "), path


def test_the_storage_tool_takes_it_too(capfd: pytest.CaptureFixture[str]) -> None:
    for path in [(), *storage.COMMANDS]:
        assert storage.main([*path, "-h"]) == 0
        assert "-log-dir" in "".join(capfd.readouterr())


@pytest.mark.parametrize("program", [cursus, inspect_db], ids=["cursus", "inspect-db"])
def test_the_overview_lists_all_commands_before_the_options(program: click.Group) -> None:
    commands, _, _ = CliRunner().invoke(program, ["--help"]).stdout.partition("\nOptions:\n")
    listed = re.findall(r"^  ([a-z][a-z-]+)  +[A-Z]", commands, re.M)
    assert sorted(listed) == sorted(program.commands)


@pytest.mark.parametrize(
    ("program", "other_name", "other_commands"),
    [
        (cursus, "inspect-db", list(inspect_db.commands)),
        (inspect_db, "cursus", list(cursus.commands)),
        (cursus, "cursus-storage", [name for name, _ in storage.COMMANDS]),
    ],
)
def test_a_command_of_another_program_gets_a_pointer_to_it(
    program: click.Group, other_name: str, other_commands: list[str]
) -> None:
    for name in set(other_commands) - set(program.commands):
        result = CliRunner().invoke(program, [name, "some-directory"])
        assert result.exit_code == 2
        assert f"`{other_name} {name}`" in result.stderr


@pytest.mark.parametrize(
    ("program", "guess", "command"),
    [
        (cursus, "check", "inspect-db verdict"),
        (inspect_db, "check", "inspect-db verdict"),
        (inspect_db, "repair", "cursus repair"),
    ],
)
def test_a_guessed_command_gets_a_pointer(program: click.Group, guess: str, command: str) -> None:
    assert f"`{command}`" in CliRunner().invoke(program, [guess]).stderr


def find_command(path: list[str], program: click.Group = cursus) -> click.Command:
    command: click.Command = program
    for name in path:
        assert isinstance(command, click.Group)
        command = command.commands[name]
    return command


def help_text(path: list[str]) -> str:
    return CliRunner().invoke(cursus, [*path, "--help"], terminal_width=78).stdout


def test_each_command_has_valid_examples_before_its_exit_codes() -> None:
    for path in list_command_paths(cursus):
        command, text = find_command(path), help_text(path)
        if isinstance(command, click.Group):
            assert not re.search(r"\w\.\.\.$", text, re.M), path
            continue
        before, examples = re.split(r"\n  Examples?:\n", text)
        assert "exit" not in before, path
        lines = examples.partition("\n\n")[0].replace("\\\n", "")
        calls = re.findall(rf"cursus {' '.join(path)}\b([^|)\n]*)", lines)
        assert calls, path
        for arguments in calls:
            parser = command.make_parser(click.Context(command))
            _, unused, _ = parser.parse_args(shlex.split(arguments))
            assert unused == [], path


def test_the_connection_options_have_their_own_heading() -> None:
    for path in list_command_paths(cursus):
        if "--token-file" in help_text(path):
            section = help_text(path).partition("\nConnection options:\n")[2]
            assert re.findall(r"^  --([a-z-]+)", section, re.M) == [
                *("broker", "profile", "principal", "token", "token-file", "tls", "ca", "timeout")
            ], path


def test_every_setting_of_serve_is_under_a_heading() -> None:
    ungrouped, _, grouped = help_text(["serve"]).partition("\nNetwork:\n")
    assert re.findall(r"^  (-[a-z-]+)", ungrouped, re.M) == ["--config", "-h"]
    assert grouped.startswith("  --host ")


def test_the_commands_in_the_recovery_table_exist() -> None:
    table = help_text([]).partition("Which command do I need")[2]
    rows = re.findall(r"  (inspect-db|cursus|cursus-storage) ([a-z ]+?)(?: --from)?$", table, re.M)
    existing = {
        "cursus": list_command_paths(cursus),
        "inspect-db": list_command_paths(inspect_db),
        "cursus-storage": [list(words) for words in storage.COMMANDS],
    }
    assert len(rows) == 8
    assert all(words.split() in existing[program] for program, words in rows)


def test_a_new_case_goes_to_the_folder_of_the_short_option(tmp_path: Path) -> None:
    (tmp_path / "logs").mkdir()
    (tmp_path / "logs" / "__topic_metadata.json").write_text("{")
    words = ["fixture", "new", str(tmp_path / "logs"), "cut", "-o", str(tmp_path / "cases")]
    assert CliRunner().invoke(inspect_db, words).exit_code == 0
    assert (tmp_path / "cases" / "cut" / "case.json").is_file()
