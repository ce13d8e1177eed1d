"""Apply the rule of :mod:`cursus.formats.arguments` to the options of :func:`inspect_db.build`."""

import logging
import os
import time
from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from typing import Any, Final

from cursus.formats import timestamps
from cursus.formats.arguments import (
    ArgumentError,
    argument_error,
    read_flag,
    read_integer,
    read_word,
)
from cursus.replay.startup_config import StartupConfig
from cursus.settings.load import load_to_predict
from cursus.settings.table import ConfigError
from inspect_db.check.upstream_config import adapt_to_writer
from inspect_db.failure import Failure
from inspect_db.load.options import BuildOptions

log = logging.getLogger("inspect_db")

_TIME: Final = "a datetime with a time zone, or nanoseconds since the year 1"


def read_build_options(given: Mapping[str, Any], log_dir: str | None) -> BuildOptions:
    """Return the options of a build. Raises ``TypeError`` for an unknown one."""
    options = dict(given)
    options["as_of"] = _read_time(given.get("as_of"))
    options["config"] = _read_config(given.get("config"), log_dir)
    for name, minimum in (("payload_bytes", 0), ("jobs", 1)):
        if (value := options.pop(name, None)) is not None:
            options[name] = read_integer(name, value, minimum=minimum)
    for name in ("hashes", "update", "force"):
        options[name] = read_flag(name, given.get(name), default=False)
    options["history"] = _read_paths("history", given.get("history"))
    # None is refused: it could mean "none" as well as the default, whose rows have the keys.
    records = given.get("records", "all")
    options["records"] = read_word("records", records, ("all", "internal", "none"))
    if options["records"] == "none" and options.get("payload_bytes"):
        raise ArgumentError(
            'records="none" and payload_bytes cannot be used together; leave out one of them'
        )
    return BuildOptions(**options)


def _read_paths(name: str, given: Any) -> tuple[str, ...]:
    paths = [given] if isinstance(given, str | bytes | os.PathLike) else given
    try:
        return () if paths is None else tuple(map(os.fsdecode, paths))
    except TypeError:
        raise argument_error(name, given, "a path or a list of paths") from None


def _read_time(as_of: Any) -> int:
    if as_of is None:
        return timestamps.from_unix_ns(time.time_ns())
    if isinstance(as_of, datetime) and as_of.tzinfo is not None:
        return (as_of - datetime(1, 1, 1, tzinfo=UTC)) // timedelta(microseconds=1) * 1000
    if not isinstance(as_of, int | float):
        raise argument_error("as_of", as_of, _TIME)
    if as_of < timestamps.from_unix_ns(0):
        advice = "for a Unix time, pass datetime.fromtimestamp(seconds, UTC)"
        raise argument_error("as_of", as_of, _TIME, advice)
    return read_integer("as_of", as_of)


def _read_config(config: Any, log_dir: str | None) -> StartupConfig:
    if config is None:
        return StartupConfig()
    if isinstance(config, StartupConfig):
        return config
    if not (config and isinstance(config, str | os.PathLike)):
        raise argument_error("config", config, "the path of a broker's configuration file")
    try:
        loaded = adapt_to_writer(load_to_predict(os.fspath(config)), log_dir)
    except ConfigError as error:
        raise _UnreadableConfig(f"config cannot be used: {error}") from None
    for text in loaded.warnings:
        log.warning("config: %s", text)
    return StartupConfig.from_file(loaded)


class _UnreadableConfig(Failure, ArgumentError):
    """A failure of the build that the handlers of a wrong argument catch too."""
