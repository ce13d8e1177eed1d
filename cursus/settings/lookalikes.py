"""Detect environment variables that look like settings, but that the broker does not read.

``load`` warns about them, or fails if ignoring one could delete data or open access.

The environment is shared with other programs, so only a whole name counts. Kubernetes, for example,
sets ``LOG_RETENTION_PORT`` for a service named ``log-retention``.

Source: docs/spec/README.md, decision 88.
"""

import re
from typing import Final

from cursus.settings.table import VARIABLES_WITHOUT_EFFECT, Config, ConfigError
from cursus.settings.values import parse_boolean

#: Names that resemble settings, but do not clearly mean one. They only get a warning.
_VAGUE: Final = re.compile(r"(LOG_)?(RETENTION|CLEANUP)_.*|ADVERTISED_.*")


def _switch_pattern(feature: str) -> str:
    """Return a pattern for the usual names of a variable that turns ``feature`` on."""
    return f"(ENABLED?|USE|REQUIRE)_({feature})|({feature})_(ENABLED?|REQUIRED)"


#: For each retention or security variable, the misspellings that clearly mean it.
_MISSPELLINGS: Final = {
    variable: re.compile(f"(CURSUS_|BROKER_)?({names})")
    for variable, names in {
        "USE_TLS": _switch_pattern("TLS|SSL"),
        "ENABLE_SASL": _switch_pattern("SASL|AUTH|AUTHENTICATION"),
        "ENABLE_DISTRIBUTION": _switch_pattern("DISTRIBUTION"),
        "LOG_RETENTION_HOURS": "LOG_RETENTION(_(SECONDS?|MINUTES?|DAYS?|TIME))?"
        "|(LOG_)?RETENTION_(MS|HOURS?)",
        "LOG_RETENTION_BYTES": "(LOG_)?RETENTION_BYTES?|LOG_RETENTION_SIZE",
        "LOG_CLEANUP_POLICY": "(LOG_)?CLEANUP_POLICY",
    }.items()
}


def check_variable(name: str, text: str, config: Config) -> str | None:
    """Return the warning for a variable that the broker does not read, if it deserves one.

    Raises :class:`ConfigError` if ignoring the variable could delete data or open access.
    """
    intended_name = next(
        (key for key, names in _MISSPELLINGS.items() if names.fullmatch(name.upper())), None
    )
    if intended_name is not None and not _is_harmless(intended_name, text, config):
        advice = (
            f"use {intended_name}"
            if intended_name != "ENABLE_DISTRIBUTION"
            else "there is no cluster mode"
        )
        raise ConfigError(
            f"{name} is not a setting, and ignoring it could delete data or open access; "
            f"unset it; {advice}"
        )
    if intended_name is not None or name in VARIABLES_WITHOUT_EFFECT or _VAGUE.fullmatch(name):
        return f"{name} has no effect in this broker"
    return None


def _is_harmless(intended_name: str, text: str, config: Config) -> bool:
    """Check whether the configuration is at least as safe as the ignored variable requests."""
    if intended_name == "LOG_RETENTION_HOURS":
        return config.log_retention_hours < 0
    if intended_name == "LOG_RETENTION_BYTES":
        return config.log_retention_bytes <= 0 and config.log_retention_hours < 0
    if intended_name == "LOG_CLEANUP_POLICY":
        return text == config.log_cleanup_policy
    if intended_name == "USE_TLS" and config.use_tls:
        return True
    if intended_name == "ENABLE_SASL" and config.enable_sasl:
        return True
    # The feature is off, so the variable is harmless only if it says "off" too.
    try:
        return not parse_boolean(text)
    except ConfigError:
        return False
