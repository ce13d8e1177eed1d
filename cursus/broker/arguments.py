"""Apply the rule of :mod:`cursus.formats.arguments` to the engine's settings and offsets."""

from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import fields, replace
from difflib import get_close_matches
from typing import Any, Final

from cursus.formats.arguments import (
    ArgumentError,
    argument_error,
    is_unset,
    read_flag,
    read_integer,
    read_number,
    to_number,
)
from cursus.formats.enum_names import enum_text
from cursus.formats.metadata.manifest import POLICY
from cursus.formats.metadata.topic_changes import ACCESS_LISTS
from cursus.replay.startup_config import STARTUP_KEYS
from cursus.settings.keys import find_intended
from cursus.settings.logs import LogSettings
from cursus.settings.table import SETTINGS, ConfigError, parse_cleanup_policy

_TOPIC_SWITCHES: Final = ("idempotent", "event_sourcing")
_TOPIC_KEYS: Final = (
    "partitions",
    "replication_factor",
    *_TOPIC_SWITCHES,
    *POLICY.members,
)
#: These limits delete data, so a number in a text is not converted. A broker refuses it too.
_DELETING_LIMITS: Final = (
    "log_retention_hours",
    "log_retention_bytes",
    "transactional_id_expiration_ms",
)
#: These settings count something. The other numbers are only compared, and can have a fraction.
_WHOLE_NUMBERS: Final = (*STARTUP_KEYS, "log_index_interval_bytes", "channel_buffer_size")
#: The second names of some settings: those in JSON files, and those in ``LogSettings``.
_ALIASES: Final = {
    **{SETTINGS[key].json_key: key for key in STARTUP_KEYS},
    "min_free_bytes": "storage_min_free_bytes",
    "min_free_percent": "storage_min_free_percent",
}


def read_settings(settings: Mapping[str, Any], known: Collection[str]) -> dict[str, Any]:
    """Return the settings that have a value, by their keys, which must be ``known``."""
    if not hasattr(settings, "items"):
        raise argument_error("settings", settings, 'a mapping such as {"log_retention_hours": 24}')
    values: dict[str, Any] = {}
    for name, given in settings.items():
        if (key := _ALIASES.get(name, name)) not in known:
            raise _unknown_setting_error(name, known)
        if given is not None:
            value = read_setting(key, given)
            if values.setdefault(key, value) != value:
                raise ArgumentError(f"{key} is given under two names; remove one of them")
    return values


def _unknown_setting_error(name: object, known: Collection[str]) -> ArgumentError:
    if name in SETTINGS:
        return ArgumentError(f"{name} has no effect in the embedded engine; remove it")
    if (intended := find_intended(str(name))) in known:
        advice = f"did you mean {intended}?"
    else:
        advice = f"use {', '.join(sorted(set(known)))}"
    return ArgumentError(f"{name!r} is not a setting of the engine; {advice}")


def read_setting(key: str, given: Any) -> Any:
    """Return the value of a setting, if a broker would accept it. ``None`` is the default."""
    if (setting := SETTINGS.get(key)) is None:
        return _convert(key, given)
    if given is None:
        return setting.default
    value = _convert(key, given)
    with _as_argument_error(key):
        return setting.accept(value)


def _convert(key: str, given: Any) -> Any:
    """Return a value in the type of its setting."""
    if key in {"log_record_checksums", "event_sourcing"}:
        return read_flag(key, given, default=getattr(LogSettings(), key))
    if key == "log_cleanup_policy":
        with _as_argument_error(key):
            return parse_cleanup_policy(read_text(key, given) or SETTINGS[key].default)
    if key in _DELETING_LIMITS and isinstance(given, str) and to_number(given) != -1:
        raise argument_error(key, given, "an int", "it deletes data, so convert it yourself")
    if key == "channel_buffer_size":
        return read_integer(key, given, minimum=1)
    return read_integer(key, given) if key in _WHOLE_NUMBERS else read_number(key, given)


@contextmanager
def _as_argument_error(key: str) -> Iterator[None]:
    try:
        yield
    except ConfigError as error:
        raise ArgumentError(f"{key}: {error}") from None


def read_log_settings(log: LogSettings, topic_defaults: Mapping[str, Any]) -> LogSettings:
    """Convert the settings that a program has built. Sizes can be smaller than in a broker."""
    if not isinstance(log, LogSettings):
        raise argument_error("log", log, "LogSettings")
    values: dict[str, Any] = {}
    for item in fields(LogSettings):
        key, given = item.name, getattr(log, item.name)
        read = read_setting if key == "log_min_cleanable_dirty_ratio" else _convert
        values[key] = item.default if given is None else read(key, given)
    # Every topic has its own value for these two, which replaces the one in ``log``.
    for key in ("log_cleanup_policy", "event_sourcing"):
        topic_key = key.removeprefix("log_")
        if values[key] != getattr(LogSettings(), key) and topic_key not in topic_defaults:
            advice = f"pass {topic_key} to create_topic() instead"
            raise ArgumentError(f"{key} has no effect in LogSettings; {advice}")
    return replace(log, **values)


def read_topic_settings(name: str, settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings of a topic, from the argument ``name``, as plain values."""
    if not hasattr(settings, "items"):
        raise argument_error(name, settings, 'a mapping such as {"partitions": 3}')
    values = {}
    for given_key, value in settings.items():
        if (key := enum_text(given_key)) not in _TOPIC_KEYS:
            similar = get_close_matches(str(key).lower(), _TOPIC_KEYS, 1)
            advice = f"did you mean {similar[0]!r}?" if similar else f"use {', '.join(_TOPIC_KEYS)}"
            raise ArgumentError(f"{key!r} is not a setting of a topic; {advice}")
        if key in _TOPIC_SWITCHES and is_unset(value):
            continue  # the topic keeps its value, or gets that of ``topic_defaults``
        values[key] = _read_topic_setting(key, enum_text(value))
    return values


def _read_topic_setting(key: str, given: Any) -> Any:
    """Return a value of the type that the manifest needs. Any other would prevent a startup."""
    if key in _TOPIC_SWITCHES:
        return read_flag(key, given, default=False)
    if key in ACCESS_LISTS:
        # A mapping such as {"alice": False} would admit all of its keys.
        if isinstance(given, str | bytes | Mapping) or not hasattr(given, "__iter__"):
            raise argument_error(key, given, 'a list of principals, such as ["alice"]')
        return tuple(read_text(f"a principal in {key}", item) for item in given)
    if key in {"cleanup_policy", "partitioner", "auth_policy"}:
        return read_text(key, given)
    if given is None and key == "min_in_sync_replicas":
        return None
    return read_integer(key, given)


def read_offsets(offsets: Any) -> dict[int, int]:
    """Return the offsets of a commit as ``int``. A stored ``1.0`` would prevent a startup."""
    if not hasattr(offsets, "items"):
        raise argument_error("offsets", offsets, "a mapping from partitions to offsets")
    return {
        read_integer("partition", partition): read_integer("offset", offset)
        for partition, offset in offsets.items()
    }


def read_text(name: str, given: Any) -> str:
    """Return a name or a word as a plain string. It can be a member of a string enum."""
    if not isinstance(given, str):
        raise argument_error(name, given, "a string")
    return enum_text(given)
