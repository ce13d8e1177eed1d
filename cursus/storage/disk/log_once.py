"""Log a lasting problem once when it begins, and once when it ends."""

from __future__ import annotations

import logging

log = logging.getLogger("cursus.storage.episode")


class Episode:
    """A problem that many requests can meet. ``problem`` describes it while it lasts."""

    __slots__ = ("problem",)

    def __init__(self) -> None:
        self.problem: str | None = None

    def begin(self, problem: str) -> None:
        """Log an error, unless the episode has already begun."""
        if self.problem is None:
            self.problem = problem
            log.error("%s", problem)

    def end(self, text: str) -> None:
        """Log ``text`` if the episode has begun."""
        if self.problem is not None:
            self.problem = None
            log.info("%s", text)
