"""Present records from the transaction journal as a segment, so that they can fill a ``Log``."""

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext

import numpy as np

from cursus import layout
from cursus.formats.record import Record, decode, encode_frame
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.interfaces import SegmentRef
from inspect_db.salvage.reading.extents import EXTENT_DTYPE, Extent
from inspect_db.salvage.reading.frames import LENGTH_BYTES, Readable


class JournalSegment:
    """The frames that the log once had, in memory, with one extent for each record.

    Raises :class:`FormatError` if a record cannot be encoded.
    """

    def __init__(self, key: PartitionKey, records: Sequence[Record]) -> None:
        frames = [encode_frame(record) for record in records]
        self._data = b"".join(frames)
        self.ref = SegmentRef(
            layout.JOURNAL,
            *key,
            base=records[0].offset,
            size=len(self._data),
            active=False,
            deleted=False,
            gaps_allowed=True,
            internal=False,
        )
        self.extents = extents = np.zeros(len(records), EXTENT_DTYPE)
        extents["offset"] = [record.offset for record in records]
        extents["record_count"] = 1
        extents["length"] = [len(frame) for frame in frames]
        extents["position"] = np.cumsum(extents["length"]) - extents["length"]
        extents["marker_count"] = [record.is_control for record in records]
        extents["transactional"] = True
        extents["checked"] = True  # by the checksums of the journal's frames
        extents["needs_decoding"] = [bool(record.aggregate_version) for record in records]

    def open(self) -> AbstractContextManager[Readable]:
        """Return the segment itself, because it has no file."""
        return nullcontext(self)

    def pread(self, length: int, position: int) -> bytes:
        """Return some bytes of the frames."""
        return self._data[position : position + length]

    def read_frames(self, source: Readable, extent: Extent) -> Iterator[tuple[int, int, Record]]:
        """Yield the position, the length and the record of an extent."""
        frame = source.pread(extent.length, extent.position)
        yield extent.position, extent.length, decode(frame[LENGTH_BYTES:])
