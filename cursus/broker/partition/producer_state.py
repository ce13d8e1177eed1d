"""Track the epoch and sequence of a partition's producers, so that ``Partition`` detects retries.

The last sequence number of each producer is kept twice. ``state`` includes records that are not on
disk yet, and the next request is checked against it. ``durable`` follows after the fsync, and is
saved in a checkpoint file. If the checkpoint were ahead of the log, a retry could be dropped as a
duplicate of a lost record. A write makes these calls::

                         records as objects    an encoded batch of one producer
    before the append    filter_duplicates     can_append_batch
    after the append     track_records         track_batch
    after the fsync      on_durable            on_durable

The broker *forgets* a producer that has been inactive for a long time, by removing it from memory
and from the checkpoint. The next startup still finds its records in the log. It must restore the
producer, because one that began just before a crash is missing from the checkpoint too. A restored
producer that was probably forgotten is *unlisted*: its retries are detected, but it stays out of
the checkpoint until it writes again, or until its last record is about to be removed.

The base class ``Idempotence`` has ``state`` and the rules for sequence numbers. The sequence number
0 means that a record has none.

Source: docs/spec/journal.md, sections 6.2 and 6.3; docs/spec/broker.md, section 8.2;
docs/spec/README.md, decision 96.
"""

from collections import ChainMap, deque
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from cursus.formats.metadata.checkpoints import ProducerEntry
from cursus.formats.record import Record
from cursus.formats.timestamps import MonotonicClock
from cursus.replay.checks.idempotence import Idempotence, is_rejection
from cursus.storage.errors import WriteRefusedError
from cursus.wire import reasons
from cursus.wire.columnar.uniform_batch import BatchProducerInfo

#: How many ranges of consecutive sequence numbers are stored for each producer.
REMEMBERED_RUNS: Final = 16


class _SequenceRange(NamedTuple):
    """Records of one producer and epoch, with consecutive sequence numbers and offsets."""

    epoch: int
    first_sequence: int
    last_sequence: int
    first_offset: int

    def is_continued_by(self, other: _SequenceRange) -> bool:
        """Does ``other`` directly follow these records, both in sequences and in offsets?"""
        count = self.last_sequence - self.first_sequence + 1
        return (
            other.epoch == self.epoch
            and other.first_sequence == self.last_sequence + 1
            and other.first_offset == self.first_offset + count
        )


_NO_PRODUCERS: Final[Mapping[str, ProducerEntry]] = {}


class Producers(Idempotence):
    """The producers of one partition of ``topic``.

    ``startup_entries`` is the state from the log and the checkpoint at startup. ``durable`` is the
    current state on disk. ``unlisted`` names those in ``startup_entries`` that were probably
    forgotten.
    """

    def __init__(
        self,
        topic: str,
        clock: MonotonicClock,
        startup_entries: Mapping[str, ProducerEntry] = _NO_PRODUCERS,
        unlisted: Iterable[str] = (),
    ) -> None:
        super().__init__(dict(startup_entries))
        self.durable = dict(startup_entries)
        #: The offset of the last record of each unlisted producer.
        self._unlisted = {
            name: offset
            for name in unlisted
            if (offset := startup_entries[name].offset) is not None
        }
        self._topic = topic
        self._clock = clock
        #: The offset, producer and entry of each accepted record that is not on disk yet.
        self._unsynced: deque[tuple[int, str, ProducerEntry]] = deque()
        #: Offsets of the latest sequences of each producer, as ranges of consecutive sequence
        #: numbers. A deque would take 600 bytes for each producer, even for one range.
        self._recent_ranges: dict[str, list[_SequenceRange]] = {}
        #: Time of the last request of each producer. A producer without an entry has not
        #: sent a request since startup.
        self._last_seen: dict[str, int] = {}
        self._started_ns = clock()

    def filter_duplicates(
        self, records: Sequence[Record], *, topic_idempotent: bool, request_idempotent: bool = False
    ) -> list[Record]:
        """Return the ``records`` that are not duplicates. This advances no sequence number.

        If a record breaks a rule, this raises :class:`WriteRefusedError` with the code
        of the rule. The caller must then not add any of the records.
        """
        new_records: list[Record] = []
        # Each record is also checked against the earlier records of the same request. A temporary
        # table stores these records, so that this check changes no state.
        overlay = self if len(records) == 1 else Idempotence(ChainMap({}, self.state))
        for record in records:
            name, epoch, sequence = producer_of(record)
            result = overlay.check(
                name,
                epoch,
                sequence,
                idempotent=topic_idempotent,
                require_sequence=request_idempotent,
            )
            if is_rejection(result):
                raise self._refusal_error(result, name, epoch, sequence, overlay.state.get(name))
            if result == "append":
                new_records.append(record)
                if overlay is not self:
                    overlay.record_append(
                        name,
                        epoch,
                        sequence,
                        idempotent=topic_idempotent,
                        require_sequence=request_idempotent,
                    )
            elif name in self.state:
                self._last_seen[name] = self._clock()
        return new_records

    def _refusal_error(
        self, code: str, name: str, epoch: int, sequence: int, current: ProducerEntry | None
    ) -> WriteRefusedError:
        """Create a refusal with the text that existing clients search for.

        Source: docs/spec/README.md, decision 78.
        """
        if code == "stale_producer_epoch" and current is not None:
            text = f"{reasons.STALE_EPOCH} producer={name} current={current.epoch} got={epoch}"
        elif code == "sequence_gap" and current is not None:
            expected = current.sequence + 1
            text = (
                f"{reasons.SEQUENCE_GAP} for producer {name}: expected {expected}, got {sequence}"
            )
        elif code == "sequence_required":
            text = f"{reasons.SEQUENCE_ERROR}: a record of producer {name} has no seqNum"
        else:
            text = (
                f"{reasons.SEQUENCE_ERROR}: first message for producer {name} "
                f"{reasons.FIRST_SEQUENCE}, got {sequence}"
            )
        return WriteRefusedError(code, text, path=self._topic, producer=name)

    def can_append_batch(
        self, batch: BatchProducerInfo, *, topic_idempotent: bool, request_idempotent: bool
    ) -> bool:
        """Can a batch of one producer and epoch be added whole, without a check of each record?

        Raises the same errors as :meth:`filter_duplicates`. This changes no state.
        """
        if not (topic_idempotent or request_idempotent) or not batch.producer:
            return True
        if not batch.is_consecutive:
            return False
        name = batch.producer.decode("utf-8", "surrogateescape")
        first_sequence = batch.first_sequence
        result = self.check(
            name,
            batch.epoch,
            first_sequence,
            idempotent=topic_idempotent,
            require_sequence=request_idempotent,
        )
        if is_rejection(result):
            raise self._refusal_error(
                result, name, batch.epoch, first_sequence, self.state.get(name)
            )
        return result == "append"

    def track_batch(
        self, batch: BatchProducerInfo, first_offset: int, count: int, *, idempotent: bool
    ) -> None:
        """Update the state after ``count`` records of one producer were added to the log."""
        if not batch.producer:
            return
        name = batch.producer.decode("utf-8", "surrogateescape")
        first_sequence, last_sequence = batch.first_sequence, batch.last_sequence
        last_offset = first_offset + count - 1
        entry = ProducerEntry(batch.epoch, last_sequence, last_offset)
        # Without idempotence, only a producer that sends sequence numbers is tracked.
        if idempotent or last_sequence:
            self.state[name] = entry
        if batch.is_consecutive and first_sequence:
            self._remember_offsets(
                name, _SequenceRange(batch.epoch, first_sequence, last_sequence, first_offset)
            )
        self._unsynced.append((last_offset, name, entry))
        self._last_seen[name] = self._clock()

    def track_records(
        self, records: Iterable[Record], first_offset: int, *, idempotent: bool
    ) -> None:
        """Update the state after these records were added to the log."""
        now = self._clock()
        for offset, record in enumerate(records, first_offset):
            if record.producer_id:
                name, epoch, sequence = producer_of(record)
                entry = ProducerEntry(epoch, sequence, offset)
                if idempotent or sequence:
                    self.state[name] = entry
                if sequence:
                    self._remember_offsets(name, _SequenceRange(epoch, sequence, sequence, offset))
                self._unsynced.append((offset, name, entry))
                self._last_seen[name] = now

    def _remember_offsets(self, name: str, sequences: _SequenceRange) -> None:
        """Store the offsets of these sequences for later retries."""
        ranges = self._recent_ranges.get(name)
        if ranges is None:
            ranges = self._recent_ranges[name] = []
        latest = ranges[-1] if ranges else None
        if latest is not None and latest.is_continued_by(sequences):
            ranges[-1] = _SequenceRange(
                sequences.epoch, latest.first_sequence, sequences.last_sequence, latest.first_offset
            )
        else:
            ranges.append(sequences)
            del ranges[:-REMEMBERED_RUNS]

    def offset_of(self, record: Record) -> int | None:
        """The offset of a record that was sent before, or ``None`` if it is no longer known.

        After startup, only the last record of each producer is known.
        """
        name, epoch, sequence = producer_of(record)
        for sequences in reversed(self._recent_ranges.get(name, ())):
            if (
                sequences.epoch == epoch
                and sequences.first_sequence <= sequence <= sequences.last_sequence
            ):
                return sequences.first_offset + sequence - sequences.first_sequence
        current = self.state.get(name)
        if current is not None and (current.epoch, current.sequence) == (epoch, sequence):
            return current.offset
        return None

    def end_of(self, records: Iterable[Record]) -> int:
        """Return the offset after the last record of the producers that sent ``records``.

        The response to a retry waits until the log is on disk up to this offset, because the
        original records may still be waiting for their fsync.
        """
        end = 0
        for record in records:
            name, _, _ = producer_of(record)
            current = self.state.get(name)
            if current is not None and current.offset is not None:
                end = max(end, current.offset + 1)
        return end

    def on_durable(self, end: int) -> bool:
        """Record that everything below ``end`` is on disk.

        Return True if this changes the durable state of a producer.
        """
        changed = False
        while self._unsynced:
            offset, name, entry = self._unsynced[0]
            if offset >= end:
                break
            self._unsynced.popleft()
            changed |= self._advance_durable(name, entry)
        return changed

    def _advance_durable(self, name: str, entry: ProducerEntry) -> bool:
        """Advance the durable state of a producer. Return True if the checkpoint must change."""
        was_unlisted = self._unlisted.pop(name, None) is not None
        old = self.durable.get(name)
        if old is not None and (old.epoch, old.sequence) >= (entry.epoch, entry.sequence):
            return was_unlisted
        self.durable[name] = entry
        return True

    def checkpoint_entries(self) -> dict[str, ProducerEntry]:
        """Return the contents of the checkpoint."""
        entries = dict(self.durable)
        for name in self._unlisted:
            del entries[name]
        return entries

    def include_unlisted_below(self, end: int) -> bool:
        """Add the unlisted producers whose last record is below ``end`` to the checkpoint.

        Call this before retention or compaction removes those records, because a startup could then
        no longer restore the producers. Returns True if the checkpoint must be written again.
        """
        names = [name for name, offset in self._unlisted.items() if offset < end]
        for name in names:
            del self._unlisted[name]
        return bool(names)

    # -- forgetting ----------------------------------------------------------------------

    def known_ids(self) -> frozenset[bytes]:
        """Return the IDs of all producers that are not forgotten, as records have them."""
        names = {*self.state, *self.durable, *(name for _, name, _ in self._unsynced)}
        return frozenset(name.encode("utf-8", "surrogateescape") for name in names)

    def inactive_since(self, since_ns: int) -> set[str]:
        """Return the producers that have been inactive since ``since_ns``.

        This excludes producers with a record that is not on disk yet.
        """
        unsynced = {name for _, name, _ in self._unsynced}
        names = self.state.keys() | self.durable.keys()
        return {name for name in names - unsynced if self._last_seen_ns(name) < since_ns}

    def _last_seen_ns(self, name: str) -> int:
        return self._last_seen.get(name, self._started_ns)

    def checkpoint_entries_without(self, names: set[str]) -> dict[str, ProducerEntry]:
        """Return all listed producers except ``names``.

        The checkpoint is written with this list before ``names`` are forgotten.
        """
        return {name: item for name, item in self.checkpoint_entries().items() if name not in names}

    def forget(self, names: set[str]) -> None:
        """Forget these producers. Before this call, the checkpoint must be written without them."""
        for name in names:
            self.state.pop(name, None)
            self.durable.pop(name, None)
            self._last_seen.pop(name, None)
            self._recent_ranges.pop(name, None)
            self._unlisted.pop(name, None)


def producer_of(record: Record) -> tuple[str, int, int]:
    """Return the name, epoch and sequence of a record's producer. The name can be empty."""
    name = record.producer_id.decode("utf-8", "surrogateescape")
    return name, record.epoch, record.sequence
