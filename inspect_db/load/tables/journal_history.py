"""Reconstruct past transactions from the journal: how each ended, and what it had staged.

The transaction journal is an append-only file of *frames*. Each has the state of one transactional
ID, as a full snapshot or as a delta to the previous state. A transaction *stages* its records there
until it commits. The frames of one ID typically are::

    aborted, ready   the *initialisation*: the producer gets a new epoch
    open             the transaction begins
    open             with record A
    open             with records A and B
    committing       with records A and B
    committed

The scan of the journal keeps only the last state of each ID. So for
:mod:`inspect_db.load.tables.transactions`, this module splits the frames into transactions, and
reads them from the file again. Because snapshots repeat the earlier records, it reads backwards and
skips most of them. One transaction is in memory at a time.

Frames that follow damage have ``after_damage`` set. No broker reads them, but they count here.

Source: docs/spec/journal.md, sections 1.3, 1.5 and 3.1.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise
from typing import Final

from cursus.catalogue.findings import FormatError
from cursus.formats.metadata import journal as tj
from cursus.formats.metadata.journal import Envelope, Message, StagedRecord, Transaction
from cursus.replay.checks.journal_scan import VERSIONS, JournalFrame
from cursus.replay.interfaces import ByteSource

#: A frame with the same records can be this many bytes shorter, because of its state and times.
_LENGTH_TOLERANCE: Final = 32
_OUTCOMES: Final = {
    **{state: state for state in ("open", "committing", "committed", "aborted")},
    "prepare_commit": "committing",
    "prepare_abort": "aborted",
}
_FrameReader = Callable[[JournalFrame], Envelope | None]


@dataclass(slots=True)
class JournalTransaction:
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

    @property
    def frames_after_initialisation(self) -> list[JournalFrame]:
        return self.frames[1:] if self.initialised else self.frames


def read_frame(source: ByteSource, frame: JournalFrame) -> Envelope | None:
    """Decode a frame again. The result is ``None`` if the journal has changed since its scan."""
    try:
        # A frame is a 4-byte length, the payload and a 4-byte checksum.
        data = source.pread(frame.length - 4, frame.position + 4)
        payload = data[:-4]
        if int.from_bytes(data[-4:], "big") != tj.checksum(payload):
            return None
        # Profile "B" accepts every payload version, also those of later releases.
        return tj.decode(payload, versions=VERSIONS["B"])
    except OSError, FormatError:
        return None


def read_transactions(
    source: ByteSource, frames: Sequence[JournalFrame], decoded: Mapping[int, Transaction]
) -> Iterator[JournalTransaction]:
    """The transactions of each ID in turn. ``frames`` are in the order of the file.

    ``decoded`` has the states that are already in memory, by the position of their frame.
    """

    def read(frame: JournalFrame) -> Envelope | None:
        state = decoded.get(frame.position)
        if state is None or frame.kind != "snapshot" or tj.is_summarized(state):
            return read_frame(source, frame)
        return Envelope(frame.version, "snapshot", state)

    # Where a frame does not directly follow the previous one, the bytes between are damaged.
    damage_ends = [b.position for a, b in pairwise(frames) if a.position + a.length != b.position]
    by_id: dict[str, list[JournalFrame]] = {}
    for frame in frames:
        identified = (
            _identify_delta(source, frame)
            if frame.after_damage and frame.kind == "delta"
            else frame
        )
        if identified.transactional_id:
            by_id.setdefault(identified.transactional_id, []).append(identified)
    for id_frames in by_id.values():
        transactions = _split_into_transactions(read, id_frames)
        for number, transaction in enumerate(transactions, 1):
            _read_contents(read, transaction)
            next_transaction = transactions[number] if number < len(transactions) else None
            _set_outcome(transaction, next_transaction, damage_ends)
            yield transaction
            transaction.records = []  # frees the memory once the caller has written them


def _transaction_state(envelope: Envelope | None) -> Transaction:
    if envelope is None:
        return Transaction()
    if envelope.delta:
        state: Transaction = envelope.delta["metadata"]
        return state
    return envelope.transaction or Transaction()


def _identify_delta(source: ByteSource, frame: JournalFrame) -> JournalFrame:
    """Fill in the ID and state of a delta that follows damage, which the scan could not merge."""
    state = _transaction_state(read_frame(source, frame))
    return replace(
        frame,
        transactional_id=state.id,
        state=state.state,
        epoch=state.epoch,
        revision=state.revision,
    )


def _split_into_transactions(
    read: _FrameReader, frames: Sequence[JournalFrame]
) -> list[JournalTransaction]:
    """Divide the frames of one ID into transactions."""
    transactions: list[JournalTransaction] = []
    finished = False
    for frame, next_frame in zip(frames, [*frames[1:], None], strict=True):
        initialises = _is_initialisation(read, frame, next_frame)
        has_new_epoch = not transactions or frame.epoch != transactions[-1].frames[0].epoch
        begins_again = finished and frame.state not in tj.FINISHED
        if initialises or has_new_epoch or begins_again:
            transactions.append(JournalTransaction([frame], initialises))
        else:
            transactions[-1].frames.append(frame)
        finished = frame.state in tj.FINISHED and not initialises
    return transactions


def _is_initialisation(
    read: _FrameReader, frame: JournalFrame, next_frame: JournalFrame | None
) -> bool:
    """Return whether the frame has the state "aborted" and the flag ``ready``."""
    if frame.state != "aborted":
        return False
    # Only an initialised producer can begin, so most of these frames need no decoding.
    if next_frame is not None and (next_frame.state, next_frame.epoch) == ("open", frame.epoch):
        return True
    return _transaction_state(read(frame)).ready


def _read_contents(read: _FrameReader, transaction: JournalTransaction) -> None:
    """Find the records and topics of a transaction, and its own frame that ends it."""
    seen: set[tuple[str, int, Message]] = set()
    covered_length = 0
    # An unfinished transaction only gains records. So a snapshot that is no longer than a later,
    # decoded one (``covered_length``) has no further records, and is skipped.
    for frame in reversed(transaction.frames_after_initialisation):
        finished = frame.state in tj.FINISHED
        if not finished and frame.kind == "snapshot" and frame.length <= covered_length:
            continue
        if (envelope := read(frame)) is None:
            continue
        if frame.kind == "snapshot":
            covered_length = frame.length + _LENGTH_TOLERANCE
        # An expired transaction is written again without its records, long after its end.
        if finished and not _transaction_state(envelope).expired:
            transaction.end = frame
        transaction.topics.update(tj.list_offset_and_participant_topics(envelope))
        for item, record in enumerate(tj.list_records_of_frame(envelope)):
            # A repeated request is staged twice, but a commit appends its record once.
            identity = (record.topic, record.partition, record.message)
            if identity not in seen:
                seen.add(identity)
                transaction.topics.add(record.topic)
                transaction.records.append((frame, item, record))


def _set_outcome(
    transaction: JournalTransaction,
    next_transaction: JournalTransaction | None,
    damage_ends: Sequence[int],
) -> None:
    """Set the outcome. An initialisation aborts a transaction that is still open."""
    last = transaction.frames[-1]
    transaction.outcome = _OUTCOMES.get(last.state, "undecided")
    if transaction.outcome != "open" or next_transaction is None:
        return
    first = next_transaction.frames[0]
    # A damaged part between the two frames may have had the commit.
    no_frame_lost = first.revision == last.revision + 1 or (
        bisect_right(damage_ends, last.position) == bisect_right(damage_ends, first.position)
    )
    if next_transaction.initialised and no_frame_lost:
        transaction.outcome, transaction.end = "aborted", first
    else:
        transaction.outcome = "undecided"
