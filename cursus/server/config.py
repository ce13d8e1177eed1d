"""The released import path of :mod:`cursus.settings.load`."""

from cursus.settings.load import REDACTED, Loaded, load, shown
from cursus.settings.table import ConfigError
from cursus.settings.values import PERMISSIONS

__all__ = ["PERMISSIONS", "REDACTED", "ConfigError", "Loaded", "load", "shown"]
