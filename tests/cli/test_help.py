"""The help leads a user to the right command, also in another program."""

from __future__ import annotations

import re
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from cursus.cli import storage
from cursus.cli.main import main as cursus
from inspect_db.cli.program import cli as inspect_db


def paths(command: click.Command) -> list[list[str]]:
    below = command.commands.items() if isinstance(command, click.Group) else ()
    return [[], *([name, *path] for name, one in below for path in paths(one))]


@pytest.mark.parametrize("program", [cursus, inspect_db], ids=["cursus", "inspect-db"])
def test_every_command_takes_the_short_option_for_help(program: click.Group) -> None:
    for path in paths(program):
        done = CliRunner().invoke(program, [*path, "-h"])
        assert (done.exit_code, done.stdout[:7]) == (0, "Usage: "), path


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


@pytest.mark.parametrize("program", [cursus, inspect_db], ids=["cursus", "inspect-db"])
@pytest.mark.parametrize(("guess", "command"), [("check", "verdict"), ("repair", "recover")])
def test_a_guessed_command_gets_a_pointer(program: click.Group, guess: str, command: str) -> None:
    assert f"`inspect-db {command}`" in CliRunner().invoke(program, [guess]).stderr


def test_a_new_case_goes_to_the_folder_of_the_short_option(tmp_path: Path) -> None:
    (tmp_path / "logs").mkdir()
    (tmp_path / "logs" / "__topic_metadata.json").write_text("{")
    words = ["fixture", "new", str(tmp_path / "logs"), "cut", "-o", str(tmp_path / "cases")]
    assert CliRunner().invoke(inspect_db, words).exit_code == 0
    assert (tmp_path / "cases" / "cut" / "case.json").is_file()
