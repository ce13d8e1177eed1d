"""Refuse a command line in which an option would be ignored or misread.

A command declares beside its options which of them belong together::

    @needs("--commit", "--group")
    @excludes("--jsonl", "--format")

A rule names an option, an option with one of its values (``--records none``), or an argument in
upper case. An option that is set to its default takes no part in these rules.

Three more rules hold for every option: it has one value, unless it can be repeated; its value is
not empty; and its value is not another option. The last two catch a shell variable that is not set.

:class:`cursus.cli.help_layout.Command` calls :func:`check_options` before the command has any
effect. Only the command line counts, so an option can still override a variable or a profile.
"""

from collections.abc import Callable, Iterator, Sequence
from copy import copy
from itertools import combinations
from typing import Any, Final

import click
from click.types import StringParamType

#: Takes the names that the user has typed, and yields what is wrong with them.
type _Rule = Callable[[set[str]], Iterator[str]]
type _Decorator = Callable[[Callable[..., Any]], Callable[..., Any]]

#: The type of an option whose value may be empty or blank.
ANY_TEXT: Final = StringParamType()


def excludes(*names: str, advice: str = "leave out one of them") -> _Decorator:
    """Declare that a command takes at most one of ``names``."""

    def check(typed: set[str]) -> Iterator[str]:
        for first, second in combinations(names, 2):
            if first in typed and second in typed:
                yield f"{first} and {second} cannot be used together; {advice}"

    return _declare(check)


def needs(name: str, other: str, *, reason: str = "") -> _Decorator:
    """Declare that a command takes ``name`` only together with ``other``."""

    def check(typed: set[str]) -> Iterator[str]:
        if name in typed and other not in typed:
            yield f"{name} needs {other}" + (f", {reason}" if reason else "")

    return _declare(check)


def _declare(rule: _Rule) -> _Decorator:
    def add_rule(function: Any) -> Any:
        function.option_rules = (rule, *getattr(function, "option_rules", ()))
        return function

    return add_rule


def check_options(context: click.Context, words: Sequence[str]) -> None:
    """Raise ``click.UsageError`` if the words after the name of a command break a rule."""
    parameters = context.command.get_params(context)
    values_by_name = _parse_every_value(context, parameters, words)
    help_option = context.command.get_help_option(context)
    if help_option is not None and help_option.name in values_by_name:
        return
    if problem := next(_find_problems(context, values_by_name, words), None):
        context.fail(problem)


def _find_problems(
    context: click.Context, values_by_name: dict[str, Any], words: Sequence[str]
) -> Iterator[str]:
    command = context.command
    options = [item for item in command.get_params(context) if isinstance(item, click.Option)]
    flags = {flag for option in options for flag in (*option.opts, *option.secondary_opts)}
    typed = {
        item.human_readable_name
        for item in command.params
        if isinstance(item, click.Argument) and isinstance(values_by_name.get(item.name), str)
    }
    for option in options:
        values = values_by_name.get(option.name, [])
        yield from _check_repetition(option, values)
        for value in values:
            yield from _check_value(option, value, flags, words)
            typed.update(_list_names(option, value))
    for rule in getattr(command.callback, "option_rules", ()):
        yield from rule(typed)


def _parse_every_value(
    context: click.Context, parameters: Sequence[click.Parameter], words: Sequence[str]
) -> dict[str, Any]:
    """Parse the words as if every option could be repeated, because click keeps only the last."""
    copies = [copy(item) for item in parameters]
    for item in copies:
        item.multiple = isinstance(item, click.Option)
    command = click.Command(name=None, params=copies, add_help_option=False)
    values, _extra_words, _order = command.make_parser(context).parse_args(list(words))
    return values


def _check_repetition(option: click.Option, values: Sequence[object]) -> Iterator[str]:
    if option.multiple or len(set(values)) < 2:
        return
    flag = option.opts[-1]
    if option.secondary_opts:
        problem = f"{flag} and {option.secondary_opts[-1]} cannot be used together"
    else:  # without the values, which may be tokens
        problem = f"{flag} is given more than once, with different values"
    yield f"{problem}; leave out one of them"


def _check_value(
    option: click.Option, value: object, flags: set[str], words: Sequence[str]
) -> Iterator[str]:
    flag = option.opts[-1]
    if isinstance(value, str) and not value.strip() and option.type is not ANY_TEXT:
        yield f"the value of {flag} is empty; is a variable not set?"
    is_option = isinstance(value, str) and value.partition("=")[0] in flags
    if is_option and f"{flag}={value}" not in words:
        yield (
            f"{flag} needs a value, but {value} is an option; "
            f"if that is the value, write {flag}={value}"
        )


def _list_names(option: click.Option, value: object) -> list[str]:
    """Return the names by which a rule can refer to an option with this value."""
    flag = option.opts[-1]
    if option.is_flag:
        return [flag] if value else option.secondary_opts
    if value == str(option.default):
        return []
    return [flag, f"{flag} {value}"]
