"""Feed single records of ``__consumer_offsets`` to a replay."""

from cursus.formats.consumer_offsets.keys import partition_of
from cursus.formats.consumer_offsets.records import (
    encode,
)
from cursus.formats.record import Record
from cursus.replay.batches import Batch
from cursus.replay.interfaces import SegmentRef
from cursus.replay.rows.records import ScannedRecord


def visit(replay, record, offset, *, partition=None, deleted=False, reachable=True, internal=True):
    segment = SegmentRef(
        path=f"{offset}.log",
        topic="__consumer_offsets",
        partition=partition_of(record.key(), 4) if partition is None else partition,
        base=offset,
        size=100,
        active=True,
        deleted=deleted,
        gaps_allowed=True,
        internal=internal,
    )
    stored = Record(offset=offset, key=record.key().encode(), payload=encode(record))
    replay.visit(Batch(segment, [ScannedRecord(0, 100, stored)], reachable=reachable))
