"""The arguments of one run of a series, and the broker's settings that follow from them."""

import os
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final

from cursus.console.shell import quote
from cursus.settings.load import load
from cursus.settings.table import SETTINGS, ConfigError

#: No check needs these settings, and the users have secret tokens.
_OMITTED_KEYS: Final = ("sasl_users", "static_consumer_groups", "backup_series_dir")
_IGNORED_VARIABLES: Final = {SETTINGS[key].variable for key in ("sasl_users", "log_dir")}


@dataclass(frozen=True, slots=True)
class Request:
    """What the user asks for. The paths are absolute."""

    log_dir: str
    folder: str
    keep: int | None = None
    config_file: str | None = None
    new_series: bool = False
    environment: Mapping[str, str] = field(default_factory=dict, repr=False)

    def find_limit(self) -> int | None:
        """Return how many backups to keep, or ``None`` for all. Raises ``ConfigError``."""
        text = self.environment.get("KEEP_BACKUPS", "").strip()
        if self.keep or not text:
            return self.keep
        if not (text.isdecimal() and len(text) < 20 and int(text)):
            raise ConfigError("KEEP_BACKUPS must be a number from 1 up")
        return int(text)

    def load_settings(self) -> dict[str, Any]:
        """Return the settings that the file and the variables set. Raises ``ConfigError``."""
        return self._load(self._variables) | {"log_dir": self.log_dir}

    def list_warnings(self) -> tuple[str, ...]:
        """Return what a broker would log about these settings, or nothing if they are invalid."""
        with suppress(ConfigError):
            return load(
                environment=self._variables, file=self.config_file, needs_users=False
            ).warnings
        return ()

    def has_complete_config_file(self) -> bool:
        """Does the configuration file alone give the same settings?"""
        try:
            return self._load({}) == self.load_settings()
        except ConfigError:
            return False

    def format_new_series_command(self) -> str:
        """Return the command that begins a new series in this folder."""
        config = f" --config {quote(self.config_file)}" if self.config_file else ""
        paths = f"--log-dir {quote(self.log_dir)} --series {quote(self.folder)}"
        return f"cursus backup {paths}{config} --new-series"

    @property
    def _variables(self) -> dict[str, str]:
        return {name: it for name, it in self.environment.items() if name not in _IGNORED_VARIABLES}

    def _load(self, variables: Mapping[str, str]) -> dict[str, Any]:
        loaded = load(environment=variables, file=self.config_file, needs_users=False)
        settings = {key: it for key, it in loaded.explicit.items() if key not in _OMITTED_KEYS}
        if "log_dir" in settings:
            settings["log_dir"] = os.path.normpath(settings["log_dir"])
        return settings
