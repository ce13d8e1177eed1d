"""Read the transaction journal frame by frame, and search for valid frames after damage.

The journal is an append-only file. Each change of a transaction adds a *frame* with its new state,
so the last frame of each transactional ID counts::

    length (4 bytes) | JSON payload | checksum (4 bytes)

:func:`scan_journal` reads frames up to the first problem, and then decides what that problem is. A
crash during an append leaves a last frame that is incomplete or has a wrong checksum. The broker
truncates such a *torn tail* at startup. But a damaged length field in the middle of the file can
look the same, and truncating there would lose transactions. So the scan searches the rest of the
file, and lists the valid frames that it finds in ``frames_after_damage``. If there are any, or if
the problem is of another kind, the broker refuses to start.

A scan can follow the rules of this broker, or also accept the formats of later releases of upstream
Cursus.

Source: docs/spec/journal.md, sections 1 and 2; docs/spec/README.md, decisions 3 and 10.
"""

import struct
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Final, Literal

from cursus.catalogue import FINDINGS
from cursus.catalogue.findings import FormatError
from cursus.console.display import shorten
from cursus.console.terminal import format_quantity
from cursus.formats import crlf, timestamps
from cursus.formats.json import canonical as canonical_json
from cursus.formats.metadata import journal as journal_format
from cursus.formats.metadata.journal import Transaction
from cursus.replay.checks.journal_commits import GroupCommits, add_commit
from cursus.replay.interfaces import ByteSource

#: Whose rules a scan follows. The letters are those of the specification.
Profile = Literal["A", "B"]
THIS_RELEASE: Final = "A"
LATER_RELEASES: Final = "B"
#: The payload versions that a broker reads, by profile.
VERSIONS: Final[Mapping[Profile, frozenset[int]]] = {
    THIS_RELEASE: frozenset({1}),
    LATER_RELEASES: journal_format.KNOWN_VERSIONS,
}
STATES: Final[Mapping[Profile, frozenset[str]]] = {
    THIS_RELEASE: frozenset({"open", "committing", "committed", "aborted"}),
    LATER_RELEASES: frozenset(
        {"open", "committing", "committed", "aborted", "prepare_commit", "prepare_abort"}
    ),
}
_U32 = struct.Struct(">I")
_CHUNK: Final = 1 << 20


@dataclass(frozen=True, slots=True)
class JournalFrame:
    """A frame of the journal.

    A frame ``after_damage`` follows a problem, and has no effect.
    """

    position: int
    length: int
    version: int
    kind: str
    transactional_id: str
    state: str
    epoch: int
    revision: int
    updated_at: int
    after_damage: bool = False
    unknown_members: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class JournalProblem:
    """The problem that stopped the scan.

    If ``repair`` is True, the broker truncates the file at ``position`` and continues.
    """

    code: str
    position: int
    message: str
    repair: bool
    found_length: int | None = None
    version: int | None = None
    action: str | None = None


@dataclass(slots=True)
class JournalScan:
    """The result of a scan.

    ``latest`` contains the last state of each transactional ID, and ``positions`` the position of
    its frame. ``superseded`` has the last state of each earlier epoch that has staged records.
    ``commits`` has the offsets that transactions have committed, by group. With
    ``summarize_finished``, finished transactions do not keep the content of their records.

    ``next_epoch`` is the next unused producer epoch. Later releases store a lower bound for it in
    the journal, which is the ``watermark``.
    """

    size: int
    summarize_finished: bool = False
    frames: list[JournalFrame] = field(default_factory=list)
    latest: dict[str, Transaction] = field(default_factory=dict)
    positions: dict[str, int] = field(default_factory=dict)
    commits: dict[str, GroupCommits] = field(default_factory=dict)
    problem: JournalProblem | None = None
    frames_after_damage: list[JournalFrame] = field(default_factory=list)
    searched_to_end: bool = False
    watermark: int | None = None
    next_epoch: int = 0
    superseded: list[Transaction] = field(default_factory=list)

    @property
    def end(self) -> int:
        """The position after the last accepted frame."""
        return self.problem.position if self.problem else self.size


class _FileShrankError(Exception):
    """The file has become shorter since the start of the scan."""


def scan_journal(
    source: ByteSource,
    size: int,
    profile: Profile = THIS_RELEASE,
    *,
    summarize_finished: bool = False,
    start: int = 0,
    for_writer: bool = False,
) -> JournalScan:
    """Scan a journal of ``size`` bytes. Damage in the journal never raises an exception.

    With ``summarize_finished``, finished transactions do not keep the content of their records.
    The frames before the position ``start`` are left out. A later release cuts every apparent torn
    tail off, except the first frame. Only a scan ``for_writer`` says so, and tells whether the cut
    loses complete frames.
    """
    scan = JournalScan(size, summarize_finished)
    position = start
    try:
        while position < size:
            next_position = _read_frame(source, scan, position, profile)
            if next_position is None:
                break
            position = next_position
        if scan.problem is not None:
            _find_frames_after_problem(source, scan)
            is_text_mode_copy = _detect_text_mode_copy(source, scan)
            if not is_text_mode_copy and (profile == THIS_RELEASE or for_writer):
                _check_torn_tail(source, scan)
            if for_writer and scan.problem.repair and position == 0:
                advice = FINDINGS["journal_frame_checksum_mismatch"].action
                scan.problem = replace(scan.problem, repair=False, action=advice)
    except _FileShrankError:
        scan.problem = JournalProblem(
            "file_changed_while_reading",
            position,
            "the journal became shorter while it was being read",
            repair=False,
        )
    return scan


def _read_exactly(source: ByteSource, length: int, position: int) -> bytes:
    """Read exactly ``length`` bytes. Raises :class:`_FileShrankError` if the file ends earlier."""
    parts = []
    total = 0
    while total < length:
        data = source.pread(length - total, position + total)
        if not data:
            raise _FileShrankError
        parts.append(data)
        total += len(data)
    return b"".join(parts)


def _read_length(source: ByteSource, size: int, position: int) -> int | JournalProblem:
    """Read the length field at ``position``, and check that the frame is complete."""
    remaining = size - position
    if remaining < 4:
        text = f"the journal ends after {format_quantity(remaining, 'byte')} of a length field"
        return JournalProblem("journal_frame_truncated", position, text, repair=True)
    length = int.from_bytes(_read_exactly(source, 4, position), "big")
    if not 0 < length <= journal_format.MAX_PAYLOAD_BYTES:
        ends_file = remaining == 4
        code = "journal_frame_truncated" if ends_file else "journal_frame_length_invalid"
        limit = journal_format.MAX_PAYLOAD_BYTES
        text = f"the length field says {length:,} bytes, but a frame has 1 to {limit:,}"
        return JournalProblem(code, position, text, repair=ends_file, found_length=length)
    if journal_format.OVERHEAD + length > remaining:
        text = (
            f"the length field says {format_quantity(length, 'byte')}, but only {remaining - 4:,} "
            "remain in the file"
        )
        return JournalProblem(
            "journal_frame_truncated", position, text, repair=True, found_length=length
        )
    return length


def _read_frame(
    source: ByteSource, scan: JournalScan, position: int, profile: Profile
) -> int | None:
    """Read one frame. Returns the position of the next frame, or ``None`` after a problem."""
    length = _read_length(source, scan.size, position)
    if isinstance(length, JournalProblem):
        scan.problem = length
        return None
    payload = _read_payload(source, position, length)
    if payload is None:
        is_last_frame = position + journal_format.OVERHEAD + length == scan.size
        scan.problem = JournalProblem(
            "journal_frame_checksum_mismatch",
            position,
            "the last frame does not match its checksum"
            if is_last_frame
            else "a frame does not match its checksum",
            repair=is_last_frame and profile == THIS_RELEASE,
            found_length=length,
        )
        return None
    try:
        envelope = journal_format.decode(payload, versions=VERSIONS[profile])
        _apply_frame(scan, envelope, position, length)
    except FormatError as error:
        version = error.detail.get("version")
        scan.problem = JournalProblem(
            error.code,
            position,
            error.message,
            repair=False,
            found_length=length,
            version=version if isinstance(version, int) else None,
        )
        return None
    return position + journal_format.OVERHEAD + length


def _apply_frame(
    scan: JournalScan, envelope: journal_format.Envelope, position: int, length: int
) -> None:
    """Apply a decoded frame (``envelope``) to ``scan``.

    A frame has a whole transaction. In later releases, it can instead have a *delta*, which changes
    the previous state, or a watermark.
    """
    transaction = envelope.transaction
    if envelope.kind == "delta" and envelope.delta is not None:
        # Not packed as below, because the next delta would have to unpack all records again.
        transaction = journal_format.apply_delta(scan.latest, envelope.delta)
    elif transaction is not None:
        # To save memory, drop the content of the transaction's records, or pack them.
        transaction = (
            journal_format.summarize_finished(transaction)
            if scan.summarize_finished and transaction.state in journal_format.FINISHED
            else journal_format.pack_staged(transaction)
        )
    if envelope.watermark is not None:
        scan.watermark = max(scan.watermark or 0, envelope.watermark)
        scan.next_epoch = max(scan.next_epoch, envelope.watermark)
    if transaction is not None:
        previous = scan.latest.get(transaction.id)
        if previous is not None and previous.epoch != transaction.epoch and previous.messages:
            scan.superseded.append(previous)
        scan.latest[transaction.id] = transaction
        scan.positions[transaction.id] = position
        unpacked = envelope.transaction or transaction
        add_commit(scan.commits, unpacked, position)
        scan.next_epoch = max(scan.next_epoch, transaction.epoch + 1)
    scan.frames.append(_describe_frame(envelope, transaction, position, length, after_damage=False))


def _describe_frame(
    envelope: journal_format.Envelope,
    transaction: Transaction | None,
    position: int,
    length: int,
    *,
    after_damage: bool,
) -> JournalFrame:
    return JournalFrame(
        position=position,
        length=length + journal_format.OVERHEAD,
        version=envelope.version,
        kind=envelope.kind,
        # Many frames have the same ID and state, so their rows share the strings.
        transactional_id=sys.intern(transaction.id) if transaction else "",
        state=sys.intern(transaction.state) if transaction else "",
        epoch=transaction.epoch if transaction else (envelope.watermark or 0),
        revision=transaction.revision if transaction else 0,
        updated_at=transaction.updated_at if transaction else timestamps.ZERO,
        after_damage=after_damage,
        unknown_members=envelope.unknown_members,
    )


def _detect_text_mode_copy(source: ByteSource, scan: JournalScan) -> bool:
    """If a copy in text mode has added CR bytes, say so in ``scan.problem`` and return True."""
    problem = scan.problem
    assert problem is not None
    data = _read_exactly(source, min(scan.size - problem.position, _CHUNK), problem.position)
    frame = crlf.undo_text_mode(data)
    if frame is None or len(frame) < journal_format.OVERHEAD:
        return False
    end = 4 + int.from_bytes(frame[:4], "big")
    stored_checksum = int.from_bytes(frame[end : end + 4], "big")
    if end + 4 > len(frame) or stored_checksum != journal_format.checksum(frame[4:end]):
        return False
    scan.problem = replace(
        problem,
        code="journal_corrupt_non_tail" if problem.repair else problem.code,
        message=crlf.CAUSE,
        repair=False,
        action=crlf.ADVICE,
    )
    return True


def _check_torn_tail(source: ByteSource, scan: JournalScan) -> None:
    """Withdraw the ``repair`` of ``scan.problem`` if truncating could lose a complete frame."""
    problem = scan.problem
    if problem is None or not problem.repair:
        return
    position = problem.position
    reason = ""
    if scan.frames_after_damage:
        first = scan.frames_after_damage[0].position
        frames = format_quantity(len(scan.frames_after_damage), "complete frame")
        reason = f"{frames} can be read after this point, the first at byte {first}"
    elif not scan.searched_to_end:
        reason = "The rest of the file could not be searched completely, so a cut could lose frames"
    elif problem.code == "journal_frame_truncated" and problem.found_length is not None:
        remaining = scan.size - position - 4
        if 0 < problem.found_length <= journal_format.MAX_PAYLOAD_BYTES and remaining > 0:
            reason = _explain_why_not_torn(
                _read_exactly(
                    source, min(remaining, journal_format.MAX_PAYLOAD_BYTES), position + 4
                ),
                problem.found_length,
            )
    if reason:
        scan.problem = JournalProblem(
            "journal_corrupt_non_tail",
            position,
            f"{problem.message}. {reason}",
            repair=False,
            found_length=problem.found_length,
        )


def _explain_why_not_torn(data: bytes, length: int) -> str:
    """Return the reason why ``data`` is not the start of a frame, or an empty string."""
    start = journal_format.PAYLOAD_START
    if data[: len(start)] != start[: len(data)]:
        return "The bytes after the length field are not the beginning of a frame"
    end = canonical_json.find_document_end(data)
    if end is not None and end != length:
        return f"The frame is complete and has {end:,} bytes, so only its length field is wrong"
    return ""


def _find_frames_after_problem(source: ByteSource, scan: JournalScan) -> None:
    """List the valid frames after the problem.

    A frame is valid if it has a plausible length, a correct checksum and a JSON payload. The search
    may check the same bytes several times, because byte sequences that look like frames can
    overlap. To avoid quadratic time, it checks at most four times as many bytes as the file
    contains, plus the maximum size of one payload. If this limit is reached, the search stops and
    ``searched_to_end`` stays False.
    """
    assert scan.problem is not None
    size, payload_prefix = scan.size, journal_format.PAYLOAD_START
    budget = 4 * size + journal_format.MAX_PAYLOAD_BYTES
    position = scan.problem.position + 1 + 4  # the payload of a frame that begins one byte later
    chunk_start, chunk = position, b""
    while position + len(payload_prefix) <= size:
        if position + len(payload_prefix) > chunk_start + len(chunk):
            position = source.data_from(position)
            if position + len(payload_prefix) > size:
                break
            chunk_start, chunk = (
                position,
                _read_exactly(source, min(_CHUNK, size - position), position),
            )
        index = chunk.find(payload_prefix, position - chunk_start)
        if index < 0:
            position = chunk_start + len(chunk) - len(payload_prefix) + 1
            continue
        position = chunk_start + index
        length = _read_plausible_length(source, size, position - 4)
        budget -= length
        if budget < 0:
            return
        frame = _salvage_frame(source, scan, position - 4, length) if length else None
        if frame is None:
            position += 1
        else:
            scan.frames_after_damage.append(frame)
            position = frame.position + frame.length + 4
    scan.searched_to_end = True


def _read_plausible_length(source: ByteSource, size: int, position: int) -> int:
    """Return the payload length of a frame at ``position``, or 0 if the length is impossible."""
    (length,) = _U32.unpack(_read_exactly(source, 4, position))
    fits = (
        0 < length <= journal_format.MAX_PAYLOAD_BYTES
        and position + journal_format.OVERHEAD + length <= size
    )
    return int(length) if fits else 0


def _read_payload(source: ByteSource, position: int, length: int) -> bytes | None:
    """Read the payload of the frame at ``position``. Returns ``None`` for a wrong checksum."""
    if length > _CHUNK:  # a second read is cheaper than a copy
        payload = _read_exactly(source, length, position + 4)
        stored_checksum = _read_exactly(source, 4, position + 4 + length)
    else:
        data = _read_exactly(source, length + 4, position + 4)
        payload, stored_checksum = data[:length], data[length:]
    return payload if _U32.unpack(stored_checksum)[0] == journal_format.checksum(payload) else None


def _salvage_frame(
    source: ByteSource, scan: JournalScan, position: int, length: int
) -> JournalFrame | None:
    """Decode a frame after the problem and note its commit. Returns ``None`` if it is invalid."""
    payload = _read_payload(source, position, length)
    if payload is None:
        return None
    try:
        envelope = journal_format.decode(payload, versions=VERSIONS[LATER_RELEASES])
    except FormatError:
        return None
    if envelope.transaction is not None:
        add_commit(scan.commits, envelope.transaction, position)
    return _describe_frame(envelope, envelope.transaction, position, length, after_damage=True)


def find_transaction_problem(
    transaction: Transaction, profile: Profile = THIS_RELEASE
) -> tuple[str, str] | None:
    """Check whether a broker can load a transaction.

    Returns the code and text of the first violated rule, or ``None``.

    Source: docs/spec/journal.md, section 2.1.
    """
    if not transaction.id or not transaction.producer:
        return "txn_identity_invalid", "its id or its producer is empty"
    if transaction.epoch < 0:
        return "txn_epoch_negative", f"its epoch is {transaction.epoch}"
    if transaction.revision < 1:
        return "txn_revision_missing", "it has no revision"
    if (
        profile == LATER_RELEASES
        and transaction.offset_reservations_pending
        and not _may_reserve_offsets(transaction)
    ):
        return "txn_reservation_pending_invalid", "its offset reservations cannot be pending"
    if transaction.state not in STATES[profile]:
        return (
            "txn_state_invalid",
            f'its state "{shorten(transaction.state)}" is not known',
        )
    problem = _check_timestamps(transaction.created_at, transaction.updated_at)
    return ("txn_timestamps_invalid", problem) if problem else None


def _may_reserve_offsets(transaction: Transaction) -> bool:
    """Does a later release allow this transaction to have pending offset reservations?"""
    if transaction.mode != "transactional_processing_v1" or not transaction.offsets:
        return False
    return not (transaction.expired or transaction.ready or transaction.offsets_materialized)


def _check_timestamps(created: int, updated: int) -> str:
    """Describe a problem with the times of a transaction. The result is empty if they are valid."""
    if timestamps.ZERO in {created, updated}:
        problem = "a time is missing"
    elif updated < created:
        problem = "it was updated before it was created"
    elif not timestamps.is_writable(created) or not timestamps.is_writable(updated):
        problem = "a time is outside the years 0 to 9999 in UTC"
    else:
        return ""
    return f"{problem} (created {_format_timestamp(created)}, updated {_format_timestamp(updated)})"


def _format_timestamp(value: int) -> str:
    """Format a time in UTC for a message, even if its year is out of range."""
    if value == timestamps.ZERO:
        return "at no time"
    if timestamps.is_writable(value):
        return timestamps.format_rfc3339(value)
    return "in the year 10000" if value > 0 else "before the year 0"
