"""Find a broker's log directory in its configuration, for commands that have no ``--log-dir``."""

import os
import sys
from collections.abc import Mapping, Sequence
from typing import Any

import click

from cursus.cli.output import print_error, print_message
from cursus.settings.load import load_to_predict
from cursus.settings.table import SETTINGS, ConfigError


def list_log_dirs(settings: Mapping[str, Any]) -> list[str]:
    """Return the directories that the file and the environment name. The image has no file."""
    return [it for it in (settings.get("log_dir"), read_variable("log_dir")) if it]


def choose_log_dir(settings: Mapping[str, Any]) -> str:
    """Return the one directory that is named. Raises ``click.UsageError``."""
    if not (named := list_log_dirs(settings)):
        raise click.UsageError("pass --log-dir, or a --config that sets log_dir")
    if not is_same_directory(named[0], named[-1]):
        raise click.UsageError("log_dir and $LOG_DIR name two directories, so pass --log-dir")
    return named[0]


def load_settings(file: str | None, uses: Sequence[str]) -> Mapping[str, Any]:
    """Return the settings that the file has, or exit. Only errors in ``uses`` count."""
    try:
        loaded = load_to_predict(file, uses=uses)
    except ConfigError as error:
        print_error(*error.args)
        sys.exit(1)
    for warning in loaded.warnings:
        print_message(f"warning: {warning}")
    return dict(loaded.explicit)


def read_variable(key: str) -> str | None:
    """Return a path from the environment, as a broker reads it."""
    name = SETTINGS[key].variable
    if not (text := os.environ.get(name, "")).strip():
        return None
    return str(load_to_predict(None, {name: text}).explicit[key])


def is_same_directory(path: str, other: str) -> bool:
    """Compare two paths. A second mount gives a directory another name."""
    try:
        return os.path.samefile(path, other)
    except OSError:
        return os.path.realpath(path) == os.path.realpath(other)
