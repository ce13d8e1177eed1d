"""Tell a user who has typed an unknown command or option what to type instead.

The tasks of a recovery are spread over three programs, so this module knows which program has which
command. It also knows the habits that people bring from Kafka's tools. Keep those hints in line
with docs/coming-from-kafka.md.
"""

from collections.abc import Sequence
from typing import Final

import click

#: The commands of each program. They are spelled out, because ``cursus`` must not import the
#: inspector. Commands that two programs have are omitted.
_COMMANDS_BY_PROGRAM: Final = {
    "cursus": "aggregate backup consume group keep-record offset perf ping produce repair "
    "replace restore topic txn",
    "inspect-db": "bootstrap-check bootstrap-plan build diff digest dump export findings fixture "
    "fleet inventory metadata migrate queries query recover report salvage shell verdict watch",
    "cursus-storage": "consumer-metadata links manifest orphan",
}
_SEE_LAG: Final = "To see the lag of all groups of a running broker, run `cursus offset get`."
_MOVE_GROUP: Final = "To move a group forward, run `cursus offset reset GROUP --to latest`."
_DELETE_GROUP: Final = (
    "A group cannot be deleted on its own. To read the records again, use a new group: "
    "`cursus consume TOPIC --group NEW`."
)
_TOPIC_CONFIG: Final = "Each setting has its own option, such as `--retention-hours 1d`."
#: What to tell a user who has typed a command that this program does not have.
_COMMAND_HINTS: Final = {
    **{
        name: f"It belongs to another program: run `{program} {name}`."
        for program, names in _COMMANDS_BY_PROGRAM.items()
        for name in names.split()
    },
    "check": "To check a log directory, run `inspect-db verdict`.",
    "repair": "To repair a log directory, run `cursus repair`.",
    "restore": "To restore a backup, run `cursus replace`. "
    "To load salvaged records into a broker, run `cursus restore`.",
    "validate": "To check a backup, run `cursus-storage backup validate`.",
    "lag": _SEE_LAG,
    "consumer-groups": _SEE_LAG,
    "console-consumer": "To print records, run `cursus consume TOPIC`.",
    "console-producer": "To send lines as records, run `cursus produce TOPIC`.",
    "group create": "To create a group, run `cursus group register NEW TOPIC`.",
    "group delete": _DELETE_GROUP,
    "group lag": _SEE_LAG,
    "group reset-offsets": _MOVE_GROUP,
}
#: For those who put the verb first, as in ``cursus create topic``.
_VERBS_BY_NOUN: Final = {
    "topic": ("alter", "create", "delete", "describe", "list", "truncate"),
    "group": ("create", "delete", "describe", "list", "register"),
    "offset": ("get", "reset"),
}
#: For each command of ``cursus``, the hints for options that it does not have.
_OPTION_HINTS: Final = {
    "consume": {
        "--from-beginning": "Use `--from earliest`, which is the default.",
        "--max-messages": "Use `--count N`.",
        "-n": "Use `--count N` to stop after N records, "
        "or `--from -N` for the last N records of each partition.",
        "--offset": "Use `--from N`.",
    },
    "produce": {"--property": r"For a key before a tab, as in Kafka, use `--key-separator '\t'`."},
    "topic create": {
        "--config": _TOPIC_CONFIG,
        "--if-not-exists": "To see whether the topic exists, run `cursus topic list`.",
        "--replication-factor": "Leave it out, because a standalone broker keeps only 1 copy.",
    },
    "topic alter": {"--config": _TOPIC_CONFIG},
    "topic": {
        "--list": "Run `cursus topic list`.",
        "--create": "Run `cursus topic create NEW`.",
        **{
            f"--{verb}": f"Run `cursus topic {verb} TOPIC`."
            for verb in ("describe", "alter", "delete")
        },
    },
    "group": {
        "--list": "Run `cursus group list`.",
        "--describe": "Run `cursus group describe GROUP`.",
        "--delete": _DELETE_GROUP,
        "--reset-offsets": _MOVE_GROUP,
    },
    "group describe": {"--all-groups": _SEE_LAG},
    "offset get": {"--all-groups": _SEE_LAG},
    "offset reset": {
        "--to-datetime": "Use `--to 2026-09-15T12:00:00Z`, with the zone of your time.",
        "--to-earliest": "Use `--to earliest`.",
        "--to-latest": "Use `--to latest`.",
        "--to-offset": "Use `--to N`.",
    },
}
_BROKER_OPTIONS: Final = frozenset({"--bootstrap-server", "--bootstrap-servers", "--broker-list"})
#: Options that look like flags, but need a value.
_BOOLEAN_OPTIONS: Final = frozenset({"--event-sourcing", "--idempotent"})


def hint_for_unknown_command(name: str, next_words: Sequence[str] = ()) -> str | None:
    """Return what to run instead of ``name``, such as ``lag`` or ``group delete``, or ``None``."""
    noun = next_words[0].removesuffix("s") if next_words else ""
    if name in _VERBS_BY_NOUN.get(noun, ()):
        swapped = f"{noun} {name}"
        return _COMMAND_HINTS.get(swapped, f"The noun comes first: run `cursus {swapped}`.")
    return _COMMAND_HINTS.get(name)


def hint_for_wrong_option(error: click.ClickException) -> str | None:
    """Return what to write instead of the option that ``cursus`` has rejected, or ``None``."""
    if isinstance(error, click.NoSuchOption) and error.ctx is not None:
        return _hint_for_unknown_option(error.ctx, error.option_name)
    option = error.option_name if isinstance(error, click.BadOptionUsage) else None
    if isinstance(error, click.BadParameter) and error.param is not None:
        option = error.param.opts[0]
    return f"Use `{option} true` or `{option} false`." if option in _BOOLEAN_OPTIONS else None


def list_command_words(ctx: click.Context) -> list[str]:
    """Return the words of a command without the program, such as ``["topic", "list"]``."""
    return [] if ctx.parent is None else [*list_command_words(ctx.parent), str(ctx.info_name)]


def _hint_for_unknown_option(ctx: click.Context, option: str) -> str | None:
    command = " ".join(list_command_words(ctx))
    names = [parameter.name for parameter in ctx.command.params]
    if option in _BROKER_OPTIONS and "broker" in names:
        return "Use `--broker HOST:PORT`."
    if option in {"--broker", *_BROKER_OPTIONS} and isinstance(ctx.command, click.Group):
        return "Put `--broker HOST:PORT` last: `cursus topic list --broker HOST:PORT`."
    # `cursus topic` and `cursus group` call their own topic or group ``name``.
    noun = option.removeprefix("--")
    is_argument = noun in names or ("name" in names and command.startswith(f"{noun} "))
    if noun in {"topic", "group"} and is_argument:
        usage = " ".join(ctx.command.collect_usage_pieces(ctx)[1:])
        return f"Pass the {noun} without {option}: cursus {command} {usage}"
    return _OPTION_HINTS.get(command, {}).get(option)
