"""The released import path of :mod:`cursus.settings.table`."""

from cursus.settings.table import (
    ALIASES,
    COMPRESSIONS,
    LOG_LEVELS,
    SETTINGS,
    VARIABLES_WITHOUT_EFFECT,
    WITHOUT_EFFECT,
    Config,
    Correction,
    Setting,
    StaticGroup,
    User,
)

__all__ = [
    "ALIASES",
    "COMPRESSIONS",
    "LOG_LEVELS",
    "SETTINGS",
    "VARIABLES_WITHOUT_EFFECT",
    "WITHOUT_EFFECT",
    "Config",
    "Correction",
    "Setting",
    "StaticGroup",
    "User",
]
