"""Judge environment variables that are no settings, but look like them.

The environment is shared with other programs, so only a whole name counts. Kubernetes, for example,
sets ``LOG_RETENTION_PORT`` for a service named ``log-retention``.

Source: docs/spec/README.md, decision 88.
"""

from __future__ import annotations

import re
from typing import Final

from cursus.settings.table import VARIABLES_WITHOUT_EFFECT, Config, ConfigError
from cursus.settings.values import boolean

_VAGUE: Final = re.compile(r"(LOG_)?(RETENTION|CLEANUP)_.*|ADVERTISED_.*")


def _switch(what: str) -> str:
    return f"(ENABLED?|USE|REQUIRE)_({what})|({what})_(ENABLED?|REQUIRED)"


#: Names that clearly mean a guard of data or access, by the variable that the broker reads.
_MEANT: Final = {
    variable: re.compile(f"(CURSUS_|BROKER_)?({names})")
    for variable, names in {
        "USE_TLS": _switch("TLS|SSL"),
        "ENABLE_SASL": _switch("SASL|AUTH|AUTHENTICATION"),
        "ENABLE_DISTRIBUTION": _switch("DISTRIBUTION"),
        "LOG_RETENTION_HOURS": "LOG_RETENTION(_(SECONDS?|MINUTES?|DAYS?|TIME))?"
        "|(LOG_)?RETENTION_(MS|HOURS?)",
        "LOG_RETENTION_BYTES": "(LOG_)?RETENTION_BYTES?|LOG_RETENTION_SIZE",
        "LOG_CLEANUP_POLICY": "(LOG_)?CLEANUP_POLICY",
    }.items()
}


def warning(name: str, text: str, config: Config) -> str | None:
    """Return the warning for a variable that the broker does not read, if it deserves one.

    Raises :class:`ConfigError` if ignoring the variable could delete data or open access.
    """
    meant = next((key for key, names in _MEANT.items() if names.fullmatch(name.upper())), None)
    if meant is not None and not _is_harmless(meant, text, config):
        advice = f"use {meant}" if meant != "ENABLE_DISTRIBUTION" else "there is no cluster mode"
        raise ConfigError(
            f"{name} is not a setting, and ignoring it could delete data or open access; "
            f"unset it; {advice}"
        )
    if meant is not None or name in VARIABLES_WITHOUT_EFFECT or _VAGUE.fullmatch(name):
        return f"{name} has no effect in this broker"
    return None


def _is_harmless(meant: str, text: str, config: Config) -> bool:
    """Is the broker at least as careful as the variable asks?"""
    if meant == "LOG_RETENTION_HOURS":
        return config.log_retention_hours < 0
    if meant == "LOG_RETENTION_BYTES":
        return config.log_retention_bytes <= 0 and config.log_retention_hours < 0
    if meant == "LOG_CLEANUP_POLICY":
        return text == config.log_cleanup_policy
    if {"USE_TLS": config.use_tls, "ENABLE_SASL": config.enable_sasl}.get(meant):
        return True
    try:
        return not boolean(text)
    except ConfigError:
        return False
