"""Notice that another program has deleted, replaced, resized or linked a file that is appended to.

Writes and fsyncs of a deleted file succeed, but its data vanishes when it is closed. So each active
log, the journal and each snapshot file has a :class:`FileGuard`, which its store asks between an
fsync and the acknowledgement, and before it closes the file. The upkeep asks about idle files.

A file is *lost* if its name no longer leads to it:

* An open file is recognised by its inode. The link count would not do: some file systems have none,
  NFS renames a deleted file that is open, and a backup with hard links keeps the count above 0.
* A closed file is recognised by its size, because many shares give it a new inode number.

An open file is also lost if its size has changed. The ``lstat`` that checks its name shows that
too, and whether it has got a hard link (``in_place``).

A lost file stays lost until a restart. If it is open, the guard keeps it open until then, because
that may be the last copy, and passes it to ``rescue``.

Source: docs/spec/broker.md, section 9.4.
"""

from collections.abc import Callable
from contextlib import suppress

from cursus.storage.disk.durable import FileLinkedError, WritableFile, follow_end
from cursus.storage.disk.open_file import OpenFile
from cursus.storage.disk.rescue import Rescue, Rescuer
from cursus.storage.errors import FileLostError


class FileGuard:
    """Watches the name of one file. Only :meth:`is_suspect` may run beside a job of its store.

    ``size`` is the acknowledged size, or ``None`` if the file need not exist yet. ``leave_traces``
    writes what a later startup check needs to see the loss.
    """

    def __init__(
        self,
        rescuer: Rescuer,
        path: str,
        size: int | None = None,
        leave_traces: Callable[[], None] = lambda: None,
    ) -> None:
        self.path = path
        self.size = size
        self._rescuer = rescuer
        self._leave_traces = leave_traces
        self._file: WritableFile | None = None
        #: The same file, unless it is from a file system of the program, without descriptors.
        self._open_file: OpenFile | None = None
        #: A failed write can leave bytes after ``size``, which the store removes later.
        self._may_be_longer = False
        self._rescue: Rescue | None = None
        self.is_lost = False

    @property
    def is_open(self) -> bool:
        """Is the file open?"""
        return self._file is not None

    def watch(self, file: WritableFile, path: str, size: int) -> None:
        """Watch a file that the store has just opened, instead of the previous one."""
        self._file, self.path, self.size = file, path, size
        self._open_file = OpenFile.of(file, path, self._rescuer.base_directory)
        if self._open_file is not None:
            follow_end(file)

    def confirm_synced(self) -> None:
        """Permit the store to acknowledge what it has synced. Raises :class:`FileLostError`.

        Raises :class:`FileLinkedError` after it has taken the new bytes back from a file with a
        hard link. The store can then open the file again, which separates it, and repeat the write.
        """
        file, open_file = self._file, self._open_file
        assert file is not None
        # Every write comes here, so the usual case saves the calls of a full check.
        if self.is_lost or open_file is None or not open_file.is_untouched(file.size):
            self.check()
            if open_file is not None:
                self._check_size_and_links(file, open_file)
        self.size = file.size

    def _check_size_and_links(self, file: WritableFile, open_file: OpenFile) -> None:
        status = open_file.read_status()
        if status.st_size != file.size:
            self._begin_rescue()
            raise FileLostError.of(self.path)
        has_appended = file.size != self.size
        if status.st_nlink > 1 and has_appended:
            self._remove_unacknowledged()
            raise FileLinkedError(self.path)

    def check(self) -> None:
        """Raise :class:`FileLostError` if the file is lost. The first time, rescue it."""
        if not self.is_lost:
            if not self.is_suspect():
                return
            self._begin_rescue()
        raise FileLostError.of(self.path)

    def is_suspect(self) -> bool:
        """Does the file seem lost? Beside a job, the store's own changes can be the reason."""
        open_file, size = self._open_file, self.size
        if open_file is not None and open_file.is_recognisable:
            # Surplus bytes can be from a failed write, so only a successful one looks for them.
            return not open_file.has_its_name() or open_file.is_shorter_than(size or 0)
        if size is None or self._rescuer.base_directory.is_left():
            return False
        try:
            status = self._rescuer.fs.status(self.path)
        except OSError as error:  # others, such as a denied permission, prove nothing
            return isinstance(error, NotADirectoryError)
        if status is None or status.size < size:
            return True
        return status.size > size and not (self._may_be_longer or self.is_open)

    def _begin_rescue(self) -> None:
        self.is_lost = True
        size = self.size or 0
        self._rescue = Rescue(self._rescuer, self.path, size, self._open_file, self._leave_traces)
        # As after a failed fsync, a refused request must not come back with the file.
        with suppress(OSError):
            self._remove_unacknowledged()
        self._rescue.attempt(is_last=False)

    def _remove_unacknowledged(self) -> None:
        """Remove what the store has appended after ``size``, but no bytes of another program."""
        file, open_file = self._file, self._open_file
        if file is None or (appended := file.size - (self.size or 0)) <= 0:
            return
        real_size = file.size
        if open_file is not None:
            real_size = open_file.read_status().st_size
            if real_size != file.size and not open_file.ends_with_own_write():
                return
        file.truncate(max(real_size - appended, 0))
        file.fsync()

    def release(self, *, after_failure: bool = False) -> None:
        """Close the file until the store needs it again, unless it is lost."""
        if self._file is not None and not self.is_lost:
            self._may_be_longer = after_failure
            self.abandon_without_writing()

    def close(self) -> None:
        """Close the file for good. If it is lost, first make sure that it has been saved."""
        try:
            if self._file is not None:
                with suppress(FileLostError):
                    self.check()
            if self._rescue is not None and self.is_suspect():  # or it has been moved back
                self._rescue.attempt(is_last=True)
        finally:
            self.abandon_without_writing()

    def abandon_without_writing(self) -> None:
        """Close the file, even if it is lost."""
        file = self._file
        self._file = self._open_file = self._rescue = None
        if file is not None:
            file.close()
