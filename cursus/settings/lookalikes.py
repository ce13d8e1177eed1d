"""Find the setting that an unknown key or environment variable was meant to be.

Source: docs/spec/broker.md, section 6.1.
"""

import re
from difflib import get_close_matches
from typing import Final

from cursus.formats.arguments import to_flag
from cursus.settings.access import is_loopback
from cursus.settings.table import VARIABLES, VARIABLES_WITHOUT_EFFECT, Config

_PREFIX: Final = "(CURSUS_|BROKER_)?"
#: Names that sound like a setting, but do not say which one.
_VAGUE: Final = re.compile("(LOG_)?(RETENTION|CLEANUP)_.*|ADVERTISED_.*")


def _switch_pattern(feature: str) -> str:
    """Return a pattern for the usual names of a switch that turns ``feature`` on."""
    return f"(ENABLED?|USE|REQUIRE)_({feature})|({feature})_(ENABLED?|REQUIRED)"


#: The variables that ask for cluster mode.
CLUSTER_SWITCH: Final = re.compile(f"{_PREFIX}({_switch_pattern('DISTRIBUTION')})")
#: What other programs call a setting, by its key. These names are too different to be found as
#: typing errors.
_OTHER_NAMES: Final = {
    key: re.compile(f"{_PREFIX}({names})")
    for key, names in {
        "use_tls": _switch_pattern("TLS|SSL"),
        "enable_sasl": _switch_pattern("SASL|AUTH|AUTHENTICATION"),
        "host": "BROKER_(BIND_ADDRESS|LISTENERS)",
        "log_retention_hours": "LOG_RETENTION(_(SECONDS?|MINUTES?|DAYS?|TIME))?"
        "|(LOG_)?RETENTION_(MS|HOURS?)",
        "log_retention_bytes": "(LOG_)?RETENTION_BYTES?|LOG_RETENTION_SIZE",
        "log_cleanup_policy": "(LOG_)?CLEANUP_POLICY",
    }.items()
}


def find_by_other_name(name: str) -> str | None:
    """Return the key of the setting that other programs know by this name."""
    words = re.sub(r"\W", "_", name.upper())
    return next((key for key, names in _OTHER_NAMES.items() if names.fullmatch(words)), None)


def find_by_variable(name: str) -> str | None:
    """Return the key of the setting that an unknown variable may mean.

    A name that begins differently, such as ``KAFKA_LOG_RETENTION_HOURS``, is another program's.
    """
    if key := find_by_other_name(name):
        return key
    name = name.removeprefix("CURSUS_")
    candidates = [variable for variable in VARIABLES if variable[:3] == name[:3]]
    similar = get_close_matches(name, candidates, n=1, cutoff=0.9)
    return VARIABLES[similar[0]].key if similar else None


def has_no_effect(name: str) -> bool:
    """Might somebody expect this variable to act on a broker, though it means no single setting?"""
    return name in VARIABLES_WITHOUT_EFFECT or bool(_VAGUE.fullmatch(name))


def is_dangerous_to_ignore(name: str, text: str, config: Config) -> bool:
    """Could ``config`` admit clients or delete records against the wish of an unknown variable?"""
    match key := find_by_other_name(name):
        case "use_tls" | "enable_sasl":
            return not getattr(config, key) and to_flag(text) is not False
        case "host":
            return is_loopback(text) and not is_loopback(config.host)
        case "log_retention_hours" | "log_retention_bytes":
            return bool(getattr(config, key) > 0)
        case "log_cleanup_policy":
            return text != config.log_cleanup_policy
        case _:
            return False
