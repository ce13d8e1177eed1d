"""Create, empty and remove the directory of a topic.

``manifest_store`` decides when to do this. The *intent* is a file that announces the truncation of
a topic, so that a startup can continue it. The order of the steps ensures that the next startup can
handle the state after a crash::

    make       create the directory, sync log_dir, create empty logs, sync the directory
    empty      remove the logs, sync, remove everything else, sync
    intent     write and sync .cursus_lifecycle_epoch.tmp, sync the directory

At startup, the broker does not treat a directory without logs as a topic. Links are not followed.

A topic is *declared* if the manifest lists it. Its *lifecycle epoch* grows with each truncation,
and the *lifecycle marker* is the file that stores this number. *Derived* files, such as indexes,
can be rebuilt from the logs.

Source: docs/spec/manifest.md, sections 1, 4.1, 4.3 and 5.1 to 5.4; docs/spec/README.md, decision
33.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from cursus import layout
from cursus.catalogue.findings import FormatError
from cursus.formats.metadata import checkpoints
from cursus.layout import FileKind
from cursus.replay.survey.topics import is_leftover
from cursus.storage.disk.durable import FileSystem, FileType, discard, write_new
from cursus.storage.errors import StoreError, reason


class TopicDirectories:
    """The directories of topics below ``log_dir``. Every method can raise ``OSError``."""

    def __init__(self, files: FileSystem, log_dir: str) -> None:
        self._files = files
        self._log_dir = log_dir

    def sync(self, topic: str) -> None:
        """Make the names in the directory of a topic durable."""
        self._files.sync_directory(self._path(topic))

    # -- creating ----------------------------------------------------------------------

    @contextmanager
    def creating_logs(self, topic: str, partitions: range, *, new: bool) -> Iterator[None]:
        """Create empty logs for new partitions. They are durable inside the ``with`` block.

        ``new`` means that the topic is not declared yet. If the block raises an exception, the new
        logs are removed. Raises :class:`StoreError` with ``topic_storage_without_definition`` if
        the directory contains other data, and with ``topic_storage_write_failed`` if the operating
        system reports an error.
        """
        created: list[str] = []
        try:
            self._create_logs(topic, partitions, created, new=new)
            yield
        except (OSError, StoreError, FormatError) as error:
            self._remove_created(created)
            if not isinstance(error, OSError):
                raise
            raise StoreError(
                "topic_storage_write_failed",
                f"the storage of the topic could not be made: {reason(error)}",
                path=topic,
            ) from error

    def _create_logs(self, topic: str, partitions: range, created: list[str], *, new: bool) -> None:
        """Create the directory and the empty logs, and add each new path to ``created``."""
        if not partitions:
            return
        directory = self._path(topic)
        status = self._files.status(directory)
        if status is None:
            self._files.make_directory(directory)
            created.append(directory)
        elif status.type != "directory":
            raise StoreError(
                "topic_storage_without_definition",
                f'the entry for topic "{topic}" is a {status.type}, not a directory',
                path=topic,
            )
        else:
            self._clear_leftovers(topic, None if new else partitions)
        # Sync even if the directory exists, because the process that created the directory may have
        # been killed before it synced the directory.
        self._files.sync_directory(self._log_dir)
        for partition in partitions:
            path = os.path.join(directory, layout.segment_log(partition, 0))
            self._files.create(path).close()
            created.append(path)
        self._files.sync_directory(directory)

    def _remove_created(self, created: list[str]) -> None:
        """Remove the paths that a failed request has created. Ignore errors."""
        for path in reversed(created):
            with suppress(OSError):
                self._remove(path)
        for directory in dict.fromkeys(os.path.dirname(path) for path in created):
            with suppress(OSError):
                self._files.sync_directory(directory)

    def _clear_leftovers(self, topic: str, partitions: range | None) -> None:
        """Remove the files that remain after an unfinished deletion.

        ``partitions`` limits this to the given partitions. Only derived files, temporary files,
        locks, and the marker of an undeclared topic are removed. If there is any other file, this
        raises :class:`StoreError` and removes nothing.
        """
        directory = self._path(topic)
        removable = []
        for entry in self._files.list_directory(directory):
            path = os.path.join(directory, entry)
            status = self._files.status(path)
            file_type = status.type if status is not None else "other"
            classified = layout.classify((topic, entry), directory=file_type == "directory")
            if partitions is not None and classified.partition not in partitions:
                continue
            if not self._is_leftover(topic, entry, classified.kind, file_type):
                raise StoreError(
                    "topic_storage_without_definition",
                    f'"{topic}/{entry}" already exists, and no topic declares it',
                    path=layout.topic_file(topic, entry),
                )
            removable.append(path)
        for path in removable:
            self._remove(path)

    def _is_leftover(self, topic: str, entry: str, kind: FileKind, file_type: FileType) -> bool:
        """Is this entry of the topic safe to remove, because it holds no data?"""
        if kind is not FileKind.AGGREGATE_DIRECTORY:
            return is_leftover(kind, file_type)
        children = self._files.list_directory(os.path.join(self._path(topic), entry))
        kinds = (layout.classify((topic, entry, file), directory=False).kind for file in children)
        return is_leftover(kind, file_type, kinds)

    # -- removing ----------------------------------------------------------------------

    def remove(self, topic: str) -> bool:
        """Remove the directory of a topic durably. Return False if the path is not a directory."""
        directory = self._path(topic)
        status = self._files.status(directory)
        if status is None:
            return True
        if status.type != "directory":
            return False  # the broker did not create this file or link
        self._empty(directory)
        self._files.remove_directory(directory)
        self._files.sync_directory(self._log_dir)
        return True

    def _empty(self, directory: str, *, keep: str | None = None) -> None:
        """Remove everything in a directory, logs first, and sync it.

        After the first sync, a crash no longer leaves undeclared logs.
        """
        entries = [entry for entry in self._files.list_directory(directory) if entry != keep]
        logs = [entry for entry in entries if layout.is_log_name(entry)]
        for entry in logs:
            self._remove(os.path.join(directory, entry))
        if logs:
            self._files.sync_directory(directory)
        for entry in entries:
            if not layout.is_log_name(entry):
                self._remove(os.path.join(directory, entry))
        if len(entries) > len(logs):
            self._files.sync_directory(directory)

    def _remove(self, path: str) -> None:
        """Remove an entry and everything below it."""
        pending = [path]
        while pending:
            last = pending[-1]
            status = self._files.status(last)
            if status is None:
                pending.pop()
            elif status.type != "directory":
                self._files.unlink(last)
                pending.pop()
            elif children := self._files.list_directory(last):
                pending.extend(os.path.join(last, entry) for entry in children)
            else:
                self._files.remove_directory(last)
                pending.pop()

    # -- truncation --------------------------------------------------------------------

    def write_intent(self, topic: str, epoch: int) -> None:
        """Write the intent of a truncation durably.

        ``epoch`` is the next lifecycle epoch of the topic.
        """
        directory = self._path(topic)
        if self._files.status(directory) is None:
            self._files.make_directory(directory)
            self._files.sync_directory(self._log_dir)
        write_new(self._files, self._intent_path(topic), checkpoints.encode_lifecycle_epoch(epoch))
        self._files.sync_directory(directory)

    def forget_intent(self, topic: str) -> None:
        """Remove the intent file of a truncation that was not recorded in the manifest."""
        discard(self._files, self._intent_path(topic))

    def reset_logs(self, topic: str, epoch: int, partitions: int) -> None:
        """Delete all files of a topic that is being truncated, and create new empty logs.

        The intent file remains until :meth:`finish_truncation`, so that the next startup can
        continue the truncation.
        """
        if not self._has_intent(topic, epoch):
            # An earlier attempt failed after it renamed the intent file. Write the intent again.
            self.write_intent(topic, epoch)
        directory = self._path(topic)
        self._empty(directory, keep=layout.LIFECYCLE_EPOCH_TEMP)
        # The removal of the old logs is durable before new logs with the same names are created.
        for partition in range(partitions):
            path = os.path.join(directory, layout.segment_log(partition, 0))
            self._files.create(path).close()
        self._files.sync_directory(directory)

    def finish_truncation(self, topic: str) -> None:
        """Complete the truncation: rename the intent to the lifecycle marker."""
        marker = os.path.join(self._path(topic), layout.LIFECYCLE_EPOCH)
        self._files.rename(self._intent_path(topic), marker)
        self._files.sync_directory(self._path(topic))

    def _has_intent(self, topic: str, epoch: int) -> bool:
        path = self._intent_path(topic)
        if self._files.status(path) is None:
            return False
        wanted = checkpoints.encode_lifecycle_epoch(epoch)
        with self._files.open_read(path) as file:
            return file.pread(len(wanted) + 1, 0) == wanted

    def _intent_path(self, topic: str) -> str:
        return os.path.join(self._path(topic), layout.LIFECYCLE_EPOCH_TEMP)

    def _path(self, topic: str) -> str:
        return os.path.join(self._log_dir, topic)
