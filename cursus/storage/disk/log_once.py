"""Log a lasting failure once when it begins, and once when it ends.

The stores use this for conditions such as a full disk, which would otherwise fill the log with one
line for each request.
"""

import logging

log = logging.getLogger(__name__)


class LoggedFailure:
    """A failure that can affect many requests. ``problem`` describes it while it lasts."""

    __slots__ = ("problem",)

    def __init__(self) -> None:
        self.problem: str | None = None

    def log_once(self, problem: str) -> None:
        """Log an error, unless this failure is already logged."""
        if self.problem is None:
            self.problem = problem
            log.error("%s", problem)

    def log_recovery(self, text: str) -> None:
        """End the failure, and log ``text``. Do nothing if there is no failure."""
        if self.problem is not None:
            self.problem = None
            log.info("%s", text)
