"""Load the configuration of a broker from all its sources: it is obeyed, or it is refused.

A variable overrides the file, as deployments of upstream Cursus expect. An option must agree with
both. There the file overrides options, so letting either side win would silently move some brokers
to another directory or retention.

Source: docs/spec/broker.md, sections 6.1 to 6.6; docs/spec/README.md, decision 88.
"""

import os
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, Final

from cursus.settings import access
from cursus.settings.sources import PATHS, Given, Problem, Reader
from cursus.settings.table import SETTINGS, Config, ConfigError

REDACTED: Final = "[REDACTED]"
REJECTED: Final = "a broker does not start with this configuration"


@dataclass(frozen=True, slots=True)
class LoadedConfig:
    """A loaded configuration, with the source of each value and warnings for the log.

    Only :func:`load_to_predict` returns one that has ``problems``.
    """

    config: Config
    sources: Mapping[str, str]
    warnings: tuple[str, ...] = ()
    problems: tuple[Problem, ...] = ()

    @property
    def explicit(self) -> dict[str, Any]:
        """The effective value of each setting that some source sets."""
        keys = (key for key, source in self.sources.items() if source != "default")
        return {key: getattr(self.config, key) for key in keys}


def load(
    options: Mapping[str, str] = frozendict(),
    environment: Mapping[str, str] = frozendict(),
    file: str | None = None,
) -> LoadedConfig:
    """Load the effective configuration. ``options`` maps setting keys to text.

    ``file`` is the path of the configuration file; the default is ``CONFIG_PATH``. Raises
    :class:`ConfigError`, whose message has every problem.
    """
    reader = Reader()
    given = _read_sources(reader, options, environment, file or environment.get("CONFIG_PATH"))
    return _refuse_problems(_assemble(reader, given))


def load_arguments(arguments: Mapping[str, object]) -> Config:
    """Load settings that a program gives by their keys. Raises :class:`ConfigError`."""
    reader = Reader()
    return _refuse_problems(_assemble(reader, reader.read_arguments(arguments))).config


def load_to_predict(
    file: str | None,
    environment: Mapping[str, str] = frozendict(),
    *,
    uses: Collection[str] = (),
    strict: bool = False,
) -> LoadedConfig:
    """Load a broker's settings for a tool that predicts what the broker will do.

    A tool passes its ``environment`` only if that is the broker's too.

    If a broker rejects the settings, the valid ones are used with a warning. This raises
    :class:`ConfigError` instead if a problem concerns a setting that the tool ``uses``, if the
    file cannot be read as settings, or with ``strict``.
    """
    if file == "":
        raise ConfigError("--config needs the name of a file")
    reader = Reader()
    try:
        given = _read_sources(reader, {}, environment, file)
    except ConfigError as error:
        raise ConfigError(f"{REJECTED}: {error}") from None
    loaded = _assemble(reader, given, sees_all_users=False)
    if not loaded.problems:
        return loaded
    if strict or any(key in uses for problem in loaded.problems for key in problem.keys):
        raise ConfigError(f"{REJECTED}: {_format_problems(loaded.problems)}")
    warning = (
        f"{REJECTED}, so only its valid settings are used: {_format_problems(loaded.problems)}"
    )
    return replace(loaded, warnings=(warning, *loaded.warnings))


def read_valid_settings(file: str) -> dict[str, Any]:
    """Return the settings that are valid on their own, from a file that :func:`load` may reject.

    Raises :class:`ConfigError` if the file is not a mapping of settings.
    """
    return {key: given.value for key, given in Reader().read_file(file).items()}


def _refuse_problems(loaded: LoadedConfig) -> LoadedConfig:
    if loaded.problems:
        raise ConfigError(_format_problems(loaded.problems))
    return loaded


def _format_problems(problems: Sequence[Problem]) -> str:
    if len(problems) == 1:
        return problems[0].message
    return "\n- ".join([f"there are {len(problems)} problems:", *(it.message for it in problems)])


# -- the sources together ------------------------------------------------------------------


def _read_sources(
    reader: Reader, options: Mapping[str, str], environment: Mapping[str, str], file: str | None
) -> dict[str, Given]:
    """Return the value of each setting that a source sets, and note where they conflict."""
    from_options = reader.read_options(options)
    from_file = reader.read_file(file) if file else {}
    from_variables = reader.read_variables(environment)
    for key, variable in from_variables.items():
        # An image sets variables that its user may never see.
        if key in from_file and access.opens_access(key, from_file[key].value, variable.value):
            reader.problems.append(_describe_conflict(key, variable, [from_file[key]]))
    given = from_options | from_file | from_variables
    for key, option in from_options.items():
        if not _means_the_same(key, option, given[key]):
            others = [source[key] for source in (from_variables, from_file) if key in source]
            rivals = [other for other in others if not _means_the_same(key, option, other)]
            reader.problems.append(_describe_conflict(key, option, rivals))
    return given


def _means_the_same(key: str, first: Given, second: Given) -> bool:
    if key in PATHS and first.value and second.value:
        with suppress(OSError):  # at a reload, the working directory can have been removed
            return bool(os.path.realpath(first.value) == os.path.realpath(second.value))
    return bool(first.value == second.value)


def _describe_conflict(key: str, first: Given, rivals: Sequence[Given]) -> Problem:
    def state(given: Given) -> str:
        shown = str(given.value).lower() if isinstance(given.value, bool) else repr(given.value)
        return f"the {given.source} says {REDACTED if key == 'sasl_users' else shown}"

    def withdraw(given: Given) -> str:
        if given.source.startswith("file"):
            # A service that shares the file would start without its data if log_dir were removed.
            return f"use a copy of the file without {key}"
        if given.source.startswith("variable"):
            return f"make the {given.source} empty"  # a container cannot unset that of its image
        return "leave out the option"

    return Problem(
        f"{key}: {state(first)}, but {' and '.join(map(state, rivals))}. Make them agree, or "
        f"{withdraw(first)}, or {' and '.join(map(withdraw, rivals))}",
        (key,),
    )


# -- the settings together -----------------------------------------------------------------


def _assemble(
    reader: Reader, given: Mapping[str, Given], *, sees_all_users: bool = True
) -> LoadedConfig:
    """Build the configuration. A tool cannot see the users in the broker's ``SASL_USERS``."""
    values = {key: it.value for key, it in given.items()}
    sources = dict.fromkeys(SETTINGS, "default") | {key: it.source for key, it in given.items()}
    for switch, cause in access.find_implied_switches(values).items():
        values[switch], sources[switch] = True, sources[cause]
    config = _reconcile(Config(**values))
    mismatches = [
        *_check_access(config, sources, sees_all_users=sees_all_users),
        *_check_ports(config),
    ]
    # A setting with a problem has its default now, so what follows from that is no news.
    unknown = {key for problem in reader.problems for key in problem.keys}
    problems = [*reader.problems, *(it for it in mismatches if unknown.isdisjoint(it.keys))]
    return LoadedConfig(config, frozendict(sources), tuple(reader.warnings), tuple(problems))


def _reconcile(config: Config) -> Config:
    """Lower the settings that other settings limit."""
    session_timeout_ms = config.consumer_session_timeout_ms
    check_interval_ms = config.consumer_heartbeat_check_ms
    if check_interval_ms >= session_timeout_ms:
        config = replace(config, consumer_heartbeat_check_ms=max(session_timeout_ms // 2, 1))
    # Streams must leave 16 connections for other requests.
    streams = min(config.max_stream_connections, max(config.max_client_connections - 16, 1))
    return replace(config, max_stream_connections=streams)


def _check_access(
    config: Config, sources: Mapping[str, str], *, sees_all_users: bool
) -> Iterator[Problem]:
    if sources["enable_sasl"] == "default" and not access.is_loopback(config.host):
        message = (
            f"other machines can reach host {config.host!r} ({sources['host']}), and could read "
            "and delete all data. Either require logins with sasl_users (variable SASL_USERS), or "
            "admit everybody with `enable_sasl: false` (variable ENABLE_SASL=false)"
        )
        if not sees_all_users:
            message += ". If the broker has one of these variables, set enable_sasl in the file too"
        yield Problem(message, ("host", "enable_sasl", "sasl_users"))
    if sees_all_users and config.enable_sasl and not config.sasl_users:
        message = "enable_sasl needs at least one user in sasl_users"
        yield Problem(message, ("enable_sasl", "sasl_users"))
    for name, count in Counter(user.principal for user in config.sasl_users).items():
        if count > 1:
            yield Problem(f"sasl_users has the principal {name!r} twice", ("sasl_users",))
    if config.use_tls and not (config.tls_cert_path and config.tls_key_path):
        message = "TLS needs both tls_cert_path and tls_key_path; set them, or `use_tls: false`"
        yield Problem(message, ("use_tls", "tls_cert_path", "tls_key_path"))


def _check_ports(config: Config) -> Iterator[Problem]:
    listening = ["broker_port", "health_check_port"]
    if config.enable_exporter:
        listening.append("exporter_port")
    key_by_port: dict[int, str] = {}
    for key in listening:
        port = getattr(config, key)
        if (other := key_by_port.setdefault(port, key)) != key:
            yield Problem(f"{other} and {key} are both {port}", (other, key))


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
