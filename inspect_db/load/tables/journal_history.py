"""Find the transactions in the frames of the journal: how each ended, and what it had staged.

The replay keeps only the last state of each transactional ID, so earlier transactions are read from
the file again. Every frame repeats the records that were staged before it. So the last frame of a
transaction is usually the only one to decode, and one transaction is in memory at a time.

Source: docs/spec/journal.md, sections 1.3, 1.5 and 3.1.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise
from typing import Final

from cursus.findings import FormatError
from cursus.formats.metadata import journal as tj
from cursus.formats.metadata.journal import Envelope, Message, StagedRecord, Transaction
from cursus.replay.checks.journal_scan import VERSIONS, JournalFrame
from cursus.replay.interfaces import ByteSource

#: A frame with the same records can be this many bytes shorter, because of its state and times.
_SLACK: Final = 32
_OUTCOMES: Final = {
    **{state: state for state in ("open", "committing", "committed", "aborted")},
    "prepare_commit": "committing",
    "prepare_abort": "aborted",
}
_Read = Callable[[JournalFrame], Envelope | None]


@dataclass(slots=True)
class Attempt:
    """One transaction with its ``frames``, which can begin with an initialisation.

    ``end`` is the frame that committed or aborted it. That can be the next initialisation.
    ``records`` has each staged record once, with its last frame and its number in that frame.
    """

    frames: list[JournalFrame]
    initialised: bool
    outcome: str = "undecided"
    end: JournalFrame | None = None
    topics: set[str] = field(default_factory=set)
    records: list[tuple[JournalFrame, int, StagedRecord]] = field(default_factory=list)


def read_frame(source: ByteSource, frame: JournalFrame) -> Envelope | None:
    """Decode a frame again. The result is ``None`` if the journal has changed since its scan."""
    try:
        data = source.pread(frame.length - 4, frame.position + 4)
        payload = data[:-4]
        if int.from_bytes(data[-4:], "big") != tj.checksum(payload):
            return None
        return tj.decode(payload, versions=VERSIONS["B"])
    except (OSError, FormatError):
        return None


def attempts(
    source: ByteSource, frames: Sequence[JournalFrame], decoded: Mapping[int, Transaction]
) -> Iterator[Attempt]:
    """The transactions of each ID in turn. ``frames`` are in the order of the file.

    ``decoded`` has the states that are already in memory, by the position of their frame.
    """

    def read(frame: JournalFrame) -> Envelope | None:
        state = decoded.get(frame.position)
        if state is None or frame.kind != "snapshot" or tj.is_outline(state):
            return read_frame(source, frame)
        return Envelope(frame.version, "snapshot", state)

    damage = [b.position for a, b in pairwise(frames) if a.position + a.length != b.position]
    by_id: dict[str, list[JournalFrame]] = {}
    for frame in frames:
        named = _named(source, frame) if frame.salvage and frame.kind == "delta" else frame
        if named.transactional_id:
            by_id.setdefault(named.transactional_id, []).append(named)
    for own in by_id.values():
        found = _split(read, own)
        for number, attempt in enumerate(found, 1):
            _read_contents(read, attempt)
            _decide(attempt, found[number] if number < len(found) else None, damage)
            yield attempt
            attempt.records = []


def _state(envelope: Envelope | None) -> Transaction:
    if envelope is None:
        return Transaction()
    return envelope.delta["metadata"] if envelope.delta else envelope.transaction or Transaction()


def _named(source: ByteSource, frame: JournalFrame) -> JournalFrame:
    """A delta after damage, with the values that the scan could not merge."""
    it = _state(read_frame(source, frame))
    return replace(
        frame, transactional_id=it.id, state=it.state, epoch=it.epoch, revision=it.revision
    )


def _split(read: _Read, frames: Sequence[JournalFrame]) -> list[Attempt]:
    """Divide the frames of one ID into transactions."""
    found: list[Attempt] = []
    finished = False
    for frame, then in zip(frames, [*frames[1:], None], strict=True):
        # Only an initialised producer can begin, so most of these frames need no decoding.
        initialises = frame.state == "aborted" and (
            (then is not None and (then.state, then.epoch) == ("open", frame.epoch))
            or _state(read(frame)).ready
        )
        if (
            initialises
            or not found
            or frame.epoch != found[-1].frames[0].epoch
            or (finished and frame.state not in tj.FINISHED)
        ):
            found.append(Attempt([frame], initialises))
        else:
            found[-1].frames.append(frame)
        finished = frame.state in tj.FINISHED and not initialises
    return found


def _read_contents(read: _Read, attempt: Attempt) -> None:
    """Find the records and topics of a transaction, and its own frame that ends it."""
    seen: set[tuple[str, int, Message]] = set()
    covered = 0
    for frame in reversed(attempt.frames[attempt.initialised :]):
        finished = frame.state in tj.FINISHED
        if not finished and frame.kind == "snapshot" and frame.length <= covered:
            continue
        if (envelope := read(frame)) is None:
            continue
        if frame.kind == "snapshot":
            covered = frame.length + _SLACK
        if finished and not _state(envelope).expired:
            attempt.end = frame
        attempt.topics.update(tj.topics_besides_records(envelope))
        for item, record in enumerate(tj.records_in(envelope)):
            # A repeated request is staged twice, but a commit appends its record once.
            identity = (record.topic, record.partition, record.message)
            if identity not in seen:
                seen.add(identity)
                attempt.topics.add(record.topic)
                attempt.records.append((frame, item, record))


def _decide(attempt: Attempt, following: Attempt | None, damage: Sequence[int]) -> None:
    """Set the outcome. An initialisation aborts a transaction that is still open."""
    last = attempt.frames[-1]
    attempt.outcome = _OUTCOMES.get(last.state, "undecided")
    if attempt.outcome != "open" or following is None:
        return
    first = following.frames[0]
    # A damaged part between the two frames may have had the commit.
    adjacent = first.revision == last.revision + 1 or (
        bisect_right(damage, last.position) == bisect_right(damage, first.position)
    )
    if following.initialised and adjacent:
        attempt.outcome, attempt.end = "aborted", first
    else:
        attempt.outcome = "undecided"
