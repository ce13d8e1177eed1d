"""Decide which backups are copies of this log, and which records each of them adds.

Compaction removes records, but never changes one or its offset, and each has a time in nanoseconds.
So two copies of one log agree at every offset that both have. And a record that a backup shares
with this log proves that the backup's earlier records in that partition belong to this log too.

Each backup, from the newest, is compared with the *known* records. These are the records of the log
directory and of the backups that were used before it::

    directory    . . c . . f . . i j    compaction has removed the dots
    backup 3     . . c d e f g          adds d and e, and g as unconfirmed
    backup 2     a b c d                adds a and b
    backup 1     a b x                  has diverged, because it has another record instead of c

Nothing confirms ``g``. Either no backup was made between it and the compaction, or the directory
was restored from before ``g``, which was so abandoned. Both leave the same files.
"""

from __future__ import annotations

import heapq
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import numpy as np

from cursus.formats.consumer_offsets.records import ConsumerRecord
from cursus.replay.rows.snapshot_runs import Run
from inspect_db.load.backup_history.reading import Copy, Unusable
from inspect_db.load.backup_history.segment_records import (
    Item,
    Offsets,
    SegmentRecords,
    decode_other,
    mark_shared,
    merge_offsets,
)

_UNRELATED: Final = (
    "no record of a group is the same as in the log directory, so the backup is of another "
    "directory, or from before a recovery or a clean bootstrap"
)
_DIVERGED: Final = (
    "the backup has commits that the log directory did not keep, so the directory is older, was "
    "restored or rolled back, or is damaged"
)


class Piece(NamedTuple):
    """The records of a segment that no newer copy has. ``sha256`` is that of a backup's file."""

    segment: SegmentRecords
    offsets: Offsets
    is_confirmed: bool = True
    sha256: bytes = b""

    def list_items(self) -> Iterator[Item]:
        """Yield the records, in the order of the file."""
        return self.segment.select(self.offsets)


@dataclass(slots=True)
class Match:
    """A backup, with the ``pieces`` that it adds, or the ``problem`` for which it is left out."""

    copy: Copy
    pieces: list[Piece] = field(default_factory=list)
    problem: Unusable | None = None


@dataclass(slots=True)
class _Comparison:
    """What one partition of a backup has in common with the known records.

    ``confirmed_end`` follows the last offset that it shares with a confirmed record.
    """

    new: list[Piece] = field(default_factory=list)
    confirmed_end: int = 0
    shares_record: bool = False
    differs: bool = False


class KnownLog:
    """The known records of each partition, as ``pieces`` that have no offset in common.

    If a partition is ``damaged`` in the log directory, the absence of a record proves nothing.
    """

    def __init__(self, own_segments: Iterable[SegmentRecords], damaged: Collection[int]) -> None:
        self._damaged = damaged
        # Many backups have the same compacted segment, whose records are compared only once.
        self._compared: dict[tuple[int, ...], bool] = {}
        self.pieces: dict[int, list[Piece]] = defaultdict(list)
        self._ends: dict[int, int] = defaultdict(int)
        for segment in own_segments:
            partition, offsets = segment.ref.partition, segment.offsets
            self.pieces[partition].append(Piece(segment, offsets))
            end = int(offsets[-1]) + 1 if len(offsets) else segment.ref.base
            self._ends[partition] = max(end, self._ends[partition])

    def match(self, copies: Iterable[Copy]) -> list[Match]:
        """Compare the backups with the log, and add their records to it."""
        # Names and file times can be wrong. A backup that a restore has abandoned must come after
        # the later ones, which can disprove it.
        newest_first = sorted(copies, key=lambda copy: copy.last_record_at or "", reverse=True)
        matches = [Match(copy, problem=copy.problem) for copy in newest_first]
        for match in (it for it in matches if it.problem is None):
            try:
                match.pieces = self._find_new_pieces(match.copy)
            except Unusable as problem:
                match.problem = problem
            for piece in match.pieces:
                self.pieces[piece.segment.ref.partition].append(piece)
        return matches

    def _find_new_pieces(self, copy: Copy) -> list[Piece]:
        comparisons: dict[int, _Comparison] = defaultdict(_Comparison)
        for segment, sha256 in copy.segments:
            self._compare(segment, sha256, comparisons[segment.ref.partition])
        if not any(it.shares_record for it in comparisons.values()):
            raise Unusable("unrelated", _UNRELATED)
        pieces = []
        for partition, comparison in comparisons.items():
            parts = list(_split_at(comparison.new, comparison.confirmed_end))
            unconfirmed = [piece for piece in parts if not piece.is_confirmed]
            is_intact = partition not in self._damaged
            if comparison.differs or _are_disproved(unconfirmed, self.pieces[partition], is_intact):
                raise Unusable("diverged", _DIVERGED)
            pieces += parts
        return pieces

    def _compare(self, segment: SegmentRecords, sha256: bytes, result: _Comparison) -> None:
        partition, offsets = segment.ref.partition, segment.offsets
        if partition not in self._damaged and int(offsets[-1]) >= self._ends[partition]:
            result.differs = True
        is_new = np.ones(len(offsets), np.bool_)
        for known in self.pieces[partition]:
            is_shared = mark_shared(offsets, known.offsets)
            if not len(shared := offsets[is_shared]):
                continue
            is_new &= ~is_shared
            # The first record tells a related backup from an unrelated one, and the last one
            # usually spares a diverged backup the whole comparison.
            for sample in (shared[:1], shared[-1:], shared):
                if not self._have_same_records(segment, known, sample):
                    result.differs = True
                    break
                result.shares_record = True
                if known.is_confirmed:
                    result.confirmed_end = max(result.confirmed_end, int(sample[-1]) + 1)
        if is_new.any():
            result.new.append(Piece(segment, offsets[is_new], sha256=sha256))

    def _have_same_records(self, segment: SegmentRecords, known: Piece, offsets: Offsets) -> bool:
        if segment.source == known.segment.source:
            return True
        key = segment.source, id(known), int(offsets[0]), len(offsets)
        if key not in self._compared:
            self._compared[key] = _describe(segment, offsets) == _describe(known.segment, offsets)
        return self._compared[key]


def _describe(segment: SegmentRecords, offsets: Offsets) -> dict[int, object]:
    """Return the content of records by their offsets. Compaction changes their positions."""
    records: dict[int, object] = {}
    for item in segment.select(offsets):
        if isinstance(item, Run):
            for it in item.split_into_snapshots():
                content = it.group, it.topic, it.epoch, it.revision, it.time, it.first, it.sparse
                records[it.address.offset] = content
        else:
            records[item.address.offset] = item.key, item.payload
    return records


def _split_at(pieces: Iterable[Piece], confirmed_end: int) -> Iterator[Piece]:
    for piece in pieces:
        count = np.searchsorted(piece.offsets, np.uint64(confirmed_end))
        if count:
            yield piece._replace(offsets=piece.offsets[:count])
        if count < len(piece.offsets):
            yield piece._replace(offsets=piece.offsets[count:], is_confirmed=False)


def _are_disproved(unconfirmed: Sequence[Piece], known: Sequence[Piece], is_intact: bool) -> bool:
    """Is it impossible that compaction has removed these records from the known log?

    It removes a record only if a later one has the same key. That one has a higher epoch or
    revision, and within an epoch no lower offset. This disproves most abandoned commits.
    """
    if not unconfirmed:
        return False
    last_items = {_read_key(item): item for it in unconfirmed for item in it.list_items()}
    start = merge_offsets(it.offsets[:1] for it in unconfirmed)[0]
    later = (it.segment.select(it.offsets[it.offsets > start]) for it in known)
    for item in heapq.merge(*later, key=lambda it: it.address.offset):
        earlier = last_items.get(key := _read_key(item))
        if earlier is not None and earlier.address.offset < item.address.offset:
            if not _can_follow(earlier, item):
                return True
            del last_items[key]
            if not last_items:
                return False
    return is_intact


def _read_key(item: Item) -> object:
    return (item.group, item.topic) if isinstance(item, Run) else item.key


def _can_follow(earlier: Item, later: Item) -> bool:
    if isinstance(earlier, Run) and isinstance(later, Run):
        if earlier.epoch != later.epoch:
            return earlier.epoch < later.epoch
        offsets = dict(zip(later.partitions, later.first, strict=True))
        return earlier.last_revision < later.revision and all(
            offset <= offsets.get(partition, -1)
            for partition, offset in zip(earlier.partitions, earlier.last, strict=True)
        )
    first, second = _decode_lifecycle(earlier), _decode_lifecycle(later)
    return first is None or second is None or first.epoch < second.epoch


def _decode_lifecycle(item: Item) -> ConsumerRecord | None:
    return None if isinstance(item, Run) else decode_other(item)
