"""Collect the offsets of the records in a segment as runs of consecutive offsets, during its scan.

A healthy segment usually has one run. A new run begins when an offset is skipped or repeated, when
the kind of the record changes (ordinary, written in a transaction, control), and after a damaged
part of the file. So each transaction adds two runs, which is why runs are columns and not objects.
:mod:`inspect_db.offsets.partition_offsets` uses the runs to find missing offsets without reading
the records again.
"""

from typing import Any, Final

import msgspec
import numpy as np
from numpy.typing import NDArray

from cursus.formats.segment.columns import RecordColumns
from cursus.formats.segment.text_column import Int64s

_ONE: Final = np.uint64(1)
#: Index of the kind for records that are not in a transaction and are not control records.
ORDINARY: Final = 0
#: The columns of :class:`OffsetRuns`.
_RunColumns = tuple[NDArray[Any], ...]


class RecordKind(msgspec.Struct, frozen=True, array_like=True):
    """The properties that all records of a run have in common, apart from their epoch.

    ``marker`` is ``commit`` or ``abort`` for the markers of transactions.
    """

    control: bool = False
    transactional_id: bytes = b""
    marker: bytes = b""


class OffsetRuns(msgspec.Struct, frozen=True, eq=False):
    """The runs of one segment, in file order, as columns.

    Run ``i`` has the offsets ``first[i]`` to ``last[i]``. Its first record begins at byte
    ``position[i]``, and ``kinds[kind[i]]`` is its kind. ``epoch[i]`` is 0 for ordinary records.
    ``after_damage[i]`` is true if damaged bytes come before the run. ``end`` is the position after
    the last record.
    """

    kinds: list[RecordKind]
    first: NDArray[np.uint64]
    last: NDArray[np.uint64]
    position: NDArray[np.int64]
    kind: NDArray[np.int32]
    epoch: NDArray[np.int64]
    after_damage: NDArray[np.bool_]
    end: int

    def __len__(self) -> int:
        return len(self.first)


class RunCollector:
    """Collects the runs of a segment, batch by batch."""

    def __init__(self, previous: OffsetRuns | None = None) -> None:
        """Create a collector. If an earlier scan is continued, ``previous`` is its result."""
        self._kinds = {kind: index for index, kind in enumerate(previous.kinds)} if previous else {}
        self._kinds.setdefault(RecordKind(), ORDINARY)
        self._pieces: list[_RunColumns] = []
        if previous is not None and len(previous):
            # All fields except ``kinds`` and ``end`` are columns.
            self._pieces.append(msgspec.structs.astuple(previous)[1:-1])
        self._end = previous.end if previous is not None else 0
        self._last_batch_reachable = True

    def add_batch(self, columns: RecordColumns, *, reachable: bool) -> None:
        """Add the records of a batch."""
        offset, position = columns.offset, columns.position
        kinds_and_epochs = self._classify_records(columns)
        is_run_start = np.ones(len(offset), np.bool_)
        # An offset that wraps to 0 does not continue a run.
        is_run_start[1:] = (offset[1:] != offset[:-1] + _ONE) | (offset[1:] == 0)
        for column in kinds_and_epochs or ():
            is_run_start[1:] |= column[1:] != column[:-1]
        # A batch is not ``reachable`` if it follows damage. Then a record that does not begin where
        # the previous one ends follows damaged bytes, as does the first unreachable record.
        after_damage = None
        if not reachable:
            previous_ends = np.append(self._end, position[:-1] + columns.length[:-1])
            after_damage = position != previous_ends
            if self._last_batch_reachable:
                after_damage[0] = True
            is_run_start |= after_damage
        self._last_batch_reachable = reachable
        last_in_file = int(position.argmax())  # older records are sorted by offset
        self._end = int(position[last_in_file]) + int(columns.length[last_in_file])
        first_rows = np.flatnonzero(is_run_start)
        last_rows = np.append(first_rows[1:], len(offset)) - 1
        zeros = np.zeros(len(first_rows), np.int64)
        kind, epoch = (
            (column[first_rows] for column in kinds_and_epochs)
            if kinds_and_epochs
            else (zeros, zeros)
        )
        self._pieces.append(
            (
                offset[first_rows],
                offset[last_rows],
                position[first_rows],
                kind.astype(np.int32),
                epoch,
                zeros.astype(np.bool_) if after_damage is None else after_damage[first_rows],
            )
        )

    def _classify_records(self, columns: RecordColumns) -> tuple[Int64s, Int64s] | None:
        """The index of the kind and the epoch of each record, or ``None`` if all are ordinary."""
        control = columns.control_type.is_nonempty
        ids = columns.transactional_id
        special = control | ids.is_nonempty
        special_rows = np.flatnonzero(special)
        if not len(special_rows):
            return None
        distinct_ids, id_codes = ids.rows(special_rows).factorize()
        markers, marker_codes = columns.transaction_marker.rows(special_rows).factorize()
        # One number for each combination of transactional ID, marker and control flag.
        combined = (id_codes * len(markers) + marker_codes) * 2 + control[special_rows]
        _, example_rows, combination_of_row = np.unique(
            combined, return_index=True, return_inverse=True
        )
        examples = zip(
            control[special_rows[example_rows]].tolist(),
            id_codes[example_rows].tolist(),
            marker_codes[example_rows].tolist(),
            strict=True,
        )
        kind_indexes = []
        for is_control, id_code, marker_code in examples:
            kind = RecordKind(is_control, distinct_ids[id_code], markers[marker_code])
            kind_indexes.append(self._kinds.setdefault(kind, len(self._kinds)))
        kinds = np.zeros(len(columns), np.int64)
        kinds[special_rows] = np.array(kind_indexes, np.int64)[combination_of_row]
        return kinds, np.where(special, columns.epoch, 0)

    def runs(self) -> OffsetRuns:
        """The runs of all records added so far."""
        types = (np.uint64, np.uint64, np.int64, np.int32, np.int64, np.bool_)
        pieces = self._pieces or [tuple(np.empty(0, kind) for kind in types)]
        first, last, position, kind, epoch, after_damage = (
            pieces[0] if len(pieces) == 1 else tuple(map(np.concatenate, zip(*pieces, strict=True)))
        )
        if len(pieces) > 1:
            # A batch can end in the middle of a run, which then continues in the next batch.
            is_run_start = np.ones(len(first), np.bool_)
            is_run_start[1:] = (first[1:] != last[:-1] + _ONE) | (first[1:] == 0)
            is_run_start[1:] |= (kind[1:] != kind[:-1]) | (epoch[1:] != epoch[:-1])
            is_run_start[1:] |= after_damage[1:].astype(np.bool_, copy=False)
            first, position, kind = first[is_run_start], position[is_run_start], kind[is_run_start]
            last, epoch, after_damage = (
                last[np.roll(is_run_start, -1)],
                epoch[is_run_start],
                after_damage[is_run_start],
            )
        return OffsetRuns(
            kinds=list(self._kinds),
            first=first,
            last=last,
            position=position,
            kind=kind,
            epoch=epoch,
            after_damage=after_damage,
            end=self._end,
        )
