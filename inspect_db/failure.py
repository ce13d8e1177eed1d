"""The exception that users see as one line instead of a traceback."""

from typing import Self

lazy from cursus.evidence.directory import LogDirectoryError


class Failure(Exception):
    """A command cannot do what the user asked for.

    The message is one line that says what is wrong and, if possible, what to do. It can contain
    names with unsafe characters, which are escaped when the message is printed.
    """

    #: A list that is printed below the message, with a line for each item.
    items: tuple[str, ...] = ()

    @classmethod
    def of(cls, error: LogDirectoryError) -> Self:
        """Explain why a log directory cannot be examined. Suggest another directory if possible."""
        hint = f" to {error.target}; pass that directory instead" if error.target else ""
        return cls(f"{error}{hint}")


class MachineFailure(Failure):
    """The input is not at fault: this machine lacks the memory or the temporary space for it."""
