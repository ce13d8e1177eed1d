"""Load the transaction journal.

Frames that follow a damaged part of the journal are also used, although no broker reads them.

Source: docs/spec/journal.md, section 1.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Final

from cursus import layout
from cursus.console.progress import tick
from cursus.findings import FormatError
from cursus.formats import timestamps
from cursus.formats.json import canonical as canonical_json
from cursus.formats.json.canonical import JsonError
from cursus.formats.metadata import journal as transaction_journal
from cursus.formats.metadata.journal import Transaction
from cursus.replay.checks.journal_scan import VERSIONS, JournalFrame
from cursus.replay.checks.transactions import JournalReplay
from cursus.replay.interfaces import Evidence, UnreadableError
from cursus.replay.plan import Plan
from inspect_db.load.options import BuildOptions
from inspect_db.load.scan.cache import Summary
from inspect_db.load.tables.journal_history import attempts
from inspect_db.load.tables.staged_records import StagedRecords
from inspect_db.load.tables.stale_rows import Outdated
from inspect_db.load.tables.transaction_partitions import load_written
from inspect_db.load.writer import Row, Writer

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
    outdated: Outdated | None,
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
    load_written(writer, states, judged, summaries, outdated)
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
