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

    Only :func:`load_to_predict` returns one that has ``problems``. The fields after that matter
    only if the file is upstream's; see :class:`Reader`.
    """

    config: Config
    sources: Mapping[str, str]
    warnings: tuple[str, ...] = ()
    problems: tuple[Problem, ...] = ()
    unused_names: tuple[str, ...] = ()
    retention_time: bool = False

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
    return refuse_problems(_assemble(reader, given))


def load_arguments(arguments: Mapping[str, object]) -> Config:
    """Load settings that a program gives by their keys. Raises :class:`ConfigError`."""
    reader = Reader()
    return refuse_problems(_assemble(reader, reader.read_arguments(arguments))).config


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
        raise _build_error(loaded.problems, prefix=f"{REJECTED}: ")
    messages = (problem.message for problem in loaded.problems)
    result = f"{REJECTED}, so only its valid settings are used"
    return replace(loaded, warnings=(*messages, result, *loaded.warnings))


def read_valid_settings(file: str) -> dict[str, Any]:
    """Return the settings that are valid on their own, from a file that :func:`load` may reject.

    Raises :class:`ConfigError` if the file is not a mapping of settings.
    """
    return {key: given.value for key, given in Reader().read_file(file).items()}


def refuse_problems(loaded: LoadedConfig, prefix: str = "") -> LoadedConfig:
    """Return ``loaded``, or raise a :class:`ConfigError` with all its problems."""
    if loaded.problems:
        raise _build_error(loaded.problems, prefix)
    return loaded


def _build_error(problems: Sequence[Problem], prefix: str = "") -> ConfigError:
    if len(problems) == 1:
        return ConfigError(prefix + problems[0].message)
    heading = f"{prefix}there are {len(problems)} problems:"
    return ConfigError(heading, *(problem.message for problem in problems))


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
    reported = {key for problem in reader.problems for key in problem.keys}
    for problem in (
        *_check_switches(given, (from_options, from_file, from_variables)),
        *_check_empty_protections(given),
    ):
        if reported.isdisjoint(problem.keys):
            reader.problems.append(problem)
    return given


def _check_switches(
    given: Mapping[str, Given], sources: Sequence[Mapping[str, Given]]
) -> Iterator[Problem]:
    """Only the source that has the users or the certificate can leave them unused."""
    for source in sources:
        values = {key: it.value for key, it in source.items()}
        for switch, cause in access.find_implied_switches(values).items():
            if switch not in given or given[switch].value:
                continue
            off = [other[switch] for other in sources if switch in other]
            yield Problem(
                f"{switch}: {_state(switch, off)}, but the {source[cause].source} sets {cause}, "
                f"which turns it on. To keep the protection, {_withdraw(switch, off)}. "
                f"To give it up, set {switch} to false in the same place as {cause}",
                (switch,),
            )


def _check_empty_protections(given: Mapping[str, Given]) -> Iterator[Problem]:
    """A failed template or an unset shell variable must not leave logins or TLS off."""
    for key, switch in access.SWITCHES.items():
        if key in given and not given[key].value and switch not in given:
            yield Problem(
                f"{key} is empty ({given[key].source}). Give it a value, or write "
                f"`{switch}: false` to run without this protection",
                (key, switch),
            )


def _means_the_same(key: str, first: Given, second: Given) -> bool:
    if key in PATHS and first.value and second.value:
        with suppress(OSError):  # at a reload, the working directory can have been removed
            return bool(os.path.realpath(first.value) == os.path.realpath(second.value))
    return bool(first.value == second.value)


def _describe_conflict(key: str, first: Given, rivals: Sequence[Given]) -> Problem:
    without_first, without_rivals = _withdraw(key, [first]), _withdraw(key, rivals)
    protect = "To keep the protection, {}. To give it up, make them agree"
    if any(access.opens_access(key, rival.value, first.value) for rival in rivals):
        advice = protect.format(without_first)
    elif any(access.opens_access(key, first.value, rival.value) for rival in rivals):
        advice = protect.format(without_rivals)
    else:
        advice = f"Make them agree, or {without_first}, or {without_rivals}"
    return Problem(f"{key}: {_state(key, [first])}, but {_state(key, rivals)}. {advice}", (key,))


def _state(key: str, sources: Sequence[Given]) -> str:
    """Say which value each of the sources has for a setting."""

    def show(value: object) -> str:
        if key == "sasl_users":
            return REDACTED
        return str(value).lower() if isinstance(value, bool) else repr(value)

    return " and ".join(f"the {it.source} says {show(it.value)}" for it in sources)


def _withdraw(key: str, sources: Sequence[Given]) -> str:
    """Say how to take a setting out of each of the sources."""

    def advise(source: str) -> str:
        if source.startswith("file"):
            # A service that shares the file would start without its data if log_dir were removed.
            return f"use a copy of the file without {key}"
        if source.startswith("variable"):
            return f"make the {source} empty"  # a container cannot unset that of its image
        return "leave out the option"

    return " and ".join(advise(it.source) for it in sources)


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
    reader.judge_unknown_variables(config)
    mismatches = [
        *_check_access(config, sources, sees_all_users=sees_all_users),
        *_check_ports(config),
    ]
    # A setting with a problem has its default now, so what follows from that is no news.
    unknown = {key for problem in reader.problems for key in problem.keys}
    problems = [*reader.problems, *(it for it in mismatches if unknown.isdisjoint(it.keys))]
    return LoadedConfig(
        config,
        frozendict(sources),
        tuple(reader.warnings),
        tuple(problems),
        tuple(reader.unused_names),
        reader.retention_time,
    )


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
