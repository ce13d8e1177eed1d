"""Set up the broker's logging: lines like ``2026/09/14 12:34:56Z [LEVEL] text`` on stderr.

With ``log_format: json``, each event is one JSON object on one line. Times are UTC.
Control characters in text from the network or from files are escaped.

Source: docs/spec/broker.md, section 10.
"""

import json
import logging
import time
import traceback
from collections.abc import Callable, Hashable
from datetime import UTC, datetime
from typing import Final

from cursus.console.display import safe_line
from cursus.server import log_writer

_LEVELS: Final = {
    "debug": logging.DEBUG,
    "info": logging.INFO,
    "warn": logging.WARNING,
    "error": logging.ERROR,
}
_LEVEL_NAMES: Final = {logging.WARNING: "WARN", logging.CRITICAL: "FATAL"}


class _TextFormatter(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        level = _LEVEL_NAMES.get(record.levelno, record.levelname)
        timestamp = time.strftime("%Y/%m/%d %H:%M:%SZ", time.gmtime(record.created))
        lines = record.getMessage().split("\n")
        if record.exc_info:
            lines += self.formatException(record.exc_info).split("\n")
        return "\n".join(f"{timestamp} [{level}] {_escape_line(line)}" for line in lines)


class _JsonFormatter(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        timestamp = datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds")
        event = {
            "time": timestamp.replace("+00:00", "Z"),
            "level": _LEVEL_NAMES.get(record.levelno, record.levelname).lower(),
            "logger": record.name,
            "message": record.getMessage(),
        }
        if record.exc_info:
            event["exception"] = self.formatException(record.exc_info)
        # A name from the network can contain invalid UTF-8, which JSON parsers refuse.
        escaped_event = {
            key: text.encode(errors="backslashreplace").decode() for key, text in event.items()
        }
        return json.dumps(escaped_event)


def _escape_line(line: str) -> str:
    """Escape invisible characters.

    Do not escape backslashes, because the text may already contain escapes.
    """
    return safe_line(line).replace("\\\\", "\\")


def set_up(level: str, log_format: str = "text") -> None:
    """Log to stderr from now on, and omit lines below ``level``."""
    handler = log_writer.create_handler()
    handler.setFormatter(_JsonFormatter() if log_format == "json" else _TextFormatter())
    logging.basicConfig(handlers=[handler], level=_LEVELS[level], force=True)
    logging.captureWarnings(True)
    # Hide the messages of the HTTP servers about their startup, and about each invalid request.
    logging.getLogger("uvicorn").setLevel(logging.ERROR)
    logging.getLogger("asyncio").setLevel(max(_LEVELS[level], logging.INFO))
    _load_traceback_modules()


def _load_traceback_modules() -> None:
    """Format a traceback, because Python imports modules for the first one.

    Later, there may be no free descriptor for that. A missing attribute needs the most modules.
    """
    try:
        raise AttributeError(name="missing", obj=logging)
    except AttributeError as error:
        traceback.format_exception(error)


class LogThrottle:
    """Limits log lines that clients can trigger to one in ``seconds`` for each subject."""

    _MAX_SUBJECTS: Final = 10_000

    def __init__(self, clock: Callable[[], float], seconds: float = 60.0) -> None:
        self._clock = clock
        self._seconds = seconds
        self._last_logged_at: dict[Hashable, float] = {}

    def should_log(self, subject: Hashable) -> bool:
        """Return whether the line should be logged now. If so, a new interval begins."""
        now = self._clock()
        last = self._last_logged_at.get(subject)
        if last is not None and now - last < self._seconds:
            return False
        if len(self._last_logged_at) > self._MAX_SUBJECTS:
            self._last_logged_at.clear()
        self._last_logged_at[subject] = now
        return True
