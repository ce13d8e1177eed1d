"""The runtime of a broker, and the operations on its open storage."""

import cursus.compatibility  # noqa: F401  # finds the modules that this package once had
from cursus.system import require_unix

require_unix("the storage engine", ImportError)
