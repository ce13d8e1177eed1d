"""Keep the start record of a partition (``cursus.formats.metadata.log_start``) up to date.

The record in memory is the true one. The file only informs other programs, so the broker writes it
again if it differs. It may be ahead of the log for a moment, but must never be behind it, because
retention would then look like a loss.

Source: docs/spec/segments.md, section 12.1.
"""

import errno
import logging
from collections.abc import Iterable
from datetime import UTC, datetime
from typing import Final

from msgspec import structs

from cursus import layout
from cursus.formats.metadata import log_start
from cursus.formats.metadata.log_start import Removal, StartRecord
from cursus.formats.segment.loss_record import count_lost
from cursus.formats.timestamps import UnixClock
from cursus.replay.changes.storage_state import LogState
from cursus.replay.checks.log_start import explain_start
from cursus.replay.plan import Plan
from cursus.storage.disk.durable import FileSystem, discard
from cursus.storage.errors import reason
from cursus.storage.log.segment_files import PartitionPaths

_logger = logging.getLogger(__name__)
_DISK_FULL: Final = {errno.ENOSPC, errno.EDQUOT}


class StartFile:
    """The file ``partition_<p>.start``. ``record`` explains the offsets below the log start."""

    def __init__(self, fs: FileSystem, log_dir: str, state: LogState, clock: UnixClock) -> None:
        self._fs = fs
        self._paths = paths = PartitionPaths(log_dir, state.topic, state.partition)
        self._path = paths.file(layout.start_file_name(paths.partition))
        self._clock = clock
        self._has_warned = False
        self._lost_offsets = state.lost_offsets
        self.record = state.start_record
        if self.record.start != state.bases[0]:  # a program has built the state without a plan
            removals = explain_start(self._read(), state.bases[0])
            self.record = structs.replace(self.record, removals=removals)

    def advance(self, removals: Iterable[Removal]) -> None:
        """Record removals durably, before they happen. After an ``OSError``, they must not.

        A full disk needs retention most. So the file is then removed, which makes the causes
        unknown until :meth:`refresh` has space. But the only trace of a loss must stay.
        """
        record = self._add_times(self.record.extend(map(self._mark_losses, removals)))
        try:
            self._write(record)
        except OSError as error:
            has_loss = any(it.cause == "lost" for it in record.removals)
            if error.errno not in _DISK_FULL or has_loss:
                text = f"no segment was deleted, because {self._describe_failure(error)}"
                raise OSError(error.errno, text) from error
            if self._fs.status(self._path) is not None:
                self._fs.unlink(self._path)
            self._fs.sync_directory(self._paths.directory)
        self.record = record

    def refresh(self, start: int, end: int, *, is_durable: bool = True) -> None:
        """Write the file unless it fits a log with these offsets. A failure is only logged.

        Without ``is_durable``, a new file is not synced. A power loss can then leave an invalid
        file, which means the same as none.
        """
        record = structs.replace(self.record, removals=self.record.list_below(start))
        self.record = record
        stored = self._read()
        if stored is not None and stored.start > end:
            return  # only the file shows that the log once had more records
        if stored is not None and _list_causes(stored) == _list_causes(record):  # but other times
            self.record = stored
            return
        self.record = self._add_times(record)
        try:
            if is_durable or self._fs.status(self._path) is not None:
                self._write(self.record)
            else:
                with self._fs.create(self._path) as file:
                    file.append(log_start.encode(self.record))
        except OSError as error:
            if not self._has_warned:
                _logger.warning("%s; the broker will try again", self._describe_failure(error))
            self._has_warned = True

    def is_suspect(self) -> bool:
        """Does the file seem wrong? This can run beside a job, which may then be the reason."""
        stored = self._read()
        return stored is None or _list_causes(stored) != _list_causes(self.record)

    def _mark_losses(self, removal: Removal) -> Removal:
        count = count_lost(self._lost_offsets, removal.first, removal.end)
        return structs.replace(removal, has_lost_offsets=count > 0)

    def _add_times(self, record: StartRecord) -> StartRecord:
        now = datetime.fromtimestamp(self._clock() // 1_000_000_000, UTC)
        removals = (structs.replace(it, removed_at=it.removed_at or now) for it in record.removals)
        return structs.replace(record, removals=tuple(removals))

    def _read(self) -> StartRecord | None:
        try:
            with self._fs.open_read(self._path) as file:
                stored = log_start.decode(file.pread(min(file.size, log_start.MAX_BYTES), 0))
        except OSError:
            return None
        return stored if stored and stored.lifecycle_epoch == self.record.lifecycle_epoch else None

    def _write(self, record: StartRecord) -> None:
        temporary = layout.temporary_file_name(self._path)
        try:
            self._fs.replace_file(self._path, temporary, log_start.encode(record))
        except OSError:
            discard(self._fs, temporary)
            raise
        self._has_warned = False

    def _describe_failure(self, error: OSError) -> str:
        return f"the start record {self._path} cannot be written: {reason(error)}"


def adopt_log_starts(fs: FileSystem, log_dir: str, plan: Plan, clock: UnixClock) -> None:
    """Record the log starts that the startup check has found, where the files say otherwise.

    The storage of an earlier release needs a file for each log, and so many syncs would be slow.
    """
    assert plan.after is not None
    for key, state in plan.after.logs.items():
        stored = plan.partitions[key].log.start_record if key in plan.partitions else None
        is_needed = stored is not None or state.bases != (0,)
        if is_needed and stored != state.start_record:
            file = StartFile(fs, log_dir, state, clock)
            file.refresh(state.bases[0], state.next_offset, is_durable=False)


def _list_causes(record: StartRecord) -> list[tuple[int, str]]:
    return [(it.end, it.cause) for it in record.removals]
