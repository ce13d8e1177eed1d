"""Load the configuration of a broker from all its sources.

The sources are, from lowest to highest priority: defaults, command-line options, the configuration
file, environment variables. The file overrides the command-line options, because existing
deployments rely on this order. Unusable values are then corrected, except those of retention and
security (``SAFETY_SETTINGS``), which are errors. Finally, related settings are checked together.

Source: docs/spec/broker.md, sections 6.1 to 6.6; docs/spec/README.md, decision 88.
"""

import os
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from difflib import get_close_matches
from typing import Any, Final

from cursus.settings import access, document, keys, lookalikes
from cursus.settings.table import (
    SAFETY_SETTINGS,
    SETTINGS,
    Config,
    ConfigError,
    correct_setting,
)
from cursus.settings.values import error_context, from_node, from_text, parse_boolean

REDACTED: Final = "[REDACTED]"
REJECTED: Final = "a broker does not start with this configuration"
_PATHS: Final = ("log_dir", "tls_cert_path", "tls_key_path", "backup_series_dir")
_LAST_PORT: Final = 65535
_VARIABLES: Final = {setting.variable: setting for setting in SETTINGS.values() if setting.variable}
_CLUSTER_VARIABLES: Final = ("ENABLE_DISTRIBUTION", "ENABLED_DISTRIBUTION")
#: The key of a setting, its value, and the source of the value.
_SourcedValue = tuple[str, Any, str]


@dataclass(frozen=True, slots=True)
class LoadedConfig:
    """A loaded configuration, with the source of each value and warnings for the log."""

    config: Config
    sources: Mapping[str, str]
    warnings: tuple[str, ...] = ()
    #: A warning for each option that has lost to another source. No log level may hide these.
    overridden_options: tuple[str, ...] = ()

    @property
    def explicit(self) -> dict[str, Any]:
        """The effective value of each setting that some source sets."""
        keys = (key for key, source in self.sources.items() if source != "default")
        return {key: getattr(self.config, key) for key in keys}


def load(
    options: Mapping[str, str] = frozendict(),
    environment: Mapping[str, str] = frozendict(),
    file: str | None = None,
    *,
    needs_users: bool = True,
) -> LoadedConfig:
    """Load the effective configuration. ``options`` maps setting keys to text.

    ``file`` is the path of the configuration file; the default is ``CONFIG_PATH``. A tool that
    cannot know the broker's variable ``SASL_USERS`` clears ``needs_users``. Raises
    :class:`ConfigError`.
    """
    values: dict[str, Any] = {}
    sources = dict.fromkeys(SETTINGS, "default")
    warnings: list[str] = []
    path = file or environment.get("CONFIG_PATH")
    typed = [*_from_options(options)]
    overriding = [
        *(_from_file(path, warnings) if path else ()),
        *_from_environment(environment, warnings),
    ]
    for key, value, source in (*typed, *overriding):
        values[key], sources[key] = value, source
    for key, value in values.items():
        with error_context(sources[key]):
            values[key] = _correct_value(key, value, warnings)
    if needs_users and access.is_open_by_accident(values):
        raise ConfigError(
            f"other machines can reach host {values['host']!r} ({sources['host']}), and could read "
            "and delete all data. Either require logins with sasl_users (variable SASL_USERS), or "
            "admit everybody with `enable_sasl: false` (variable ENABLE_SASL=false)"
        )
    for switch, cause in access.find_implied_switches(values).items():
        values[switch], sources[switch] = True, sources[cause]
    config = _reconcile(Config(**values))
    _validate(config, needs_users=needs_users)
    warnings += _warn_of_ineffective_settings(config, sources, environment)
    overridden = tuple(_warn_of_overridden_options(typed, overriding, config))
    return LoadedConfig(config, frozendict(sources), tuple(warnings), overridden)


def _warn_of_overridden_options(
    typed: Sequence[_SourcedValue], overriding: Sequence[_SourcedValue], config: Config
) -> Iterator[str]:
    """Yield a warning for each option whose value is not used, with every source in its way."""
    for key, wanted, option in typed:
        rivals = [(value, source) for name, value, source in overriding if name == key]
        obstacles = [source for value, source in rivals if not _means_the_same(key, value, wanted)]
        if not rivals or rivals[-1][1] not in obstacles:
            continue
        text = f"{key}: the {obstacles[-1]} overrides the {option}"
        if SETTINGS[key].flag:  # a secret has no flag
            used = getattr(config, key)
            text += f", so the broker uses {_format_value(used)}, not {_format_value(wanted)}"
        # A service that shares the file would start without its data if log_dir were removed.
        remedies = (
            f"use a copy of the {source} without {key}"
            if source.startswith("file")
            else f"unset the {source}"
            for source in obstacles
        )
        yield f"{text}. For the option to apply, stop the broker, and {' and '.join(remedies)}"


def _means_the_same(key: str, first: Any, second: Any) -> bool:
    """Compare two values of a setting, whatever their spelling."""
    try:
        first, second = (_correct_value(key, value, warnings=[]) for value in (first, second))
    except ConfigError:  # an overridden value need not be usable
        return False
    if key in _PATHS and first and second:
        with suppress(OSError):  # at a reload, the working directory can have been removed
            first, second = os.path.realpath(first), os.path.realpath(second)
    return bool(first == second)


def _format_value(value: object) -> str:
    return str(value).lower() if isinstance(value, bool) else repr(value)


def _warn_of_ineffective_settings(
    config: Config, sources: Mapping[str, str], environment: Mapping[str, str]
) -> Iterator[str]:
    """Yield warnings. Raises :class:`ConfigError` for a variable that is dangerous to ignore."""
    for name, text in sorted(environment.items()):
        is_ignored = text and name not in _VARIABLES and name not in _CLUSTER_VARIABLES
        if is_ignored and (warning := lookalikes.check_variable(name, text, config)):
            yield warning


def load_without_corrections(settings: Mapping[str, object]) -> Config:
    """Load settings that a program gives by their keys, with values as in a file.

    Nothing is ignored or corrected, because no person reads a warning. Raises :class:`ConfigError`.
    """
    values = {}
    for key, supplied in settings.items():
        if key not in SETTINGS:
            similar = get_close_matches(key, SETTINGS, n=1)
            advice = f"did you mean {similar[0]}?" if similar else "see docs/broker-reference.md"
            raise ConfigError(f"{key} is not a setting; {advice}")
        with error_context(key):
            value = from_node(SETTINGS[key], document.from_python(supplied))
        if value is None or correct_setting(key, value) != value:
            raise ConfigError(f"{key} cannot be {supplied!r}")
        values[key] = _correct_value(key, value, warnings=[])
    values |= dict.fromkeys(access.find_implied_switches(values), True)
    config = _reconcile(Config(**values))
    _validate(config)
    return config


def load_to_predict(file: str, *, strict: bool = False) -> LoadedConfig:
    """Load a broker's file for a tool that predicts what the broker will do.

    Environment variables are ignored, because the tool's environment is not the broker's.

    If a broker rejects the file, its valid settings are used with a warning. With ``strict``, or if
    the file cannot be read as settings, this raises :class:`ConfigError`.
    """
    if not file:
        raise ConfigError("--config needs the name of a file")
    try:
        return load(file=file, needs_users=False)
    except ConfigError as error:
        refusal = f"{REJECTED}: {error}"
    if strict:
        raise ConfigError(refusal)
    try:
        valid_settings = read_valid_settings(file)
    except OSError, ConfigError:
        raise ConfigError(refusal) from None
    warning = f"{refusal}; only its valid settings are used"
    return LoadedConfig(
        Config(**valid_settings), dict.fromkeys(valid_settings, f"file {file}"), (warning,)
    )


def read_valid_settings(file: str) -> dict[str, Any]:
    """Return the settings that are valid on their own, from a file that :func:`load` may reject.

    Raises ``OSError`` or :class:`ConfigError` if the file is not a mapping of settings.
    """
    settings = {}
    root = document.read(os.path.expanduser(file))
    for name, member in root.as_mapping("settings by name").items():
        with suppress(ConfigError):
            for _, key, node in keys.find_settings({name: member}, warnings=[]):
                with suppress(ConfigError):
                    if key in SETTINGS and (value := from_node(SETTINGS[key], node)) is not None:
                        settings[key] = _correct_value(key, value, warnings=[])
    return settings


def _correct_value(key: str, value: Any, warnings: list[str]) -> Any:
    """Return the value with its correction applied and ``~`` expanded, and add any warnings."""
    effective = correct_setting(key, value)
    if effective != value:
        # A size limit of 0 means no limit, so that correction changes only the spelling.
        if key in SAFETY_SETTINGS and key != "log_retention_bytes":
            raise ConfigError(f"{key} cannot be {value!r}; {SAFETY_SETTINGS[key]}")
        warnings.append(f"{key} cannot be {value!r}: {effective!r} is used")
    if key in _PATHS and effective.startswith("~"):
        if not os.path.lexists(effective):
            return os.path.expanduser(effective)
        # The data may be in a directory that is literally named ~, and must not seem lost.
        warnings.append(f"{key}: {os.path.abspath(effective)} exists, so ~ is not expanded")
    return effective


def _reconcile(config: Config) -> Config:
    """Correct settings that depend on other settings."""
    session_timeout_ms = config.consumer_session_timeout_ms
    check_interval_ms = config.consumer_heartbeat_check_ms
    if check_interval_ms >= session_timeout_ms:
        config = replace(config, consumer_heartbeat_check_ms=max(session_timeout_ms // 2, 1))
    # Streams must leave 16 connections for other requests.
    streams = min(config.max_stream_connections, max(config.max_client_connections - 16, 1))
    return replace(config, max_stream_connections=streams)


def _validate(config: Config, *, needs_users: bool = True) -> None:
    """Raise :class:`ConfigError` if settings contradict each other or a port is invalid."""
    if config.use_tls and not (config.tls_cert_path and config.tls_key_path):
        raise ConfigError("use_tls needs tls_cert_path and tls_key_path")
    if needs_users and config.enable_sasl and not config.sasl_users:
        raise ConfigError("enable_sasl needs at least one user in sasl_users")
    for name, count in Counter(user.principal for user in config.sasl_users).items():
        if count > 1:
            raise ConfigError(f"sasl_users has the principal {name!r} twice")
    listening = ["broker_port", "health_check_port"]
    if config.enable_exporter:
        listening.append("exporter_port")
    key_by_port: dict[int, str] = {}
    for key in (*listening, "advertised_broker_port"):
        port = getattr(config, key)
        if port > _LAST_PORT:
            raise ConfigError(f"{key} is {port}, but the last port is {_LAST_PORT}")
        if key in listening and key_by_port.setdefault(port, key) != key:
            raise ConfigError(f"{key_by_port[port]} and {key} are both {port}")


# -- the sources ---------------------------------------------------------------------------


def _from_options(options: Mapping[str, str]) -> Iterator[_SourcedValue]:
    for key, text in options.items():
        source = f"option {SETTINGS[key].flag or key}"
        with error_context(source):
            yield key, from_text(SETTINGS[key], text), source


def _from_file(path: str, warnings: list[str]) -> Iterator[_SourcedValue]:
    try:
        with error_context(path):
            members = document.read(os.path.expanduser(path)).as_mapping("settings by name")
    except FileNotFoundError:
        raise ConfigError(f"configured file {path} does not exist") from None
    except OSError as error:
        raise ConfigError(f"{path} cannot be read: {error.strerror}") from None
    spelling_by_key: dict[str, str] = {}
    file_warnings = [] if members else ["the file has no settings"]
    with error_context(path):
        for name, key, node in keys.find_settings(members, file_warnings):
            if key in spelling_by_key:
                raise ConfigError(f"{key} is set twice, as {spelling_by_key[key]} and as {name}")
            spelling_by_key[key] = name
            with error_context(name):
                if key == keys.CLUSTER_MODE_KEY:
                    _refuse_cluster(node.text())
                elif (value := from_node(SETTINGS[key], node)) is not None:
                    yield key, value, f"file {path}"
    warnings += [f"{path}: {text}" for text in file_warnings]


def _from_environment(
    environment: Mapping[str, str], warnings: list[str]
) -> Iterator[_SourcedValue]:
    for name, text in sorted(environment.items()):
        if not text:
            continue
        if name in _VARIABLES:
            setting = _VARIABLES[name]
            try:
                yield setting.key, from_text(setting, text), f"variable {name}"
            except ConfigError as error:
                if setting.key in SAFETY_SETTINGS or setting.key in _PATHS:
                    raise ConfigError(f"{name}: {error}") from None
                # Kubernetes sets BROKER_PORT=tcp://... for a service named broker.
                warnings.append(f"{name} is ignored: {error}")
        elif name in _CLUSTER_VARIABLES:
            with error_context(name):
                _refuse_cluster(text)


def _refuse_cluster(text: str) -> None:
    """Raise :class:`ConfigError` if ``text`` switches cluster mode on."""
    if text and parse_boolean(text):
        raise ConfigError(
            "distribution_not_supported: this broker has no cluster mode; remove the setting"
        )


# -- log output ----------------------------------------------------------------------------


def to_redacted_json(config: Config) -> dict[str, Any]:
    """Return the configuration by JSON key, without secrets."""
    by_json_key: dict[str, Any] = {}
    for key, setting in SETTINGS.items():
        value = getattr(config, key)
        if key == "sasl_users":
            value = [
                {
                    "principal": user.principal,
                    "token": REDACTED,
                    "permissions": sorted(user.permissions),
                }
                for user in value
            ]
        elif key == "static_consumer_groups":
            value = [
                {
                    "name": group.name,
                    "topics": group.topics,
                    "topic_partitions": dict(group.partitions),
                }
                for group in value
            ]
        by_json_key[setting.json_key] = value
    return by_json_key
