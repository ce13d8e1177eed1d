"""Load the transaction journal, and the outcome of each transaction's records.

The last journal frame of a transactional ID determines the outcome of its records. If the frame and
the records have different epochs, the next marker in the partition determines the outcome. Frames
that follow a damaged part of the journal are also used, although no broker reads them.

Source: docs/spec/journal.md, sections 1 and 5.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

import numpy as np

from cursus import layout
from cursus.evidence.progress import tick
from cursus.findings import FormatError
from cursus.formats import canonical_json, timestamps, transaction_journal
from cursus.formats.canonical_json import JsonError
from cursus.formats.transaction_journal import Transaction
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.checks.journal_scan import VERSIONS, JournalFrame
from cursus.replay.checks.transactions import JournalReplay
from cursus.replay.interfaces import Evidence, UnreadableError
from cursus.replay.plan import Partition, Plan
from inspect_db.load.journal_history import attempts
from inspect_db.load.offset_runs import OffsetRuns
from inspect_db.load.options import BuildOptions
from inspect_db.load.scan_cache import Summary
from inspect_db.load.staged_records import StagedRecords
from inspect_db.load.writer import Row, Writer

#: A transactional ID and a producer epoch.
TransactionKey = tuple[str, int]
#: The numbers of staged records and of staged offsets.
_Staged = tuple[int, int]
_NOTHING: Final[_Staged] = (0, 0)
#: The columns ``initialisation``, ``outcome`` and ``topics`` of a frame.
_Mark = tuple[bool, str | None, str | None]
_PLAIN: Final[_Mark] = (False, None, None)
_INITIALISATION: Final[_Mark] = (True, None, None)


def load_transactions(
    writer: Writer,
    evidence: Evidence,
    judged: Plan,
    summaries: Mapping[str, Summary],
    options: BuildOptions,
) -> None:
    """Write the journal and the records of its transactions."""
    journal = judged.journal
    frames = (*journal.frames, *journal.salvage)  # in the order of the file
    last = {frame.transactional_id: frame for frame in frames if frame.transactional_id}
    states = dict(_last_states(evidence, journal, last))
    writer.insert(
        "transactions", (_transaction(evidence, last[name], item) for name, item in states.items())
    )
    writer.insert("staged_offsets", _staged_offsets(states.values()))
    writer.insert("transaction_partitions", _partitions(states, judged, summaries))
    decoded = {last[name].position: state for name, state in states.items()}
    marks = _load_history(StagedRecords(writer, options), evidence, frames, decoded)
    writer.insert(
        "journal_frames", (_frame(evidence, it, marks.get(it.position, _PLAIN)) for it in frames)
    )


# -- the journal ---------------------------------------------------------------------------


def _load_history(
    staged: StagedRecords,
    evidence: Evidence,
    frames: Sequence[JournalFrame],
    decoded: Mapping[int, Transaction],
) -> dict[int, _Mark]:
    """Write the staged records, and return what the frame at each position means."""
    marks: dict[int, _Mark] = {}
    if not frames:
        return marks
    # If the journal has gone since its scan, the build reports it as a changed file.
    with suppress(OSError, UnreadableError), evidence.open(layout.JOURNAL) as source:
        for attempt in attempts(source, frames, decoded):
            tick()
            staged.add(attempt)
            topics = ",".join(sorted(attempt.topics)) or None
            own, mark = attempt.frames, (False, None, topics)
            if attempt.initialised:
                marks.setdefault(own[0].position, _INITIALISATION)  # or it ended a transaction
            for frame in own[attempt.initialised :]:
                marks[frame.position] = mark
            if end := attempt.end:
                marks[end.position] = (end.position > own[-1].position, attempt.outcome, topics)
    staged.finish()
    return marks


def _frame(evidence: Evidence, frame: JournalFrame, mark: _Mark) -> Row:
    return {
        "file_id": layout.JOURNAL,
        "position": frame.position,
        "length": frame.length,
        "version": frame.version,
        "kind": frame.kind,
        "transactional_id": frame.transactional_id or None,
        "producer_epoch": frame.epoch,
        "revision": frame.revision,
        "state": frame.state or None,
        "updated_at": frame.updated_at,
        "updated_at_written": _written_time(evidence, frame, "updated_at", frame.updated_at),
        "after_damage": frame.salvage,
        "initialisation": mark[0],
        "outcome": mark[1],
        "topics": mark[2],
    }


def _last_states(
    evidence: Evidence, journal: JournalReplay, last: Mapping[str, JournalFrame]
) -> Iterator[tuple[str, Transaction]]:
    """Each transactional ID, and the transaction in its ``last`` frame."""
    for name in sorted(last):
        frame = last[name]
        state = _read(evidence, frame) if frame.salvage else journal.transactions.get(name)
        if state is not None:
            yield name, state


def _read(evidence: Evidence, frame: JournalFrame) -> Transaction | None:
    """The transaction in a frame that the replay did not read."""
    try:
        payload = _payload(evidence, frame)
        state = transaction_journal.decode(payload, versions=VERSIONS["B"]).transaction
    except (OSError, FormatError):
        return None  # the journal has changed since it was scanned
    return None if state is None else transaction_journal.packed(state)


def _written_time(evidence: Evidence, frame: JournalFrame, member: str, moment: int) -> str | None:
    """The original text of a timestamp in the frame, if its year is not between 0 and 9999.

    For any other timestamp, the result is ``None``.
    """
    if timestamps.is_writable(moment):
        return None
    try:
        payload = canonical_json.parse(_payload(evidence, frame))
    except (OSError, JsonError):
        return None  # the journal has changed since it was scanned
    body = payload.get("transaction") if isinstance(payload, dict) else None
    written = body.get(member) if isinstance(body, dict) else None
    return written if isinstance(written, str) else None


def _payload(evidence: Evidence, frame: JournalFrame) -> bytes:
    with evidence.open(layout.JOURNAL) as source:
        return source.pread(frame.length - transaction_journal.OVERHEAD, frame.position + 4)


def _transaction(evidence: Evidence, frame: JournalFrame, state: Transaction) -> Row:
    return {
        "transactional_id": state.id,
        "producer": state.producer,
        "producer_epoch": state.epoch,
        "revision": state.revision,
        "state": state.state,
        "ready": state.ready,
        "expired": state.expired,
        "began_at": state.created_at,
        "began_at_written": _written_time(evidence, frame, "created_at", state.created_at),
        "changed_at": state.updated_at,
        "changed_at_written": _written_time(evidence, frame, "updated_at", state.updated_at),
        "after_damage": frame.salvage,
        "staged_records": len(state.messages),
        "staged_offsets": len(state.offsets),
        "position": frame.position,
    }


def _staged_offsets(states: Iterable[Transaction]) -> Iterator[Row]:
    for state in states:
        for item, held in enumerate(state.offsets):
            yield {
                "transactional_id": state.id,
                "item": item,
                "group_name": held.group,
                "topic": held.topic,
                "partition": held.partition,
                "committed_offset": held.offset,
                "registration_epoch": held.registration_epoch,
            }


# -- written records -----------------------------------------------------------------------


@dataclass(slots=True)
class _Written:
    """The records of a transaction in one partition, and its last marker in that partition.

    ``records`` lists ranges of offsets as (first, last).
    """

    records: list[tuple[int, int]] = field(default_factory=list)
    marker: str | None = None
    marker_offset: int = -1

    def split(self) -> Iterator[tuple[str | None, list[tuple[int, int]]]]:
        """Yield the records before the marker, and the records after it, which have no marker."""
        merged = _merge(self.records)
        at = self.marker_offset
        before = [(first, min(last, at - 1)) for first, last in merged if first < at]
        after = [(max(first, at + 1), last) for first, last in merged if last > at]
        yield self.marker, before
        yield None, after


def _merge(ranges: Sequence[tuple[int, int]]) -> list[tuple[int, int]]:
    """The union of ranges in ascending order."""
    found: list[tuple[int, int]] = []
    for first, last in sorted(ranges):
        if found and first <= found[-1][1] + 1:
            found[-1] = (found[-1][0], max(found[-1][1], last))
        else:
            found.append((first, last))
    return found


def _written(
    partition: Partition, summaries: Mapping[str, Summary]
) -> dict[TransactionKey, _Written]:
    """The records of transactions in the live segments of a partition."""
    found: dict[TransactionKey, _Written] = {}
    for scan in partition.log.segments:
        summary = summaries[scan.segment.path]
        if summary.transactional:
            _take(found, summary.runs)
    return found


def _take(found: dict[TransactionKey, _Written], runs: OffsetRuns) -> None:
    names = [kind.transactional_id.decode("utf-8", "surrogateescape") for kind in runs.kinds]
    chosen = np.flatnonzero(np.array([bool(name) for name in names])[runs.kind])
    for code, first, last in zip(
        runs.kind[chosen].tolist(),
        runs.first[chosen].tolist(),
        runs.last[chosen].tolist(),
        strict=True,
    ):
        kind = runs.kinds[code]
        written = found.setdefault((names[code], kind.epoch), _Written())
        if not kind.control:
            written.records.append((first, last))
        elif last > written.marker_offset:
            written.marker = kind.marker.decode("utf-8", "surrogateescape")
            written.marker_offset = last


def _staged(states: Iterable[Transaction]) -> dict[PartitionKey, dict[str, _Staged]]:
    """What each transactional ID has staged, by partition."""
    found: dict[PartitionKey, dict[str, _Staged]] = {}
    for state in states:
        for item in state.messages:
            ids = found.setdefault((item.topic, item.partition), {})
            records, offsets = ids.get(state.id, _NOTHING)
            ids[state.id] = records + 1, offsets
        for held in state.offsets:
            ids = found.setdefault((held.topic, held.partition), {})
            records, offsets = ids.get(state.id, _NOTHING)
            ids[state.id] = records, offsets + 1
    return found


def _partitions(
    states: Mapping[str, Transaction], judged: Plan, summaries: Mapping[str, Summary]
) -> Iterator[Row]:
    """The rows of each transaction and partition. Only one partition is in memory at a time."""
    staged = _staged(states.values())
    for key, partition in judged.partitions.items():
        ids = staged.get(key, {})
        for (name, epoch), records in _written(partition, summaries).items():
            state = states.get(name)
            current = state is not None and state.epoch == epoch
            counts = ids.get(name, _NOTHING) if current else _NOTHING
            rows = _written_rows(state, (name, epoch), key, records, counts)
            if rows and current:
                ids.pop(name, None)
            yield from rows
    for key, ids in staged.items():
        for name, counts in ids.items():
            yield _row((name, states[name].epoch), key, "staged", counts)


def _written_rows(
    state: Transaction | None,
    transaction: TransactionKey,
    key: PartitionKey,
    records: _Written,
    staged: _Staged,
) -> list[Row]:
    """One row for each outcome of the records. Only the first row reports what is ``staged``."""
    outcomes: dict[str, tuple[str | None, list[tuple[int, int]]]] = {}
    for marker, ranges in records.split():
        if ranges:
            outcome = _outcome(state, transaction[1], marker)
            outcomes.setdefault(outcome, (marker, []))[1].extend(ranges)
    return [
        _row(transaction, key, outcome, _NOTHING if number else staged)
        | {
            "written_records": sum(last - first + 1 for first, last in ranges),
            "first_offset": min(first for first, _ in ranges),
            "last_offset": max(last for _, last in ranges),
            "marker": marker,
            "marker_offset": None if marker is None else records.marker_offset,
        }
        for number, (outcome, (marker, ranges)) in enumerate(outcomes.items())
    ]


def _row(
    transaction: TransactionKey, key: PartitionKey, outcome: str, staged: _Staged
) -> dict[str, object]:
    return {
        "transactional_id": transaction[0],
        "producer_epoch": transaction[1],
        "topic": key[0],
        "partition": key[1],
        "outcome": outcome,
        "written_records": 0,
        "staged_records": staged[0],
        "staged_offsets": staged[1],
    }


def _outcome(state: Transaction | None, epoch: int, marker: str | None) -> str:
    """The outcome of a transaction's records. ``marker`` is the next marker in their partition."""
    known = None
    if state is not None and state.epoch == epoch and not state.expired:
        known = state.state
    if marker == "commit" and known in {"committed", None}:
        return "committed"
    if known == "aborted" or (known is None and marker == "abort"):
        return "aborted"
    return "committing" if known == "committing" else "undecided"
