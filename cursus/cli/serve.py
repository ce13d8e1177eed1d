"""``cursus serve``: run the broker."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from typing import Any

import click

from cursus.cli import option_types
from cursus.server import logs, process
from cursus.server.network import tls
from cursus.settings.load import Loaded, load
from cursus.settings.table import SETTINGS, ConfigError


def _with_settings(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add an option for each setting that can be set on the command line."""
    for key, setting in reversed(list(SETTINGS.items())):
        if setting.flag:
            is_boolean = isinstance(setting.default, bool)
            text = setting.meaning
            if not is_boolean and setting.default != "":
                text += f"  [default: {setting.default}]"
            command = click.option(
                setting.flag,
                key,
                help=text,
                metavar="BOOL" if is_boolean else setting.form.upper(),
                is_flag=False,
                flag_value="true" if is_boolean else None,
            )(command)
    return command


def _without_unit(key: str, text: str) -> str:
    """Convert ``5s`` or ``1GB`` to the unit of a setting. The settings check all other values."""
    amount = {"ms": option_types.MILLISECONDS, "bytes": option_types.BYTES}.get(
        key.rpartition("_")[2]
    )
    converted = None if amount is None else amount.with_unit(text)
    return text if converted is None else f"{converted.normalize():f}"


@click.command()
@click.option("--config", "file", help="Configuration file, YAML or JSON.", metavar="FILE")
@_with_settings
def serve(file: str | None, **options: str | None) -> None:
    """Run the broker until SIGTERM or Ctrl-C.

    The configuration file overrides options, and environment variables override the file. Options
    for times and sizes accept a unit, as in 5s, 7d, 1GB and 1GiB. Example:

    \b
        cursus serve --host 127.0.0.1 --log-dir /var/lib/cursus
    """
    logs.set_up("info")
    arguments = {key: _without_unit(key, text) for key, text in options.items() if text is not None}
    try:
        loaded = load(arguments, os.environ, file)
        certificate = tls.Certificate(loaded.config)
    except ConfigError as error:
        process.log.critical("Failed to load config: %s", error)
        sys.exit(1)

    def reload_config() -> Loaded:
        tls.require_regular(os.path.expanduser(file or os.environ.get("CONFIG_PATH", "")))
        return load(arguments, os.environ, file)

    sys.exit(process.run(loaded, certificate, reload_config))
