"""Read the values of settings from options, a file, variables or a program, for ``load``.

A mistake does not end the reading, so that the owner of a broker sees all of them at once.

Source: docs/spec/broker.md, sections 6.1 and 6.2.
"""

import os
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from cursus.settings import access, document, keys, lookalikes
from cursus.settings.table import SETTINGS, VARIABLES, Config, ConfigError
from cursus.settings.values import error_context, from_node, from_text, parse_boolean

#: The settings that name a file or a directory.
PATHS: Final = ("log_dir", "tls_cert_path", "tls_key_path", "backup_series_dir")
#: Kubernetes sets BROKER_PORT=tcp://10.0.0.1:9000 for a service named broker.
_SERVICE_LINK: Final = re.compile("(tcp|udp|sctp)://")


class Problem(NamedTuple):
    """A reason why a broker does not start, and the keys of the settings that it concerns."""

    message: str
    keys: tuple[str, ...] = ()


class Given(NamedTuple):
    """A usable value, and its source, such as ``option --port`` or ``file cursus.yaml``."""

    value: Any
    source: str


@dataclass(slots=True)
class Reader:
    """Each ``read_`` method returns the usable values by key, and notes what else it has found."""

    problems: list[Problem] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    #: For a file of upstream Cursus: the keys that are unknown or unusable here, and its setting
    #: ``log_retention_time_enabled``.
    unused_names: list[str] = field(default_factory=list)
    retention_time: bool = False
    _unknown_variables: dict[str, str] = field(default_factory=dict, repr=False)

    def read_options(self, options: Mapping[str, str]) -> dict[str, Given]:
        """Read the text of each option, by the key of its setting."""
        found = {}
        for key, text in options.items():
            source = f"option {SETTINGS[key].flag or key}"
            with self._noting_problem(source, key):
                found[key] = self._accept(key, from_text(SETTINGS[key], text), source)
        return found

    def read_file(self, path: str) -> dict[str, Given]:
        """Read a file. Raises :class:`ConfigError` if it is not a mapping of settings."""
        root = _read_document(path)
        with error_context(path):
            entries = keys.list_entries(root.as_mapping("settings by name"))
        is_empty_on_purpose = root.value == {} or path == os.devnull
        if not entries and not is_empty_on_purpose:
            # This is how a file looks while it is written, and after a failed template or mount.
            advice = "to run with the defaults, pass no file, or write {} into it"
            self.problems.append(Problem(f"{path}: the file has no settings; {advice}"))
        found = {}
        first_names: dict[str, str] = {}
        for name, key, node in entries:
            if key is None:
                self._note_unknown_key(name, node, place=f"{path}: ")
            elif key == keys.NO_EFFECT:
                self.warnings.append(f"{path}: {name} has no effect in this broker")
                if keys.is_retention_time(name):
                    with suppress(ConfigError):
                        self.retention_time = parse_boolean(node.text())
            elif key in first_names:
                message = f"{path}: {key} is set twice, as {first_names[key]} and as {name}"
                self.problems.append(Problem(message, (key,)))
            else:
                first_names[key] = name
                with self._noting_problem(f"{path}: {name}", key):
                    if key == keys.CLUSTER_MODE_KEY:
                        _refuse_cluster(node.text())
                    else:
                        value = from_node(SETTINGS[key], node)
                        found[key] = self._accept(key, value, f"file {path}")
        accepted = {*found, keys.NO_EFFECT, keys.CLUSTER_MODE_KEY}
        self.unused_names += (name for name, key, _ in entries if key not in accepted)
        return found

    def read_variables(self, environment: Mapping[str, str]) -> dict[str, Given]:
        """Read the environment. An empty variable counts as unset."""
        found = {}
        for name, text in sorted(environment.items()):
            if not text or (name.endswith("_PORT") and _SERVICE_LINK.match(text)):
                continue
            source = f"variable {name}"
            if setting := VARIABLES.get(name):
                with self._noting_problem(source, setting.key):
                    value = from_text(setting, text)
                    if setting.key in access.SWITCHES and not value:
                        raise ConfigError(
                            "the value is blank; fill it, or unset it to use a file's"
                        )
                    found[setting.key] = self._accept(setting.key, value, source)
            elif lookalikes.CLUSTER_SWITCH.fullmatch(name.upper()):
                with self._noting_problem(source, keys.CLUSTER_MODE_KEY):
                    _refuse_cluster(text)
            else:
                self._unknown_variables[name] = text
        return found

    def judge_unknown_variables(self, config: Config) -> None:
        """Note the variables that look like settings. ``config`` is the result without them.

        The environment is shared with other programs, so only a danger prevents the start.
        """
        for name, text in self._unknown_variables.items():
            ignored = f"{name} has no effect in this broker"
            if key := lookalikes.find_by_variable(name):
                ignored += f"; did you mean {SETTINGS[key].variable}?"
            if key and lookalikes.is_dangerous_to_ignore(name, text, config):
                danger = "Ignoring it could open access or delete records, so rename or unset it"
                self.problems.append(Problem(f"variable {ignored} {danger}", (key,)))
            elif key or lookalikes.has_no_effect(name):
                self.warnings.append(ignored)

    def read_arguments(self, arguments: Mapping[str, object]) -> dict[str, Given]:
        """Read settings that a program gives by their exact keys, with values as in a file."""
        found = {}
        for key, argument in arguments.items():
            if key not in SETTINGS:
                self._note_unknown_key(key, document.NULL)
                continue
            with self._noting_problem(key, key):
                value = from_node(SETTINGS[key], document.from_python(argument))
                found[key] = self._accept(key, value, f"argument {key}")
        return found

    @contextmanager
    def _noting_problem(self, place: str, key: str) -> Iterator[None]:
        try:
            yield
        except ConfigError as error:
            self.problems.append(Problem(f"{place}: {error}", (key,)))

    def _note_unknown_key(self, name: str, node: document.Node, place: str = "") -> None:
        if node.is_null and re.search("[:=]", name):  # the name includes the value, maybe a token
            problem = Problem(f"{place}a key has no value; write 'name: value', with a space")
        elif key := keys.find_intended(name):
            problem = Problem(f"{place}{name} is not a setting; did you mean {key}?", (key,))
        else:
            advice = "remove it, or look up the name in docs/broker-reference.md"
            problem = Problem(f"{place}{name} is not a setting; {advice}")
        self.problems.append(problem)

    def _accept(self, key: str, value: Any, source: str) -> Given:
        """Return what a parsed value means. Raises :class:`ConfigError` if it is unusable."""
        value = SETTINGS[key].accept(value)
        if key in PATHS and value.startswith("~"):
            if os.path.lexists(value):
                # The data may be in a directory that is literally named ~, and must not seem lost.
                path = os.path.abspath(value)
                self.warnings.append(f"{key}: {path} exists, so ~ is not expanded")
            else:
                value = os.path.expanduser(value)
        return Given(value, source)


def _read_document(path: str) -> document.Node:
    try:
        with error_context(path):
            return document.read(os.path.expanduser(path))
    except FileNotFoundError:
        raise ConfigError(f"configured file {path} does not exist") from None
    except OSError as error:
        raise ConfigError(f"{path} cannot be read: {error.strerror}") from None


def _refuse_cluster(text: str) -> None:
    """Raise :class:`ConfigError` if ``text`` switches cluster mode on."""
    if text and parse_boolean(text):
        raise ConfigError(
            "distribution_not_supported: this broker has no cluster mode; remove the setting"
        )
