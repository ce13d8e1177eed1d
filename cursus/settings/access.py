"""Who can reach a broker: the rules that keep it closed until its owner opens it.

Source: docs/spec/broker.md, sections 6.4 and 6.5.
"""

import ipaddress
from collections.abc import Mapping
from typing import Any, Final

from cursus.settings.table import EVERY_INTERFACE

#: The settings that turn a protection on, each with the switch of that protection.
SWITCHES: Final = frozendict(
    sasl_users="enable_sasl", tls_key_path="use_tls", tls_cert_path="use_tls"
)


def is_loopback(host: str) -> bool:
    """Can only this machine reach the address? Any name but localhost may resolve to another."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host.lower() == "localhost"


def find_implied_switches(values: Mapping[str, Any]) -> dict[str, str]:
    """Return each switch that is not set, but is on because of another setting, with that key."""
    return {
        switch: key for key, switch in SWITCHES.items() if values.get(key) and switch not in values
    }


def opens_access(key: str, old: Any, new: Any) -> bool:
    """Would the ``new`` value of a setting admit clients that the ``old`` one keeps out?"""
    if key in SWITCHES or key in SWITCHES.values():
        return bool(old and not new)
    if key in {"host", "monitoring_host"}:
        return old != new and old not in EVERY_INTERFACE and not is_loopback(new)
    return False
