"""Load what Python and the libraries would otherwise import in the middle of an update.

By then the command has left root, and may be unable to read their files. It also runs for weeks,
during which another version of a library can be installed.
"""

import encodings.ascii  # noqa: F401 - for ``find_lock_holder``

import numpy.ma  # noqa: F401 - for ``np.isin`` and ``np.unique`` in the startup check

from cursus.console.terminal import display_width


def load_late_modules() -> None:
    """Load the modules that an import statement cannot name."""
    display_width("\N{HIRAGANA LETTER A}")  # Rich's table of wide characters, to wrap a message
