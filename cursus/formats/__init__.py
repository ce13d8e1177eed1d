"""Codecs that convert bytes into values and back, with one module for each format.

No codec reads files or uses a clock.
"""

import cursus.compatibility  # noqa: F401  # finds the modules that this package once had
