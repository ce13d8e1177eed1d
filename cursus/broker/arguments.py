"""Apply the rule of :mod:`cursus.formats.arguments` to the engine's settings and offsets."""

import math
from collections.abc import Collection, Mapping
from dataclasses import fields, replace
from difflib import get_close_matches
from typing import Any, Final

from cursus.formats.arguments import (
    argument_error,
    read_flag,
    read_integer,
    read_number,
    to_number,
    warn,
    warn_unused,
)
from cursus.settings.logs import LogSettings
from cursus.settings.table import SETTINGS, correct_setting

#: A number in a text has no effect on these. To apply it could expire IDs or prevent a startup.
STARTUP_LIMITS: Final = (
    "transactional_id_expiration_ms",
    "max_topics",
    "max_partitions_per_topic",
    "max_partitions",
)
_RETENTION_LIMITS: Final = ("log_retention_hours", "log_retention_bytes")
#: ``StartupConfig`` also reads these limits by their names in JSON files.
_JSON_KEYS: Final = {SETTINGS[key].json_key: key for key in STARTUP_LIMITS}


def read_settings(settings: Mapping[str, Any], known: Collection[str]) -> dict[str, Any]:
    """Return the ``known`` settings that have a value, and warn of the other keys."""
    values = {}
    for name, given in settings.items():
        key = _JSON_KEYS.get(name, name)
        if key in known:
            if (value := _read_setting(key, given)) is not None:
                values[name] = value
        elif key in SETTINGS:
            warn_unused(key, "in the embedded engine")
        else:
            similar = get_close_matches(str(key).lower(), known, n=1)
            advice = f"did you mean {similar[0]}?" if similar else "see docs/broker-reference.md"
            warn_unused(key, f"because it is not a setting; {advice}")
    return values


def _read_setting(key: str, given: Any) -> Any:
    if key == "event_sourcing":
        return given
    if key == "log_record_checksums":
        return None if given is None else read_flag(key, given)
    if key == "log_cleanup_policy":
        return _read_text(key, given)
    if key in STARTUP_LIMITS:
        if given is not None and (type(given) is not int or correct_setting(key, given) != given):
            warn(key, given, "an int above 0", "it is ignored")
        return given
    if key in _RETENTION_LIMITS:
        value = -1 if to_number(given) == -1 else given
        if value and isinstance(value, str):  # to apply it would begin to delete records
            warn(key, given, "a number", "this limit deletes nothing")
            return -1
    elif "min_free" in key:
        value = to_number(given)
        if not isinstance(value, int | float):
            warn(key, given, "a number", "it is ignored")
            return None
    elif (value := read_number(key, given)) is None:
        return None
    if key in SETTINGS and (corrected := correct_setting(key, value)) != value:
        warn(key, given, "a value of this setting", f"{corrected} is used")
        return corrected
    return value


def read_log_settings(log: LogSettings, topic_defaults: Mapping[str, Any]) -> LogSettings:
    """Convert the numbers of settings that a program has built, and warn of unusable values."""
    if not hasattr(log, "log_index_size_bytes"):
        raise argument_error("log", log, "LogSettings")
    converted: dict[str, Any] = {}
    for item in fields(LogSettings):
        key, given = item.name, getattr(log, item.name)
        if key in {"log_cleanup_policy", "event_sourcing"}:
            topic_key = key.removeprefix("log_")
            if given and given != item.default and topic_key not in (topic_defaults or ()):
                warn_unused(key, f"in LogSettings; pass {topic_key} to create_topic()")
        elif key == "log_record_checksums":
            if (flag := given is None or read_flag(key, given)) is not given:
                converted[key] = flag
        elif key in (*_RETENTION_LIMITS, "log_segment_roll_ms") and not hasattr(given, "__float__"):
            # To convert it could begin to delete records, also because of another limit.
            warn(key, given, "a number", "the maintenance that needs it will fail")
        elif (value := read_number(key, given, item.default, needed=False)) is not given:
            converted[key] = value
    return replace(log, **converted) if converted else log


def read_topic_setting(key: str, given: Any) -> Any:
    """Return a value of the type that the manifest needs. Any other would prevent a startup."""
    if key in {"idempotent", "event_sourcing"}:
        return read_flag(key, given)
    if key in {"read_acl", "write_acl"}:
        if isinstance(given, str | bytes) or not hasattr(given, "__iter__"):
            raise argument_error(key, given, "a list of principals")
        return tuple(given)
    if key in {"cleanup_policy", "partitioner", "auth_policy"}:
        return given and _read_text(key, given)
    if given is None and key == "min_in_sync_replicas":
        return None
    return read_integer(key, given)


def read_offsets(offsets: Any) -> dict[int, int]:
    """Return the offsets of a commit as ``int``. A stored ``1.0`` would prevent a startup."""
    if not hasattr(offsets, "items"):
        raise argument_error("offsets", offsets, "a mapping from partitions to offsets")
    return {
        # To round an offset up would skip a record.
        read_partition(partition): read_integer("offset", offset, math.floor)
        for partition, offset in offsets.items()
    }


def read_partition(given: Any) -> int:
    """Return the number of a partition. To round it would choose another partition."""
    if type(given) is int:
        return given
    number = read_number("partition", given)
    if number is None or number % 1:
        raise argument_error("partition", given, "a whole number")
    return int(number)


def _read_text(key: str, given: Any) -> str:
    if not isinstance(given, str):
        raise argument_error(key, given, "a string")
    return given
