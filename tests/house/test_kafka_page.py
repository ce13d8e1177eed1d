"""The tables of docs/coming-from-kafka.md name only commands, options and settings that exist."""

import ast
import inspect
import re
from operator import attrgetter
from pathlib import Path

import click

import cursus.client
from cursus.cli.main import main
from cursus.settings.table import SETTINGS

PAGE = Path(__file__).resolve().parents[2] / "docs" / "coming-from-kafka.md"


def our_names(pattern):
    """The code in the column "In Cursus" that matches ``pattern``."""
    cells = re.findall(r"^\| .*? \| (.*?) \|", PAGE.read_text("utf-8"), re.M)
    spans = [span for cell in cells for span in re.findall("`(.*?)`", cell)]
    found = [span for span in spans if re.search(pattern, span)]
    assert found, "the pattern finds nothing any more"
    return found


def test_every_command_exists_with_its_options():
    for line in our_names("^cursus "):
        command, words = main, line.split()[1:]
        while isinstance(command, click.Group):
            command = command.get_command(click.Context(command), words.pop(0))
        assert command is not None, line
        options = {name for parameter in command.params for name in parameter.opts}
        assert {word for word in words if word.startswith("--")} <= options, line


def test_every_call_of_the_client_exists_with_its_arguments():
    for line in our_names(r"\("):
        call = ast.parse(line, mode="eval").body
        function = attrgetter(ast.unparse(call.func))(cursus.client)
        arguments = {keyword.arg for keyword in call.keywords}
        assert arguments <= set(inspect.signature(function).parameters), line


def test_every_other_name_is_a_setting_of_the_broker():
    assert set(our_names("^(?!cursus )[^(]*$")) <= set(SETTINGS)
