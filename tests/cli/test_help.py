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


@pytest.mark.parametrize(
    ("program", "heading", "first", "others"),
    [
        (cursus, "Back up and recover", "backup", ["`inspect-db", "`cursus-storage`"]),
        (inspect_db, "Recover", "recover", ["`cursus`", "`cursus-storage`"]),
    ],
)
def test_the_overview_groups_all_commands_and_names_the_other_programs(
    program: click.Group, heading: str, first: str, others: list[str]
) -> None:
    text = CliRunner().invoke(program, ["--help"]).stdout
    assert f"\n{heading}:\n  {first} " in text
    assert all(name in text for name in others)
    listed = re.findall(r"^  ([a-z][a-z-]+)  +[A-Z]", text, re.M)
    assert sorted(listed) == sorted(program.commands)


def test_a_new_case_goes_to_the_folder_of_the_short_option(tmp_path: Path) -> None:
    (tmp_path / "logs").mkdir()
    (tmp_path / "logs" / "__topic_metadata.json").write_text("{")
    words = ["fixture", "new", str(tmp_path / "logs"), "cut", "-o", str(tmp_path / "cases")]
    assert CliRunner().invoke(inspect_db, words).exit_code == 0
    assert (tmp_path / "cases" / "cut" / "case.json").is_file()
