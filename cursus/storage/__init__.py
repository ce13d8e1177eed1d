"""The files of a log directory as the storage engine writes them: logs, journal and manifest."""

from cursus.system import require_unix

require_unix("the storage engine", ImportError)
