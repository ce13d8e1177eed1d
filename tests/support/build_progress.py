"""Act in the middle of a database build, without depending on timing."""

from collections.abc import Callable

from inspect_db import load


def on_first_progress(action: Callable[[], object]) -> load.Progress:
    """Return a progress callback that runs ``action`` once."""
    done = False

    def progress(_: int, __: int) -> None:
        nonlocal done
        if not done:
            done = True
            action()

    return progress
