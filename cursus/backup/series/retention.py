"""Remember the broker's retention with each good backup, because no file of a log directory has it.

If records expire in the morning and the retention is raised at noon, the night's settings cannot
explain why they are gone. So a comparison assumes the strictest limits since its backup was made.
"""

from collections.abc import Iterable, Mapping
from typing import Any, Final

from cursus.settings.table import DEFAULTS

#: The values of the settings in ``_KEYS``. Only a positive one is a limit.
Limits = dict[str, int]
_KEYS: Final = ("log_retention_hours", "log_retention_bytes")


def select_limits(settings: Mapping[str, Any]) -> Limits:
    """Return the retention limits of a broker with these settings."""
    return {key: settings.get(key, getattr(DEFAULTS, key)) for key in _KEYS}


def find_stricter_limits(settings: Mapping[str, Any], earlier: Iterable[Limits]) -> Limits:
    """Return the lowest ``earlier`` value of each limit that was raised or removed since."""
    present = select_limits(settings)
    history = [present, *earlier]
    stricter = {}
    for key, value in present.items():
        lowest = min((it[key] for it in history if it.get(key, 0) > 0), default=value)
        if lowest != value:
            stricter[key] = lowest
    return stricter
