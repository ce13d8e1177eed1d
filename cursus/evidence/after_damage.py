"""Find complete frames after a damaged part of a segment.

These frames show what truncating the file would lose.

The search looks for the topic and partition that follow the magic of a record. A match counts if
the length before it is plausible, and the record is complete and valid. Later releases begin their
records in the same way. Their first record is noted, because no advice may delete such storage.

Source: docs/spec/segments.md, sections 10, 11 and 18; docs/spec/README.md, decision 2.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from cursus.evidence.window import Window
from cursus.findings import FormatError
from cursus.formats.record import MAX_RECORD_BYTES, MIN_RECORD_BYTES, Record, decode, record_length
from cursus.formats.record_generations import decode_any
from cursus.replay.interfaces import UnreachableRun
from cursus.replay.replay_rows import ScannedRecord

#: A batch ends at this many records or bytes, whichever comes first.
BATCH_RECORDS: Final = 4096
BATCH_BYTES: Final = 4 << 20
#: Maximum number of runs of frames that are stored. Further runs are merged into the last one.
MAX_RUNS: Final = 10_000

_U32 = struct.Struct(">I")


class LaterFrame(NamedTuple):
    """A frame of a later release. ``generation`` is its magic."""

    position: int
    generation: str
    offset: int


class FramesAfterDamage:
    """Finds frames, delivers them in batches, and groups them into consecutive runs.

    ``record_prefix`` contains the first bytes of every record of the partition. ``deliver``
    receives each batch of records, or is ``None``.
    """

    def __init__(
        self,
        window: Window,
        record_prefix: bytes,
        deliver: Callable[[Sequence[ScannedRecord]], None] | None,
    ) -> None:
        self.runs: list[UnreachableRun] = []
        self.later: LaterFrame | None = None
        self._window = window
        # Each byte is read for a later format about once, so that false matches do not take long.
        self._later_budget = 2 * window.size
        self._record_prefix = record_prefix
        self._send = deliver
        self._batch: list[ScannedRecord] = []
        self._bytes = 0
        # The run as [start, end, number of records, first offset, highest offset].
        self._run: list[int] | None = None

    def search(self, position: int) -> None:
        """Find every complete frame of this partition from ``position`` onwards."""
        size = self._window.size
        address = self._record_prefix[4:].lstrip(b"\0")
        before = 4 + len(self._record_prefix) - len(address)
        while position + 4 + MIN_RECORD_BYTES <= size:
            length = self._frame_at(position)
            if length is None:
                self._end_run()
                self._note_later(position)
                found = self._window.find(address, position + before + 1)
                if found is None:
                    break
                position = found - before
                continue
            self._take(position, 4 + length, decode(self._window.get(position + 4, length)))
            position += 4 + length
        self._close()

    def walk_other_generations(self, position: int, topic: bytes, partition: int) -> int:
        """Read consecutive frames that were written by older or newer builds.

        This method does not search for frames. Returns the position of the first invalid frame.
        """
        size = self._window.size
        while position + 4 <= size:
            (length,) = _U32.unpack_from(self._window.get(position, 4), 0)
            if not 0 < length <= MAX_RECORD_BYTES or position + 4 + length > size:
                break
            try:
                data = self._window.get(position + 4, length)
                record = decode_any(data, topic, partition).record
            except FormatError:
                break
            if record is not None:
                self._take(position, 4 + length, record)
            position += 4 + length
        self._close()
        return position

    def _note_later(self, position: int) -> None:
        """Set ``later`` if the first complete frame of a later release begins at ``position``."""
        need = 4 + len(self._record_prefix) + 8
        if self.later is not None or position + need > self._window.size:
            return
        head = self._window.probe(position, need)
        (length,) = _U32.unpack_from(head, 0)
        if not b"CDM3" <= head[4:8] <= b"CDM9" or head[8:-8] != self._record_prefix[4:]:
            return
        room = min(MAX_RECORD_BYTES, self._window.size - position - 4, self._later_budget)
        if not MIN_RECORD_BYTES <= length <= room:
            return
        self._later_budget -= length
        with suppress(FormatError):
            found = decode_any(self._window.probe(position + 4, length), b"", 0)
            self.later = LaterFrame(position, found.generation, int.from_bytes(head[-8:], "big"))

    def _frame_at(self, position: int) -> int | None:
        """Return the record length if a complete frame begins at ``position``, otherwise ``None``.

        Fast checks come first, so that a file full of false matches does not take long.
        """
        size = self._window.size
        need = 4 + len(self._record_prefix)
        if position + need > size:
            return None
        head = self._window.probe(position, need)
        (length,) = _U32.unpack_from(head, 0)
        if not MIN_RECORD_BYTES <= length <= MAX_RECORD_BYTES or position + 4 + length > size:
            return None
        if head[4:] != self._record_prefix:
            return None
        own = record_length(self._window.probe, position + 4, position + 4 + length)
        return length if own == length else None

    def _take(self, position: int, length: int, record: Record) -> None:
        """Add the next frame to the current run, or begin a new one."""
        self._batch.append(ScannedRecord(position, length, record))
        self._bytes += length
        run, offset = self._run, record.offset
        if run is None:
            run = self._run = [position, 0, 0, offset, offset]
        run[1] = position + length
        run[2] += 1
        run[4] = max(run[4], offset)
        if len(self._batch) >= BATCH_RECORDS or self._bytes >= BATCH_BYTES:
            self._deliver()

    def _end_run(self) -> None:
        """End the current run, because the next frame is not consecutive."""
        if self._run is None:
            return
        start, end, records, first, last = self._run
        self._run = None
        if len(self.runs) == MAX_RUNS:
            # Merge the runs, so that a file full of short runs does not use unlimited memory.
            before = self.runs.pop()
            start, first = before.position, before.first_offset
            records += before.records
            last = max(last, before.last_offset)
        self.runs.append(UnreachableRun(start, end - start, records, first, last))

    def _close(self) -> None:
        """End the last run, and deliver the last batch."""
        self._end_run()
        self._deliver()

    def _deliver(self) -> None:
        if self._batch and self._send is not None:
            self._send(self._batch)
        self._batch, self._bytes = [], 0
