"""Read a file that the user passes in an option."""

from collections.abc import Callable

import click

lazy from cursus.console.display import safe_text
lazy from cursus.host.user_files import read_limited


def read_file[Value](name: str, decode: Callable[[bytes], Value], advice: str = "") -> Value:
    """Decode the file, or end the command with the name of the file and the cause."""
    try:
        return decode(read_limited(name))
    except (OSError, ValueError) as error:
        cause = error.strerror if isinstance(error, OSError) else error
        raise click.UsageError(safe_text(f"{name}: {cause}{advice}")) from None
