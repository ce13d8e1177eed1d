"""Choose the records of a backup that may replace loss records.

A rebuild *gives up* the offsets whose records it cannot keep, and a backup that it has not seen may
have them. ``backfill`` proves that such a backup has the same log, as for any gap. But a broker has
run since, and the backup can be a copy of the very damage, so a record must also pass these tests::

    The copy is            It comes back only if
    any record             its producer has not sent it again since
    of a transaction       the backup proves the commit, the directory's journal does not deny it,
                             and a commit marker will follow it in the log
    an event               it has the next version of its aggregate, and follows all its events
    a commit marker        a record that comes back needs it

So the result of a rebuild with these records has no new loss, and nothing twice.
"""

from collections.abc import Sequence

from cursus import layout
from cursus.formats.record import Record
from cursus.formats.segment.loss_record import Loss, count_lost
from cursus.replay.checks.repeated_records import identify
from cursus.replay.checks.segments import CheckedLog
from inspect_db.salvage.metadata.transactions import COMMIT_STATES, Decisions, Journal
from inspect_db.salvage.reading import blocks
from inspect_db.salvage.reading.extents import Extents
from inspect_db.salvage.reading.log import Log
from inspect_db.salvage.reading.overtaken import find_last_events, find_resent


def may_have_given_up_records(copy: CheckedLog, given_up: Sequence[Loss]) -> bool:
    """Can the log of a backup have more than loss records in these ranges?"""
    end = layout.MAX_OFFSET if copy.damaged else copy.log_end
    spans = ((max(it.first, copy.log_start), min(it.last + 1, end)) for it in given_up)
    return any(count_lost(copy.lost_offsets, start, stop) < stop - start for start, stop in spans)


def choose_offsets(log: Log, journal: Journal, source: Log, copies: Extents) -> list[int]:
    """Return the offsets of those ``copies`` from the log ``source`` that may come back."""
    # The source has everything below its end, so nothing there can have been sent after the loss.
    resent = find_resent(log, source, copies, since=source.trusted_end)
    has_transactions = copies["transactional"].any()
    commits = _Commits(log, journal, source, copies) if has_transactions else None
    last_events: dict[bytes, tuple[int, ...]] | None = None
    offsets: set[int] = set()
    for _, record in source.read_records(copies):
        if record.is_control or (record.sequence and identify(record) in resent):
            continue
        needed = [record.offset]
        if commits and blocks.has_transaction_field(record):
            if (markers := commits.prove(record)) is None:
                continue
            needed += markers
        if record.key and record.aggregate_version:
            last_events = find_last_events(log) if last_events is None else last_events
            version, end = last_events.get(record.key, (0, 0))
            if record.aggregate_version != version + 1 or record.offset < end:
                continue
            last_events[record.key] = record.aggregate_version, record.offset + 1
        offsets.update(needed)
    return sorted(offsets)


class _Commits:
    """What the directory and the backup show about the transactions of the ``copies``."""

    def __init__(self, log: Log, journal: Journal, source: Log, copies: Extents) -> None:
        self._states = journal.latest
        self._in_backup = Decisions(
            Journal(source.evidence, source.plan.journal, is_current_release=True),
            source.key,
            blocks.read_transaction_entries(source),
        )
        self._copied_markers = {
            (it.transactional_id, it.epoch): it.offset
            for _, it in source.read_records(copies[copies["marker_count"] > 0])
            if it.transaction_marker == b"commit"
        }
        self._own_markers: dict[tuple[bytes, int], list[tuple[int, bytes]]] = {}
        for transaction, offset, kind in blocks.read_transaction_entries(log):
            if kind:
                self._own_markers.setdefault(transaction, []).append((offset, kind))

    def prove(self, record: Record) -> list[int] | None:
        """Return the offset of the marker that must come back too, if any. ``None`` is no proof."""
        if self._in_backup.classify_record(record) != "committed" or self._is_denied(record):
            return None
        transaction = record.transactional_id, record.epoch
        own = self._own_markers.get(transaction, ())
        if kind := next((kind for offset, kind in own if offset > record.offset), None):
            return [] if kind == b"commit" else None
        marker = self._copied_markers.get(transaction, -1)
        return [marker] if marker > record.offset else None

    def _is_denied(self, record: Record) -> bool:
        """May the broker have told the producer that this transaction has failed?"""
        state = self._states.get(record.transactional_id.decode("utf-8", "surrogateescape"))
        if state is None or state.expired or state.epoch > record.epoch:
            return False
        return state.epoch < record.epoch or state.state not in COMMIT_STATES
