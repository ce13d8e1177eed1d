"""What a generated program imports as ``app``: its work, which it notes on standard output.

The program's arguments are the member's name, and the number of the record that is interrupted.
"""

import itertools
import os
import sys
from contextlib import contextmanager

_begun_records = itertools.count(1)


class WorkError(Exception):
    """The program's own work has failed."""


def note(text: str) -> None:
    """Add a line to the ledger. It is not buffered, so a kill loses none."""
    os.write(1, f"ledger: {text}\n".encode())


def get_member() -> str:
    return sys.argv[1]


def is_due() -> bool:
    """Count a record, and return whether the interruption hits it."""
    is_hit = next(_begun_records) == int(sys.argv[2])
    if is_hit:
        note("interrupted")
    return is_hit


def finish(record) -> None:
    note(f"finished {record.value.decode()}")


@contextmanager
def note_and_suppress(kind: type[Exception]):
    """Catch an error of the client. A run that commits nothing after it has not been silent."""
    try:
        yield
    except kind:
        note(f"caught {kind.__name__}")


def note_error(error: BaseException) -> None:
    """Note the exceptions that have ended the program, or one of its threads."""
    if isinstance(error, BaseExceptionGroup):
        for inner in error.exceptions:
            note_error(inner)
    else:
        is_refusal = type(error).__name__ == "InvalidRequest"
        note(f"raised {error.code if is_refusal else type(error).__name__}")
