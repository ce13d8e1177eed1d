"""Format the commands that repeat a failure of a campaign.

They can be pasted one after another in the checkout, without an activated environment.
"""

import shlex
import sys

PYTHON = shlex.quote(sys.executable)


def format_command(arguments: str) -> str:
    """``arguments`` follow ``python -m``. All modules but pytest run in ``tests``."""
    command = f"{PYTHON} -m {arguments}"
    return command if arguments.startswith("pytest ") else f"(cd tests && {command})"


def format_failure(seed: object, arguments: str) -> str:
    """Return the line by which ``runner`` recognises a failed seed."""
    return f"FAILED seed {seed}: {format_command(arguments)}"
