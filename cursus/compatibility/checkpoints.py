"""``PartitionCheckpoints`` of release 8a1d6e4, for programs that write a log without a runtime."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from cursus.formats.metadata.checkpoints import ProducerEntry
from cursus.storage.checkpoint_store import write_hwm, write_producers
from cursus.storage.disk.durable import FileSystem
from cursus.storage.errors import reason

_INTERVAL_NS: Final = 250_000_000


class PartitionCheckpoints:
    """Writes the checkpoints of one partition when they have changed.

    ``stored_hwm`` is the value in the file, if there is one. ``producers`` must return the state of
    durable records only. ``clock`` returns nanoseconds. ``warning`` says why a write failed.
    """

    def __init__(
        self,
        files: FileSystem,
        log_dir: str,
        topic: str,
        partition: int,
        *,
        stored_hwm: int | None,
        hwm: int,
        producers: Callable[[], Mapping[str, ProducerEntry]] | None = None,
        clock: Callable[[], int],
    ) -> None:
        self.warning: str | None = None
        self._target = (files, log_dir, topic, partition)
        self._stored_hwm, self._hwm = stored_hwm, hwm
        self._producers = producers
        self._producers_changed = False
        self._clock = clock
        self._next_flush_ns = clock()

    @property
    def dirty(self) -> bool:
        """Is there something to write?"""
        return self._stored_hwm != self._hwm or self._producers_changed

    def note_hwm(self, offset: int) -> None:
        """Note that all records below ``offset`` are durable."""
        self._hwm = max(self._hwm, offset)

    def note_producers(self) -> None:
        """Note that the state of the producers has changed."""
        self._producers_changed = self._producers is not None

    def flush_if_due(self) -> bool:
        """Call :meth:`flush` if the last write was at least 250 ms ago."""
        return self._clock() >= self._next_flush_ns and self.flush()

    def flush(self) -> bool:
        """Write the changes. Return False if there are none, or if a write fails."""
        if not self.dirty:
            return False
        self._next_flush_ns = self._clock() + _INTERVAL_NS
        self.warning = None
        return self._write(self._hwm)

    def save_producers(self) -> bool:
        """Write the producers if they have changed. Return False if the write fails."""
        return self._write(self._stored_hwm)

    def _write(self, hwm: int | None) -> bool:
        try:
            if hwm is not None and hwm != self._stored_hwm:
                write_hwm(*self._target, hwm)
                self._stored_hwm = hwm
            if self._producers is not None and self._producers_changed:
                write_producers(*self._target, self._producers())
                self._producers_changed = False
        except OSError as error:
            self.warning = f"a checkpoint could not be written: {reason(error)}"
            return False
        return True
