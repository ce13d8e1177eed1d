"""``cursus serve``: run the broker."""

import os
import re
import sys
from collections.abc import Callable
from itertools import pairwise
from typing import Any, Final

import click

from cursus.cli import option_types
from cursus.cli.help_layout import Command, options_under
from cursus.cli.option_rules import ANY_TEXT
from cursus.console.display import safe_text
from cursus.server import logs, process
from cursus.server.network import tls
from cursus.settings.load import LoadedConfig, load
from cursus.settings.table import SETTINGS, ConfigError

#: The options under each heading of the help, in order. Any others are listed under "Options".
_SECTIONS: Final = {
    "Network": "--host --port --monitoring-host --health-port --exporter --exporter-port",
    "Security": "--tls --tls-cert --tls-key --enable-sasl",
    "Storage": "--log-dir --segment-size --segment-roll-time-ms --index-size "
    "--index-interval-bytes",
    "Retention and compaction": "--cleanup-policy --retention-hours --retention-bytes "
    "--retention-check-interval --compaction-check-interval --min-cleanable-dirty-ratio",
    "Logging": "--log-level --log-format",
    "Topics": "--max-topics --max-partitions-per-topic --max-partitions --min-insync-replicas "
    "--default-replication-factor",
    "Producers and transactions": "--enable-idempotence --producer-state-ttl-ms "
    "--transactional-id-expiration-ms --transaction-timeout-ms --transaction-max-open-bytes",
    "Consumer groups": "--consumer-session-timeout --consumer-heartbeat-check",
    "Client limits": "--max-client-connections --client-idle-timeout-ms "
    "--client-request-timeout-ms --max-inflight-requests --max-inflight-request-bytes "
    "--max-stream-connections",
}
#: Only for Booleans. With any ``flag_value``, even ``None``, click lets an option stand alone, and
#: takes a negative number for the next option.
_OPTIONAL_VALUE: Final = {"is_flag": False, "flag_value": "true"}


def _add_setting_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add an option for each setting that can be set on the command line."""
    by_flag = {setting.flag: setting for setting in SETTINGS.values() if setting.flag}
    headings = {flag: heading for heading, flags in _SECTIONS.items() for flag in flags.split()}
    headings |= {flag: "Options" for flag in by_flag if flag not in headings}
    for flag, heading in reversed(headings.items()):
        setting = by_flag[flag]
        is_boolean = isinstance(setting.default, bool)
        text = setting.meaning
        if not is_boolean and setting.default != "":
            text += f"  [default: {setting.default}]"
        command = options_under(heading)(
            flag,
            setting.key,
            type=ANY_TEXT,  # the settings check their own values
            help=text,
            metavar="BOOL" if is_boolean else setting.form.upper(),
            **(_OPTIONAL_VALUE if is_boolean else {}),
        )(command)
    return command


class _ServeCommand(Command):
    """A command that does not take an option as the value of the option before it."""

    allow_extra_args = True  # so that ``parse_args`` can reject them with a hint

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Reject ``--log-dir --tls``, with which click would start a broker in ``./--tls``."""
        for option, word in pairwise(args):
            if not ctx.resilient_parsing and _lacks_value(option, word):
                ctx.fail(f"Option {option!r} requires an argument, but {word!r} is an option.")
        extra = super().parse_args(ctx, args)
        if extra and not ctx.resilient_parsing:
            ctx.fail(
                f"Got unexpected extra argument ({safe_text(extra[0])}). "
                "Pass a log directory with --log-dir, and a configuration file with --config."
            )
        return extra


def _lacks_value(option: str, next_word: str) -> bool:
    """Does ``option`` need a value, while ``next_word`` looks like another option?"""
    # One dash is enough, as in upstream's -tls. A negative number is a value.
    if not re.match(r"-[^\d.]", next_word):
        return False
    if option == "--config":
        return not os.path.exists(next_word)
    return any(
        setting.flag == option and not isinstance(setting.default, bool)
        for setting in SETTINGS.values()
        if setting.flag
    )


def _convert_to_setting_unit(key: str, text: str) -> str:
    """Convert ``5s`` or ``1GB`` to the unit of a setting. The settings check all other values."""
    # The last word of a key is its unit, as in ``transaction_timeout_ms``.
    unit = key.rpartition("_")[2]
    option_type = {"ms": option_types.MILLISECONDS, "bytes": option_types.BYTES}.get(unit)
    converted = None if option_type is None else option_type.parse_with_unit(text)
    return text if converted is None else f"{converted.normalize():f}"


@click.command(cls=_ServeCommand)
@click.option(
    "--config", "file", type=ANY_TEXT, help="Configuration file, YAML or JSON.", metavar="FILE"
)
@_add_setting_options
def serve(file: str | None, **options: str | None) -> None:
    """Run the broker until SIGTERM or Ctrl-C.

    \b
    Example:
      cursus serve --log-dir /var/lib/cursus

    By default, only this machine can reach the broker.

    Environment variables override the configuration file, and an option must not contradict
    either. Options for times and sizes accept a unit, as in 5s, 7d, 1GB and 1GiB.
    """
    for option, path in (("--log-dir", options["log_dir"]), ("--config", file)):
        if path is not None and not path.strip():
            raise click.UsageError(f"the path after {option} is empty; is a variable not set?")
    logs.set_up("info")
    arguments = {
        key: _convert_to_setting_unit(key, text)
        for key, text in options.items()
        if text is not None
    }
    try:
        loaded = load(arguments, os.environ, file)
        certificate = tls.Certificate(loaded.config)
    except ConfigError as error:
        process.log.critical("Failed to load config: %s", error)
        sys.exit(1)

    def reload_config() -> LoadedConfig:
        tls.require_regular_files(os.path.expanduser(file or os.environ.get("CONFIG_PATH", "")))
        return load(arguments, os.environ, file)

    sys.exit(process.run(loaded, certificate, reload_config))
