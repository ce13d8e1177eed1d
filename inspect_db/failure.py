"""The exception that users see as one line instead of a traceback."""

from typing import Self

lazy from cursus.evidence.directory import LogDirectoryError


class Failure(Exception):
    """A command cannot do what the user asked for.

    The message is one line that says what is wrong and, if possible, what to do. It can contain
    names with unsafe characters, which are escaped when the message is printed.
    """

    @classmethod
    def of(cls, error: LogDirectoryError) -> Self:
        """Explain why a log directory cannot be examined. Suggest another directory if possible."""
        hint = f" to {error.target}; pass that directory instead" if error.target else ""
        return cls(f"{error}{hint}")


class ListedFailure(Failure):
    """The first argument is the message. Each other one is printed on a line below it."""

    def __str__(self) -> str:
        return "\n- ".join(self.args)


class MachineFailure(Failure):
    """The input is not at fault: this machine lacks the memory or the temporary space for it."""
