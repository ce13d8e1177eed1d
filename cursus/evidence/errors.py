"""The error for a log directory as a whole. Unlike ``directory``, this module needs no NumPy."""


class LogDirectoryError(Exception):
    """The log directory itself cannot be examined or used.

    ``code`` is ``log_dir_blank``, ``log_dir_unreadable`` or ``log_dir_not_real_directory``
    (docs/spec/manifest.md, section 3.2), or else ``log_dir_is_live_copy``. ``target`` is the
    target of a symbolic link.
    """

    def __init__(self, code: str, message: str, target: str = "") -> None:
        super().__init__(message)
        self.code = code
        self.target = target

    def __reduce__(self) -> tuple[type, tuple[str, str, str]]:
        """Let a worker process send the error to its parent."""
        return type(self), (self.code, str(self), self.target)
