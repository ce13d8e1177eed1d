"""Remember the broker's retention with each good backup, because no file of a log directory has it.

If records expire in the morning and the retention is raised at noon, the night's settings cannot
explain why they are gone. So a comparison assumes the strictest limits since its backup was made.

A running broker reports its limits. For a stopped one, only the command's settings have them. A
broker that deletes more than those settings permit may have been started by mistake, so its limit
explains no loss.
"""

import math
from collections.abc import Iterable, Mapping
from typing import Any, Final

from cursus.backup import channel
from cursus.settings.logs import ASSUMED_RETENTION_HOURS
from cursus.settings.table import DEFAULTS

#: The values of the settings in ``_ASSUMED``. Only a positive one is a limit.
Limits = dict[str, int]
_ASSUMED: Final = frozendict(
    log_retention_hours=ASSUMED_RETENTION_HOURS, log_retention_bytes=DEFAULTS.log_retention_bytes
)


def select_limits(settings: Mapping[str, Any]) -> Limits:
    """Return the retention limits that a comparison with these settings applies."""
    return {key: settings.get(key, assumed) for key, assumed in _ASSUMED.items()}


def find_corrections(settings: Mapping[str, Any], reported: channel.Limits | None) -> Limits:
    """Return the limits of a running broker that replace those of these settings."""
    differences = _find_differences(settings, reported)
    return dict(differences.items() - find_excesses(settings, reported).items())


def find_excesses(settings: Mapping[str, Any], reported: channel.Limits | None) -> Limits:
    """Return the limits with which a running broker keeps less than these settings ask for."""
    return {
        key: value
        for key, value in _find_differences(settings, reported).items()
        if key in settings and _amount_kept(value) < _amount_kept(settings[key])
    }


def _find_differences(settings: Mapping[str, Any], reported: channel.Limits | None) -> Limits:
    if reported is None:
        return {}
    actual = {
        "log_retention_hours": int(reported.retention_hours),
        "log_retention_bytes": reported.retention_bytes,
    }
    return dict(actual.items() - select_limits(settings).items())


def _amount_kept(limit: int) -> float:
    return limit if limit > 0 else math.inf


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
