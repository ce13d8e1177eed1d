"""Find the setting that an unknown key or environment variable was meant to be.

Source: docs/spec/broker.md, section 6.1.
"""

import re
from difflib import get_close_matches
from typing import Final

from cursus.settings.table import VARIABLES


def _switch_pattern(feature: str) -> str:
    """Return a pattern for the usual names of a switch that turns ``feature`` on."""
    return f"(ENABLED?|USE|REQUIRE)_({feature})|({feature})_(ENABLED?|REQUIRED)"


#: What other programs call a setting, by its key. These names are too different to be found as
#: typing errors.
_OTHER_NAMES: Final = {
    key: re.compile(f"(CURSUS_|BROKER_)?({names})")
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
    """Return the key of the setting that an unknown variable clearly means.

    The environment is shared with other programs, so a mere resemblance is not enough. A name
    that begins differently, such as ``KAFKA_LOG_RETENTION_HOURS``, belongs to one of them.
    """
    if key := find_by_other_name(name):
        return key
    name = name.removeprefix("CURSUS_")
    candidates = [variable for variable in VARIABLES if variable[:3] == name[:3]]
    similar = get_close_matches(name, candidates, n=1, cutoff=0.9)
    return VARIABLES[similar[0]].key if similar else None
