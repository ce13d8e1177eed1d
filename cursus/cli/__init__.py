"""The command-line programs, which call the library."""

import cursus.compatibility  # noqa: F401  # finds the modules that this package once had
