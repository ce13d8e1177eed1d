"""Read a log directory without changing it."""

import cursus.compatibility  # noqa: F401  # finds the modules that this package once had
