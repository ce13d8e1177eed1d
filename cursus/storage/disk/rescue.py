"""Save a file that has lost its name while the engine has it open, and log where it is.

``file_guard`` notices the loss. The copy gets a name that no start loads, beside the original::

    orders/partition_0_segment_<base>.log.epoch-1.rescued

So it goes when its topic is deleted or truncated, and cannot return into another life of the topic.
The operator puts it back with the steps of ``inspect-db verdict``. The engine does not, because the
program that has deleted the file may still be at work.

If the copy does not fit, its temporary file stays behind, empty. That *placeholder* marks where a
copy that the operator takes from ``/proc`` belongs.

Source: docs/spec/broker.md, section 9.4.
"""

import logging
import os
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final, Protocol

from cursus import layout
from cursus.console.display import safe_text
from cursus.console.shell import quote
from cursus.layout import FileKind
from cursus.storage.disk.durable import FileSystem, discard, set_permissions
from cursus.storage.disk.free_space import FreeSpaceGuard
from cursus.storage.disk.open_file import BaseDirectory, OpenFile
from cursus.storage.errors import reason

_CHUNK_BYTES: Final = 4 << 20
_RUN_VERDICT: Final = "run `inspect-db verdict` with --config, and follow its steps"
#: Even if this file is safe, a stop can destroy another one.
_ADVICE: Final = f"Before you stop or start the broker, {_RUN_VERDICT}"
_PASS_BACKUPS: Final = "Pass each backup with --fill-from"
_logger = logging.getLogger(__name__)


class Manifest(Protocol):
    """What a rescue must know of the manifest; see ``ManifestStore``."""

    def is_in_place(self) -> bool: ...

    def find_epoch(self, topic: str) -> int | None: ...


class Rescuer:
    """What the rescues in one log directory share. Without a ``manifest``, nothing is saved."""

    def __init__(
        self,
        fs: FileSystem,
        log_dir: str,
        manifest: Manifest | None = None,
        space: FreeSpaceGuard | None = None,
    ) -> None:
        self.fs = fs
        self.log_dir = log_dir
        self.manifest = manifest
        self.space = space or FreeSpaceGuard(fs, log_dir, time.time_ns, 0, 0)
        self.base_directory = BaseDirectory(log_dir)


class Rescue:
    """The rescue of the first ``size`` bytes of a lost file. ``source`` is ``None`` if closed."""

    def __init__(
        self,
        rescuer: Rescuer,
        path: str,
        size: int,
        source: OpenFile | None,
        leave_traces: Callable[[], None],
    ) -> None:
        self._rescuer = rescuer
        self._fs = rescuer.fs
        self._path = path
        self._size = size
        self._source = source
        self._leave_traces = leave_traces
        parts = path.removeprefix(os.path.join(rescuer.log_dir, "")).split("/")
        name = layout.classify(tuple(parts), directory=False)
        self._kind, self._topic = name.kind, name.topic
        self._saved_as: str | None = None
        self._last_message = ""

    def attempt(self, *, is_last: bool) -> None:
        """Save the file if that is necessary and possible, and log the result. Never raises."""
        manifest, epoch = self._rescuer.manifest, None
        if manifest is not None and self._topic is not None:
            epoch = manifest.find_epoch(self._topic)
            if epoch is None:  # a client is deleting or truncating the topic
                return
        source = self._source
        if source is not None and source.is_recognisable and source.has_its_name():
            # The file itself has whatever is left of the data, so a copy would add nothing.
            with suppress(OSError):
                self._require_manifest()
                self._leave_traces()
            self._log(f"changed the size of {self._path}. {_ADVICE}. {_PASS_BACKUPS}")
            return
        if source is not None and (new_path := source.find_current_path()):
            self._log(f"moved {self._path} to {new_path}. Move it back, and restart the broker")
            return
        try:
            with self._rescuer.space.copy_lock:
                self._save(epoch)
            result = f"The broker has saved it as {self._saved_as}. {_ADVICE}"
        except OSError as error:
            result = f"The broker cannot save it: {reason(error)}. {self._advise(is_last=is_last)}"
        self._log(f"deleted or replaced {self._path}. {result}")

    def _log(self, message: str) -> None:
        if message != self._last_message:
            self._last_message = message
            _logger.error("another program has %s", safe_text(message))

    def _advise(self, *, is_last: bool) -> str:
        """Say what the operator can do about a file that was not saved."""
        if self._source is None and self._kind is FileKind.AGGREGATE_SNAPSHOTS:
            return (
                f"{_ADVICE}. If it has none, restart the broker; applications can save their "
                "snapshots again from the events"
            )
        if self._source is None or not self._size:
            return f"{_ADVICE}. {_PASS_BACKUPS}"
        if is_last:
            return f"It closes the last copy now. Before you start the broker again, {_RUN_VERDICT}"
        name = "-".join(filter(None, [self._topic, os.path.basename(self._path)]))
        return (
            "Do not stop the broker yet, because it has the last copy open. Copy that to another "
            f"disk with `cp -p {self._source.proc_path} {quote(f'./{name}')}`, or {_RUN_VERDICT}"
        )

    def _save(self, epoch: int | None) -> None:
        """Write the copy durably, unless it is already there. Raises ``OSError``."""
        fs = self._fs
        if self._saved_as is not None and fs.status(self._saved_as) is not None:
            return
        self._require_manifest()
        directory = os.path.dirname(self._path)
        if self._source is not None:  # otherwise the directory may only have been moved
            self._make_directories(directory)
        with suppress(OSError):
            self._leave_traces()
        # An empty file needs no source. Its copy shows that no record is lost with it.
        if self._source is None and self._size:
            raise OSError("the file was not open")
        target = layout.choose_rescued_name(self._path, epoch, lambda it: bool(fs.status(it)))
        temporary = layout.temporary_file_name(target)
        try:
            self._rescuer.space.require_for_copy(self._size)
            self._copy_to(temporary, self._size)
            self._require_manifest()  # the directory may have been emptied in the meantime
        except OSError:
            self._leave_placeholder(temporary)
            raise
        fs.rename(temporary, target)
        fs.sync_directory(directory)
        self._saved_as = target

    def _require_manifest(self) -> None:
        """Write nothing into a directory that was emptied for a clean bootstrap, or replaced."""
        manifest = self._rescuer.manifest
        if manifest is None or not manifest.is_in_place():
            raise OSError("the log directory lacks the manifest of this broker")

    def _make_directories(self, directory: str) -> None:
        if self._fs.status(directory) is None:
            parent = os.path.dirname(directory)
            self._make_directories(parent)
            self._fs.make_directory(directory)
            self._fs.sync_directory(parent)

    def _copy_to(self, temporary: str, size: int) -> None:
        discard(self._fs, temporary)
        with self._fs.create(temporary) as copy:
            if (source := self._source) is not None:
                while (remaining := size - copy.size) > 0:
                    if not (data := source.pread(min(remaining, _CHUNK_BYTES), copy.size)):
                        break  # it was truncated before it was deleted
                    copy.append(data)
                set_permissions(self._fs, copy, *source.read_permissions())
            copy.fsync()

    def _leave_placeholder(self, temporary: str) -> None:
        discard(self._fs, temporary)
        with suppress(OSError):
            self._require_manifest()
            self._copy_to(temporary, 0)
            self._fs.sync_directory(os.path.dirname(temporary))
