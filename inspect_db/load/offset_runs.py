"""The offsets of the records in a segment, stored as runs of consecutive offsets.

A healthy segment usually has one run. A new run begins when an offset is skipped or repeated, when
the kind of the record changes (ordinary, written in a transaction, control), and after a damaged
part of the file. :mod:`inspect_db.load.partition_offsets` uses the runs to find missing offsets
without reading the records again.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import msgspec
import numpy as np
from numpy.typing import NDArray

from cursus.formats.record_columns import RecordColumns
from cursus.formats.text_column import Int64s, Mask, UInt64s
from cursus.replay.replay_rows import ProducerRuns

_ONE: Final = np.uint64(1)
#: Index of the kind for records that are not in a transaction and are not control records.
ORDINARY: Final = 0


class RecordKind(msgspec.Struct, frozen=True, array_like=True):
    """The properties that all records of a run have in common.

    ``marker`` is ``commit`` or ``abort`` for the markers of transactions.
    """

    control: bool = False
    transactional_id: bytes = b""
    epoch: int = 0
    marker: bytes = b""


class OffsetRuns(msgspec.Struct, frozen=True, eq=False):
    """The runs of one segment, in file order, as columns.

    Run ``i`` has the offsets ``first[i]`` to ``last[i]``. Its first record begins at byte
    ``position[i]``, and ``kinds[kind[i]]`` is its kind. ``after_damage[i]`` is true if damaged
    bytes come before the run. ``end`` is the position after the last record.
    """

    kinds: list[RecordKind]
    first: NDArray[np.uint64]
    last: NDArray[np.uint64]
    position: NDArray[np.int64]
    kind: NDArray[np.int64]
    after_damage: NDArray[np.bool_]
    end: int

    def __len__(self) -> int:
        return len(self.first)


class SequenceRun(msgspec.Struct, array_like=True):
    """The consecutive sequence numbers ``first`` to ``last`` of one producer in one epoch.

    ``first_offset`` and ``last_offset`` are the offsets of the first and last record.
    """

    producer: bytes
    epoch: int
    first: int
    last: int
    first_offset: int
    last_offset: int


class RunCollector:
    """Collects the runs of a segment, batch by batch."""

    def __init__(
        self, before: OffsetRuns | None = None, sequences: Iterable[SequenceRun] = ()
    ) -> None:
        """Create a collector.

        If an earlier scan is continued, ``before`` and ``sequences`` are its results.
        """
        self._kinds = {kind: at for at, kind in enumerate(before.kinds)} if before else {}
        self._kinds.setdefault(RecordKind(), ORDINARY)
        self._pieces: list[tuple[UInt64s, UInt64s, Int64s, Int64s, Mask]] = []
        if before is not None and len(before):
            columns = (before.first, before.last, before.position, before.kind, before.after_damage)
            self._pieces.append(columns)
        self._end = before.end if before is not None else 0
        self._reachable = True
        self._sequences: dict[tuple[bytes, int], list[SequenceRun]] = {}
        for run in sequences:
            held = self._sequences.setdefault((run.producer, run.epoch), [])
            held.append(msgspec.structs.replace(run))

    def take(self, columns: RecordColumns, *, reachable: bool) -> None:
        """Add the records of a batch."""
        offset, position = columns.offset, columns.position
        kind = self._kinds_of(columns)
        begins = np.ones(len(offset), np.bool_)
        # An offset that wraps to 0 does not continue a run.
        begins[1:] = (offset[1:] != offset[:-1] + _ONE) | (offset[1:] == 0)
        if kind is not None:
            begins[1:] |= kind[1:] != kind[:-1]
        damaged = None
        if not reachable:
            ends = np.append(self._end, position[:-1] + columns.length[:-1])
            damaged = position != ends
            damaged[0] |= self._reachable
            begins |= damaged
        self._reachable = reachable
        last = int(position.argmax())  # older records are sorted by offset
        self._end = int(position[last]) + int(columns.length[last])
        heads = np.flatnonzero(begins)
        tails = np.append(heads[1:], len(offset)) - 1
        none = np.zeros(len(heads), np.int64)
        self._pieces.append(
            (
                offset[heads],
                offset[tails],
                position[heads],
                none if kind is None else kind[heads],
                none.astype(np.bool_) if damaged is None else damaged[heads],
            )
        )

    def _kinds_of(self, columns: RecordColumns) -> Int64s | None:
        """The index of the kind of each record, or ``None`` if all records are ordinary."""
        control, ids = columns.control_type.present, columns.transactional_id
        chosen = np.flatnonzero(control | ids.present)
        if not len(chosen):
            return None
        names, codes = ids.rows(chosen).distinct()
        markers, marks = columns.transaction_marker.rows(chosen).distinct()
        rows = np.column_stack((control[chosen], codes, columns.epoch[chosen], marks))
        different, numbers = np.unique(rows, axis=0, return_inverse=True)
        known = [
            self._kinds.setdefault(
                RecordKind(bool(is_control), names[name], epoch, markers[mark]), len(self._kinds)
            )
            for is_control, name, epoch, mark in different.tolist()
        ]
        found = np.zeros(len(columns), np.int64)
        found[chosen] = np.array(known, np.int64)[numbers.reshape(-1)]
        return found

    def take_sequences(self, found: ProducerRuns) -> None:
        """Add the producer sequences of a batch."""
        rows = zip(
            found.producer.tolist(),
            found.epoch.tolist(),
            found.first_sequence.tolist(),
            found.last_sequence.tolist(),
            found.first_offset.tolist(),
            found.last_offset.tolist(),
            strict=True,
        )
        for producer, epoch, first, last, first_offset, last_offset in rows:
            key = (found.producers[producer], epoch)
            runs = self._sequences.get(key)
            if runs is None:
                self._sequences[key] = [SequenceRun(*key, first, last, first_offset, last_offset)]
            elif runs[-1].last + 1 == first:
                runs[-1].last, runs[-1].last_offset = last, last_offset
            else:
                runs.append(SequenceRun(*key, first, last, first_offset, last_offset))

    def runs(self) -> OffsetRuns:
        """The runs of all records added so far."""
        pieces = self._pieces
        kinds = list(self._kinds)
        if not pieces:
            none = np.empty(0, np.int64)
            nothing = none.astype(np.uint64)
            return OffsetRuns(kinds, nothing, nothing, none, none, none.astype(np.bool_), self._end)
        first, last, position, kind, damaged = (
            pieces[0] if len(pieces) == 1 else tuple(map(np.concatenate, zip(*pieces, strict=True)))
        )
        if len(pieces) > 1:
            # A batch can end in the middle of a run, which then continues in the next batch.
            begins = np.ones(len(first), np.bool_)
            begins[1:] = (first[1:] != last[:-1] + _ONE) | (first[1:] == 0)
            begins[1:] |= (kind[1:] != kind[:-1]) | damaged[1:]
            heads = np.flatnonzero(begins)
            tails = np.append(heads[1:], len(first)) - 1
            first, position, kind = first[heads], position[heads], kind[heads]
            last, damaged = last[tails], damaged[heads]
        return OffsetRuns(kinds, first, last, position, kind, damaged, self._end)

    def sequences(self) -> list[SequenceRun]:
        """The runs of producer sequences added so far, by producer and epoch."""
        return [run for runs in self._sequences.values() for run in runs]
