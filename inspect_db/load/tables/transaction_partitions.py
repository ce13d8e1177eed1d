"""Write the outcome of each transaction's records in each partition.

A transaction, identified by its transactional ID and epoch, first *stages* its records and consumer
offsets in the transaction journal. Its records are then *written* to each partition's log, followed
by a *marker*, the control record that commits or aborts them.

The logs arrive here as *runs*, ranges of consecutive offsets with one ID, epoch and kind of record.
The runs "10 to 12, records" and "13, commit marker" give one row: committed, 3 written records,
marker at 13. A partition for which a transaction has only staged something gets the outcome
``staged``.

If the journal's last state of an ID has the epoch of the records, that state decides their outcome,
although a commit also needs its marker. Otherwise, the marker alone decides.

Nearly all transactions of an old log are *simple*: the journal no longer mentions them, no offset
occurs twice, and one marker follows their records. :func:`_insert_simple` handles these in bulk
with NumPy, and :func:`_other_rows` handles the rest one by one.

Source: docs/spec/journal.md, section 5.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from cursus.formats.metadata.journal import Transaction
from cursus.formats.segment.text_column import Int64s, Mask, UInt64s
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.checks.transactions import COMMITTING_STATES
from cursus.replay.plan import Plan
from inspect_db.load.bulk import insert_arrays, to_sql_names
from inspect_db.load.scan.cache import Summary
from inspect_db.load.tables.stale_rows import LowestEpochs
from inspect_db.load.writer import Row, Writer
from inspect_db.offsets.offset_runs import OffsetRuns, RecordKind
from inspect_db.values import from_name, to_sql_name, to_sql_number

_TABLE: Final = "transaction_partitions"
_Codes = NDArray[np.int32]
#: A transactional ID and a producer epoch.
TransactionKey = tuple[str, int]
#: The numbers of staged records and of staged offsets.
_StagedCounts = tuple[int, int]
_NOTHING_STAGED: Final[_StagedCounts] = (0, 0)


def load_transaction_partitions(
    writer: Writer,
    states: Mapping[str, Transaction],
    plan: Plan,
    summaries: Mapping[str, Summary],
    outdated_epochs: LowestEpochs | None,
) -> None:
    """Write the rows of all transactions, or replace only those that are outdated.

    ``states`` has the last state of each ID in the journal. Only one partition is in memory at a
    time.

    ``summaries`` has the runs of each segment, by path. For ``build --update``,
    ``outdated_epochs`` has the lowest epoch of each ID whose records have changed. The rows
    of that epoch and all higher ones are written again.
    """
    if outdated_epochs is not None:
        # The journal can change an outcome without any change in a log.
        for state in states.values():
            outdated_epochs.add(to_sql_name(state.id), state.epoch)
        delete = f"delete from {_TABLE} where transactional_id = ? and producer_epoch >= ?"
        writer.connection.executemany(delete, outdated_epochs.items())
    staged = _count_staged(states.values())
    for key, partition in plan.partitions.items():
        segments = (summaries[scan.segment.path] for scan in partition.log.segments)
        if segment_runs := [summary.runs for summary in segments if summary.transactional_count]:
            runs = _gather_runs(segment_runs, outdated_epochs)
            other_transactions = _insert_simple(writer, key, runs, states)
            writer.insert(
                _TABLE, _other_rows(key, runs, other_transactions, states, staged.get(key, {}))
            )
    # What is left in ``staged`` belongs to partitions without a written record.
    writer.insert(
        _TABLE,
        (
            _make_row((transactional_id, states[transactional_id].epoch), key, "staged", counts)
            for key, ids in staged.items()
            for transactional_id, counts in ids.items()
        ),
    )


class _Runs(NamedTuple):
    """The runs of the transactions of a partition, in the order of the log.

    A *kind* is a transactional ID together with the type of record: data, commit marker or abort
    marker. ``ids`` and ``kinds`` list the distinct values, and ``id_of_kind`` has an index into
    ``ids`` for each kind. The other fields have one element per run: the index of its kind, its
    epoch, and its first and last offset.
    """

    ids: list[bytes]
    kinds: list[RecordKind]
    id_of_kind: _Codes
    kind: _Codes
    epoch: Int64s
    first: UInt64s
    last: UInt64s


def _gather_runs(segments: Iterable[OffsetRuns], outdated_epochs: LowestEpochs | None) -> _Runs:
    """Join the transactional runs of all segments. Each segment numbers its kinds differently."""
    kinds: dict[RecordKind, int] = {}
    pieces = []
    for runs in segments:
        names = [kind.transactional_id for kind in runs.kinds]
        # Only the runs that have a transactional ID.
        selected = np.array([bool(transactional_id) for transactional_id in names])[runs.kind]
        if outdated_epochs is not None:
            selected &= outdated_epochs.covers(names, runs.kind, runs.epoch)
        codes = np.array([kinds.setdefault(kind, len(kinds)) for kind in runs.kinds], np.int32)
        pieces.append(
            (
                codes[runs.kind[selected]],
                runs.epoch[selected],
                runs.first[selected],
                runs.last[selected],
            )
        )
    ids = sorted({kind.transactional_id for kind in kinds})  # the order of the table
    id_numbers = {transactional_id: index for index, transactional_id in enumerate(ids)}
    id_of_kind = np.array([id_numbers[kind.transactional_id] for kind in kinds], np.int32)
    return _Runs(ids, list(kinds), id_of_kind, *map(np.concatenate, zip(*pieces, strict=True)))


def _insert_simple(
    writer: Writer, key: PartitionKey, runs: _Runs, states: Mapping[str, Transaction]
) -> Iterator[list[int]]:
    """Write the simple transactions. Return the numbers of the runs of each other transaction."""
    if not len(runs.kind):
        return iter(())
    # Sort the runs, so that those of each transaction are adjacent and in offset order.
    order = np.lexsort((runs.first, runs.epoch, runs.id_of_kind[runs.kind]))
    kind, epoch = runs.kind[order], runs.epoch[order]
    first, last = runs.first[order], runs.last[order]
    id_index = runs.id_of_kind[kind]
    is_control = np.array([record_kind.control for record_kind in runs.kinds])[kind]
    same_transaction = (id_index[1:] == id_index[:-1]) & (epoch[1:] == epoch[:-1])
    first_runs = np.flatnonzero(np.append(True, ~same_transaction))
    last_runs = np.append(first_runs[1:], len(order)) - 1
    # A run is irregular if its transaction continues after a marker, or repeats an offset.
    irregular = np.append(same_transaction & (is_control[:-1] | (first[1:] <= last[:-1])), False)
    has_irregular_run = np.logical_or.reduceat(irregular, first_runs)
    ends_with_marker = is_control[last_runs]
    has_records = first_runs < last_runs
    simple = ~has_irregular_run & ends_with_marker & has_records
    simple &= ~_is_in_journal(runs.ids, id_index[first_runs], epoch[first_runs], states)
    data_records_per_run = np.where(is_control, np.uint64(0), last - first + np.uint64(1))
    counts = np.add.reduceat(data_records_per_run, first_runs)
    topic, partition = key
    remaining = np.ones(len(first_runs), np.bool_)
    for marker in ("commit", "abort"):
        is_marker = np.array([record_kind.marker == marker.encode() for record_kind in runs.kinds])
        selected = simple & is_marker[kind[last_runs]]
        remaining &= ~selected
        begins, ends = first_runs[selected], last_runs[selected]
        insert_arrays(
            writer.connection,
            _TABLE,
            len(begins),
            {
                "transactional_id": to_sql_names(runs.ids, id_index[begins]),
                "producer_epoch": epoch[begins],
                "topic": to_sql_name(topic),
                "partition": to_sql_number(partition),
                "outcome": "committed" if marker == "commit" else "aborted",
                "written_records": counts[selected],
                "first_offset": first[begins],
                "last_offset": last[ends - 1],  # of the run before the marker
                "marker": marker,
                "marker_offset": last[ends],
                "staged_records": 0,
                "staged_offsets": 0,
            },
        )
    spans = zip(first_runs[remaining], last_runs[remaining], strict=True)
    return (sorted(order[head : tail + 1].tolist()) for head, tail in spans)


def _is_in_journal(
    ids: Sequence[bytes], id_index: _Codes, epoch: Int64s, states: Mapping[str, Transaction]
) -> Mask:
    """For each ID and epoch, does the journal have a state?"""
    journal_states = (states.get(from_name(stored_id)) for stored_id in ids)
    epochs = [-1 if state is None else state.epoch for state in journal_states]
    in_journal: Mask = np.array(epochs, np.int64)[id_index] == epoch
    return in_journal


def _other_rows(
    key: PartitionKey,
    runs: _Runs,
    transactions: Iterable[list[int]],
    states: Mapping[str, Transaction],
    staged: dict[str, _StagedCounts],
) -> Iterator[Row]:
    """Yield the rows of the transactions that are not simple, given the run indexes of each.

    Counts that go into a row are removed from ``staged``, because the caller writes a separate row
    for each entry that remains there.
    """
    for run_indexes in transactions:
        records = _WrittenRecords()
        for index in run_indexes:
            kind = runs.kinds[runs.kind.item(index)]
            records.add(kind, runs.first.item(index), runs.last.item(index))
        transactional_id, epoch = from_name(kind.transactional_id), runs.epoch.item(run_indexes[0])
        state = states.get(transactional_id)
        is_in_journal = state is not None and state.epoch == epoch
        counts = staged.get(transactional_id, _NOTHING_STAGED) if is_in_journal else _NOTHING_STAGED
        rows = _written_rows(state, (transactional_id, epoch), key, records, counts)
        if rows and is_in_journal:
            staged.pop(transactional_id, None)
        yield from rows


@dataclass(slots=True)
class _WrittenRecords:
    """The records of a transaction in one partition, and its last marker in that partition.

    ``records`` lists ranges of offsets as (first, last).
    """

    records: list[tuple[int, int]] = field(default_factory=list)
    marker: str | None = None
    marker_offset: int = -1

    def add(self, kind: RecordKind, first: int, last: int) -> None:
        """Add a run of records or of markers."""
        if not kind.control:
            self.records.append((first, last))
        elif last > self.marker_offset:
            self.marker, self.marker_offset = from_name(kind.marker), last

    def split_at_marker(self) -> Iterator[tuple[str | None, list[tuple[int, int]]]]:
        """Yield the records before the marker, and the records after it, which have no marker."""
        merged = _merge_ranges(self.records)
        marker_offset = self.marker_offset
        before = [
            (first, min(last, marker_offset - 1)) for first, last in merged if first < marker_offset
        ]
        after = [
            (max(first, marker_offset + 1), last) for first, last in merged if last > marker_offset
        ]
        yield self.marker, before
        yield None, after


def _merge_ranges(ranges: Sequence[tuple[int, int]]) -> list[tuple[int, int]]:
    """The union of ranges in ascending order."""
    merged: list[tuple[int, int]] = []
    for first, last in sorted(ranges):
        if merged and first <= merged[-1][1] + 1:
            merged[-1] = (merged[-1][0], max(merged[-1][1], last))
        else:
            merged.append((first, last))
    return merged


def _count_staged(states: Iterable[Transaction]) -> dict[PartitionKey, dict[str, _StagedCounts]]:
    """What each transactional ID has staged, by partition."""
    counts: dict[PartitionKey, dict[str, _StagedCounts]] = {}
    for state in states:
        for item in state.messages:
            ids = counts.setdefault((item.topic, item.partition), {})
            records, offsets = ids.get(state.id, _NOTHING_STAGED)
            ids[state.id] = records + 1, offsets
        for offset in state.offsets:
            ids = counts.setdefault((offset.topic, offset.partition), {})
            records, offsets = ids.get(state.id, _NOTHING_STAGED)
            ids[state.id] = records, offsets + 1
    return counts


def _written_rows(
    state: Transaction | None,
    transaction: TransactionKey,
    key: PartitionKey,
    records: _WrittenRecords,
    staged: _StagedCounts,
) -> list[Row]:
    """One row for each outcome of the records. Only the first row reports what is ``staged``."""
    _, epoch = transaction
    outcomes: dict[str, tuple[str | None, list[tuple[int, int]]]] = {}
    for marker, ranges in records.split_at_marker():
        if ranges:
            outcome = _decide_outcome(state, epoch, marker)
            _, outcome_ranges = outcomes.setdefault(outcome, (marker, []))
            outcome_ranges.extend(ranges)
    return [
        _make_row(transaction, key, outcome, _NOTHING_STAGED if index else staged)
        | {
            "written_records": sum(last - first + 1 for first, last in ranges),
            "first_offset": min(first for first, _ in ranges),
            "last_offset": max(last for _, last in ranges),
            "marker": marker,
            "marker_offset": None if marker is None else records.marker_offset,
        }
        for index, (outcome, (marker, ranges)) in enumerate(outcomes.items())
    ]


def _make_row(
    transaction: TransactionKey, key: PartitionKey, outcome: str, staged: _StagedCounts
) -> dict[str, object]:
    transactional_id, epoch = transaction
    topic, partition = key
    staged_records, staged_offsets = staged
    return {
        "transactional_id": transactional_id,
        "producer_epoch": epoch,
        "topic": topic,
        "partition": partition,
        "outcome": outcome,
        "written_records": 0,
        "staged_records": staged_records,
        "staged_offsets": staged_offsets,
    }


def _decide_outcome(state: Transaction | None, epoch: int, marker: str | None) -> str:
    """The outcome of a transaction's records. ``marker`` is the next marker in their partition."""
    journal_state = None
    if state is not None and state.epoch == epoch and not state.expired:
        journal_state = state.state
    if marker == "commit" and journal_state in {"committed", None}:
        return "committed"
    if journal_state == "aborted" or (journal_state is None and marker == "abort"):
        return "aborted"
    if journal_state in COMMITTING_STATES:
        return "committing"
    return "aborting" if journal_state == "prepare_abort" else "undecided"
