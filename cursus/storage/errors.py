"""The exceptions of the storage engine. Each has an error code and, if known, a file and position.

A *store* is a class that writes one kind of file, such as a log or the journal.
``cursus.catalogue`` has an entry for each code, so the advice (``action``) is the same in log
lines, responses and pages.

Source: docs/design.md, principle 3; docs/spec/segments.md, sections 8, 11, 15 and 16.
"""

import errno
from typing import Any, Final, cast

from cursus.catalogue import look_up_error

#: Errors that come only from opening a file, and never from a write or an fsync.
DESCRIPTOR_ERRORS: Final = frozenset({errno.EMFILE, errno.ENFILE})
#: Errors by which a disk or its file system says that it cannot deliver stored bytes, unlike a
#: shortage or a denied permission. ext4 and XFS use EBADMSG and EUCLEAN for corrupt metadata.
DISK_ERRORS: Final = frozenset(
    getattr(errno, name)
    for name in ("EIO", "EBADMSG", "EUCLEAN", "ENODATA", "ENXIO", "ENODEV", "EREMOTEIO", "ESTALE")
    if hasattr(errno, name)
)


class StoreError(RuntimeError):
    """A store refused an operation, or the operation failed.

    ``code`` is from the catalogue. ``path`` and ``position`` are the file and the byte position, if
    known. ``detail`` is a dictionary of additional values that programs can use.
    """

    def __init__(
        self,
        code: str,
        message: str | None = None,
        *,
        path: str = "",
        position: int | None = None,
        **detail: object,
    ) -> None:
        entry = look_up_error(code)
        super().__init__(message or entry.meaning)
        self.code = code
        self.message = message or entry.meaning
        self.action = entry.action
        self.path = path
        self.position = position
        self.detail = detail


class WriteRefusedError(StoreError):
    """The store refused a write. It wrote nothing, used no offset, and continues to work."""


class OpenFailedError(WriteRefusedError):
    """The files of a log could not be opened or created. The same job can be run again."""


class WriteFailedError(StoreError):
    """A write, flush or fsync has failed. The store accepts no writes until it is opened again.

    It is unknown whether the data is on disk.
    """


class UnwritableError(WriteFailedError):
    """The store wrote nothing, because an earlier operation failed."""


class StartupSyncError(WriteFailedError):
    """The first sync of a partition's file since startup has failed, which stops the partition.

    An earlier process may have left the file unsynced, and a second attempt would prove nothing.
    """


class ReadError(StoreError):
    """A read failed, because the offset is out of range or the file is damaged."""


class DamagedRecordError(ReadError):
    """A read failed at damaged bytes of a log. The code says what is wrong with them.

    ``detail`` has the ``topic``, ``partition`` and ``offset`` of the record that cannot be served.
    Its ``damaged_offset`` is lower than ``offset`` if the way to that record leads through an
    earlier, unreadable one.
    """

    @property
    def damaged_offset(self) -> int:
        """The offset at which the damage begins."""
        return cast("int", self.detail["damaged_offset"])


class DiskReadError(DamagedRecordError, OSError):
    """The disk cannot read a record. ``detail`` also has the ``errno``.

    It is an ``OSError`` too, because programs catch that for a failing disk.
    """

    def __init__(self, code: str, message: str | None = None, **fields: Any) -> None:
        super().__init__(code, message, **fields)
        self.errno = fields["errno"]

    def __str__(self) -> str:
        return self.message


def make_damage_error(code: str, message: str, **fields: Any) -> DamagedRecordError:
    """Create a :class:`DamagedRecordError`, or a :class:`DiskReadError` if it has an ``errno``."""
    error_type = DiskReadError if "errno" in fields else DamagedRecordError
    return error_type(code, message, **fields)


class RefusedError(StoreError):
    """The store refused to open. No file was changed."""


class FileLostError(OSError):
    """Another program has deleted, moved, replaced or resized a file that is appended to."""

    @classmethod
    def of(cls, path: str) -> FileLostError:
        """Create the error for the file that was at ``path``."""
        return cls(
            f"another program has deleted, moved, replaced or resized {path}; "
            "read the log of the broker before you stop it"
        )


def is_fatal(error: BaseException) -> bool:
    """Does this error stop all writes to a partition, whichever job has raised it?"""
    is_lost = isinstance(error, FileLostError) or isinstance(error.__cause__, FileLostError)
    return is_lost or isinstance(error, StartupSyncError)


def reason(error: OSError) -> str:
    """Return the operating system's message for an error, without its number and path."""
    return error.strerror or str(error)
