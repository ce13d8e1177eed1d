"""Tell the operator when a failed sync needs more than a restart of the broker.

After a failed fsync, Linux can mark the pages as clean and keep them readable. The next broker
would find them, its own fsync would succeed, and it would build on bytes that are not on the disk.
So ``AppendFile`` removes what it has appended since its last good sync. That is not enough if

* the removal fails too,
* the bytes are from an earlier process, which may have acknowledged them, or
* the sync was that of a directory.

Such a path is *unsafe*. Only a reboot is sure to make the kernel show what the disk really has. An
unmount is not, because another mount of the volume, as in a container, keeps the pages.

Source: docs/spec/broker.md, section 9.1.
"""

import errno
import logging
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from cursus.console.display import safe_text
from cursus.storage.errors import reason

REBOOT_ADVICE: Final = (
    "Stop the broker and check the disk. Before you start the broker again, reboot the machine. "
    "A restart alone can lose acknowledged records."
)
#: A sync with one of these errors has not begun to write, so the kernel has dropped nothing.
_NOT_ATTEMPTED: Final = frozenset({errno.EINVAL, errno.ENOTSUP, errno.EMFILE, errno.ENFILE})
_logger = logging.getLogger("cursus.storage.failed_syncs")


class SyncFailedError(OSError):
    """The sync of ``path`` has failed. ``is_unsafe`` is True if unsynced changes remain in it."""

    path = ""
    is_unsafe = True

    @classmethod
    def of(cls, error: OSError, path: str, *, is_unsafe: bool) -> SyncFailedError:
        """Create the error with the number and the message of the operating system's ``error``."""
        failure = cls(*error.args)
        if error.filename is not None:
            failure.filename = error.filename
        failure.path, failure.is_unsafe = path, is_unsafe
        return failure


@contextmanager
def as_directory_failure(path: str) -> Iterator[None]:
    """Turn the error of a directory's sync into :class:`SyncFailedError`."""
    try:
        yield
    except OSError as error:
        if error.errno in _NOT_ATTEMPTED:
            raise
        raise SyncFailedError.of(error, path, is_unsafe=True) from error


def find_failed_sync(error: BaseException | None) -> SyncFailedError | None:
    """Return the failed sync that is ``error`` or has caused it."""
    while error is not None and not isinstance(error, SyncFailedError):
        error = error.__cause__
    return error


class UnsafePaths:
    """The unsafe files and directories of one engine. Any thread may call any method."""

    def __init__(self) -> None:
        self._paths: set[str] = set()

    @property
    def count(self) -> int:
        """The number of unsafe paths."""
        return len(self._paths)

    def add(self, failure: SyncFailedError) -> None:
        """Count the path of a failed sync as unsafe, and log the advice once."""
        if failure.path not in self._paths:
            self._paths.add(failure.path)
            _logger.error(
                "%s could not be synced (%s), so it may show data that is not on the disk. %s",
                safe_text(failure.path),
                reason(failure),
                REBOOT_ADVICE,
            )

    def add_if_unsafe(self, error: BaseException) -> None:
        """Call :meth:`add` if ``error`` comes from a sync that has left unsynced changes."""
        failure = find_failed_sync(error)
        if failure is not None and failure.is_unsafe:
            self.add(failure)

    def mark_repaired(self, path: str) -> None:
        """Withdraw the advice for a file whose unsynced bytes a later attempt has removed."""
        if path in self._paths:
            self._paths.discard(path)
            _logger.warning(
                "the broker has removed the unsynced data from %s, so the earlier advice about "
                "this file no longer applies",
                safe_text(path),
            )
