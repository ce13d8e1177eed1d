"""Say in plain words why the system starts no further process or thread."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

PROCESS_LIMIT: Final = "the account has reached its limit of processes (ulimit -u)"


def describe_start_error(error: OSError) -> str:
    """Say why the system has started no process."""
    return PROCESS_LIMIT if isinstance(error, BlockingIOError) else error.strerror or str(error)


@contextmanager
def explain_thread_limit(error_class: Callable[[str], BaseException]) -> Iterator[None]:
    """Raise ``error_class`` with a message if a thread cannot start in this block.

    Python raises a ``RuntimeError``. It should not become an ``OSError``, which the code that reads
    a backup would take for damage.
    """
    try:
        yield
    except RuntimeError as error:
        if str(error) != "can't start new thread":
            raise
        raise error_class(f"no thread can start, because {PROCESS_LIMIT}") from error
