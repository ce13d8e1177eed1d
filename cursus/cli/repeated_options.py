"""Warn of a repeated option of ``cursus`` or ``inspect-db``, of which click keeps only the last."""

from collections.abc import Iterator, Sequence
from copy import copy

import click

from cursus.cli.output import print_message


def warn_of_repeated_options(command: click.Command, words: Sequence[str]) -> None:
    """Print a warning for each single-valued option that has different values in ``words``."""
    from cursus.console.repeated_values import describe_repeated_values

    for warning in describe_repeated_values(_list_option_values(command, words)):
        print_message(f"warning: {warning}")


def _list_option_values(command: click.Command, words: Sequence[str]) -> Iterator[tuple[str, str]]:
    """Parse ``words`` as if every option could be repeated. No value is converted or checked."""
    collector = copy(command)
    collector.params = [*map(copy, command.params)]
    options = [it for it in collector.params if isinstance(it, click.Option) and not it.multiple]
    for option in options:
        option.multiple = True
    # The command itself reports wrong usage.
    parser = collector.make_parser(click.Context(collector, resilient_parsing=True))
    values, _, _ = parser.parse_args(list(words))
    for option in options:
        name = max(option.opts, key=len)
        for value in values.get(option.name or "", ()):
            if option.secondary_opts:
                yield name, name if value else option.secondary_opts[0]
            else:  # an option that stands alone has no text
                yield name, value if isinstance(value, str) else str(option.flag_value)
