"""The arguments of one run of a series, and the broker's settings that follow from them."""

import os
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final

from cursus.console.shell import quote
from cursus.replay.startup_config import STARTUP_KEYS
from cursus.settings.load import LoadedConfig, load_to_predict
from cursus.settings.table import EVERY_INTERFACE, SETTINGS, ConfigError

_HOST_VARIABLE: Final = SETTINGS["host"].variable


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
        """Return the settings on which a broker's startup depends. Raises ``ConfigError``."""
        return _select_settings(self._load()) | {"log_dir": self.log_dir}

    def list_warnings(self) -> tuple[str, ...]:
        """Return the warnings about these settings, or nothing if a backup cannot be checked."""
        with suppress(ConfigError):
            return self._load().warnings
        return ()

    def find_config_for_verdict(self) -> str | None:
        """Return the configuration file, unless a verdict would reject it or get other limits."""
        with suppress(ConfigError):
            from_file = load_to_predict(self.config_file, strict=True)
            log_dir = from_file.explicit.get("log_dir", self.log_dir)
            is_same_directory = os.path.realpath(log_dir) == os.path.realpath(self.log_dir)
            if is_same_directory and _select_settings(from_file) == _select_settings(self._load()):
                return self.config_file
        return None

    def format_repair_command(self) -> str:
        """Return the command that repairs the log directory with the copies in this folder."""
        words = ["cursus repair"]
        configured: Mapping[str, Any] = {}
        if config := self.find_config_for_verdict():
            words.append(f"--config {quote(config)}")
            with suppress(ConfigError):
                configured = load_to_predict(config, strict=True).explicit
        if configured.get("log_dir") != self.log_dir:
            words.append(f"--log-dir {quote(self.log_dir)}")
        if configured.get("backup_series_dir") != self.folder:
            words.append(f"--from {quote(self.folder)}")
        return " ".join([*words, "--execute"])

    def format_new_series_command(self) -> str:
        """Return the command that begins a new series in this folder."""
        config = f" --config {quote(self.config_file)}" if self.config_file else ""
        paths = f"--log-dir {quote(self.log_dir)} --series {quote(self.folder)}"
        return f"cursus backup {paths}{config} --new-series"

    def _load(self) -> LoadedConfig:
        variables = dict(self.environment)
        variables.pop(SETTINGS["log_dir"].variable, None)
        # The image sets this, also for a repair shell that has none of the broker's logins.
        if variables.get(_HOST_VARIABLE) in EVERY_INTERFACE:
            del variables[_HOST_VARIABLE]
        # A mistake in one of these leaves a backup unchecked. Any other only gets a warning.
        return load_to_predict(self.config_file, variables, uses=STARTUP_KEYS)


def _select_settings(loaded: LoadedConfig) -> dict[str, Any]:
    return {key: it for key, it in loaded.explicit.items() if key in STARTUP_KEYS}
