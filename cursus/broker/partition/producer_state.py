"""Track the epoch and sequence of a partition's producers, so that ``Partition`` detects retries.

The next request is checked against the *accepted* state (``state``), which includes records that
are not on disk yet. The checkpoint contains the durable state. If the checkpoint were ahead of the
log, a retry could be dropped as a duplicate of a lost record. A retry of a record that is not on
disk yet waits for the original write.

The broker *forgets* a producer that has been inactive for a long time. Startup cannot tell a
forgotten producer from one that began just before a crash, because the checkpoint lacks both. So it
restores both from the log. Those that were probably forgotten stay *unlisted*: the checkpoint omits
them while the log still has their last record.

The cost of a batch does not depend on the number of producers, because a batch is checked with a
small table of changes on top of the complete table.

A *run* is a series of records of one producer and epoch, with the sequence numbers ``first`` to
``last``. The sequence number 0 means that a record has none. The parameter ``active`` means that
the rules of idempotence apply. The base class ``Idempotence`` has these rules, and ``state``.

Source: docs/spec/journal.md, sections 6.2 and 6.3; docs/spec/broker.md, section 8.2;
docs/spec/README.md, decision 96.
"""

from __future__ import annotations

from collections import ChainMap, deque
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from cursus.formats.metadata.checkpoints import ProducerEntry
from cursus.formats.record import Record
from cursus.formats.timestamps import MonotonicClock
from cursus.replay.checks.idempotence import Idempotence, rejected
from cursus.storage.errors import WriteRefusedError
from cursus.wire import reasons
from cursus.wire.columnar.uniform_batch import BatchProducerInfo

#: How many runs of consecutive sequence numbers are stored for each producer.
REMEMBERED_RUNS: Final = 16


class _Run(NamedTuple):
    """Consecutive sequence numbers of a producer. ``offset`` is the offset of the first record."""

    epoch: int
    first: int
    last: int
    offset: int

    def is_continued_by(self, run: _Run) -> bool:
        """Does ``run`` directly follow this run, both in sequences and in offsets?"""
        count = self.last - self.first + 1
        return (
            run.epoch == self.epoch
            and run.first == self.last + 1
            and run.offset == self.offset + count
        )


_NO_PRODUCERS: Final[Mapping[str, ProducerEntry]] = {}


class Producers(Idempotence):
    """The producers of one partition of ``topic``.

    ``known`` is the state from the log and the checkpoint at startup. ``durable`` is the current
    state on disk. ``unlisted`` names those in ``known`` that were probably forgotten.
    """

    def __init__(
        self,
        topic: str,
        clock: MonotonicClock,
        known: Mapping[str, ProducerEntry] = _NO_PRODUCERS,
        unlisted: Iterable[str] = (),
    ) -> None:
        super().__init__(dict(known))
        self.durable = dict(known)
        #: The offset of the last record of each unlisted producer.
        self._unlisted = {
            name: offset for name in unlisted if (offset := known[name].offset) is not None
        }
        self._topic = topic
        self._clock = clock
        #: The offset, producer and entry of each accepted record that is not on disk yet.
        self._unsynced: deque[tuple[int, str, ProducerEntry]] = deque()
        #: Offsets of the latest sequences of each producer, as runs of consecutive sequence
        #: numbers. A deque would take 600 bytes for each producer, even for one run.
        self._runs: dict[str, list[_Run]] = {}
        #: Time of the last request of each producer. A producer without an entry has not
        #: sent a request since startup.
        self._last_seen: dict[str, int] = {}
        self._started_ns = clock()

    def filter_duplicates(
        self, records: Sequence[Record], *, active: bool, forced: bool = False
    ) -> list[Record]:
        """Return the ``records`` that are not duplicates. This changes no state.

        ``active`` means that the topic is idempotent, and ``forced`` means that the request is
        idempotent. If a record breaks a rule, this raises :class:`WriteRefusedError` with the code
        of the rule. The caller must then not add any of the records.
        """
        new_records: list[Record] = []
        # Each record is also checked against the earlier records of the same request. A temporary
        # table stores these records, so that this check changes no state.
        overlay = self if len(records) == 1 else Idempotence(ChainMap({}, self.state))
        for record in records:
            name, epoch, sequence = producer_of(record)
            result = overlay.check(name, epoch, sequence, active=active, force=forced)
            if rejected(result):
                raise self._refusal(result, name, epoch, sequence, overlay.state.get(name))
            if result == "append":
                new_records.append(record)
                if overlay is not self:
                    overlay.appended(name, epoch, sequence, active=active, force=forced)
            elif name in self.state:
                self._last_seen[name] = self._clock()
        return new_records

    def _refusal(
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

    def can_append_run(self, run: BatchProducerInfo, *, active: bool, forced: bool) -> bool:
        """Can all records of a run be added? If not, each record must be checked separately.

        All records of a run have the same producer and epoch. Raises the same errors as
        :meth:`filter_duplicates`. This changes no state.
        """
        if not (active or forced) or not run.producer:
            return True
        if not run.is_consecutive:
            return False
        name = run.producer.decode("utf-8", "surrogateescape")
        result = self.check(name, run.epoch, run.first, active=active, force=forced)
        if rejected(result):
            raise self._refusal(result, name, run.epoch, run.first, self.state.get(name))
        return result == "append"

    def run_added(self, run: BatchProducerInfo, first: int, count: int, *, active: bool) -> None:
        """Record that a run of ``count`` records was added to the log at offset ``first``."""
        if not run.producer:
            return
        name, offset = run.producer.decode("utf-8", "surrogateescape"), first + count - 1
        entry = ProducerEntry(run.epoch, run.last, offset)
        # Without idempotence, only a producer that sends sequence numbers is tracked.
        if active or run.last:
            self.state[name] = entry
        if run.is_consecutive and run.first:
            self._remember(name, _Run(run.epoch, run.first, run.last, first))
        self._unsynced.append((offset, name, entry))
        self._last_seen[name] = self._clock()

    def added(self, records: Iterable[Record], first: int, *, active: bool) -> None:
        """Record that these records were added to the log from offset ``first`` onwards."""
        now = self._clock()
        for offset, record in enumerate(records, first):
            if record.producer_id:
                name, epoch, sequence = producer_of(record)
                entry = ProducerEntry(epoch, sequence, offset)
                if active or sequence:
                    self.state[name] = entry
                if sequence:
                    self._remember(name, _Run(epoch, sequence, sequence, offset))
                self._unsynced.append((offset, name, entry))
                self._last_seen[name] = now

    def _remember(self, name: str, run: _Run) -> None:
        """Store the offsets of these sequences for later retries."""
        runs = self._runs.get(name)
        if runs is None:
            runs = self._runs[name] = []
        latest = runs[-1] if runs else None
        if latest is not None and latest.is_continued_by(run):
            runs[-1] = _Run(run.epoch, latest.first, run.last, latest.offset)
        else:
            runs.append(run)
            del runs[:-REMEMBERED_RUNS]

    def offset_of(self, record: Record) -> int | None:
        """The offset of a record that was sent before, or ``None`` if it is no longer known.

        After startup, only the last record of each producer is known.
        """
        name, epoch, sequence = producer_of(record)
        for run in reversed(self._runs.get(name, ())):
            if run.epoch == epoch and run.first <= sequence <= run.last:
                return run.offset + sequence - run.first
        current = self.state.get(name)
        if current is not None and (current.epoch, current.sequence) == (epoch, sequence):
            return current.offset
        return None

    def end_of(self, records: Iterable[Record]) -> int:
        """Return the offset after the last record of the producers that sent ``records``.

        When the log is on disk up to this offset, all records of these producers are durable.
        """
        end = 0
        for record in records:
            current = self.state.get(producer_of(record)[0])
            if current is not None and current.offset is not None:
                end = max(end, current.offset + 1)
        return end

    def on_durable(self, end: int) -> bool:
        """Record that everything below ``end`` is on disk.

        Return True if this changes the durable state of a producer.
        """
        changed = False
        while self._unsynced and self._unsynced[0][0] < end:
            _, name, entry = self._unsynced.popleft()
            changed |= self._advance_durable(name, entry)
        return changed

    def _advance_durable(self, name: str, entry: ProducerEntry) -> bool:
        """Advance the durable state of a producer. Return True if the checkpoint must change."""
        current, was_unlisted = self.durable.get(name), self._unlisted.pop(name, None) is not None
        if current is not None and (current.epoch, current.sequence) >= (
            entry.epoch,
            entry.sequence,
        ):
            return was_unlisted
        self.durable[name] = entry
        return True

    def checkpoint_entries(self) -> dict[str, ProducerEntry]:
        """Return the contents of the checkpoint."""
        entries = dict(self.durable)
        for name in self._unlisted:
            del entries[name]
        return entries

    def list_below(self, end: int) -> bool:
        """Add the unlisted producers whose last record is below ``end`` to the checkpoint.

        Return True if there are any.
        """
        names = [name for name, offset in self._unlisted.items() if offset < end]
        for name in names:
            del self._unlisted[name]
        return bool(names)

    # -- forgetting ----------------------------------------------------------------------

    def known(self) -> frozenset[bytes]:
        """Return the IDs of all producers that are not forgotten, as records have them."""
        names = {*self.state, *self.durable, *(name for _, name, _ in self._unsynced)}
        return frozenset(name.encode("utf-8", "surrogateescape") for name in names)

    def inactive_since(self, since: int) -> set[str]:
        """Return the producers that have been inactive since ``since``.

        This excludes producers with a record that is not on disk yet.
        """
        unsynced = {name for _, name, _ in self._unsynced}
        known = self.state.keys() | self.durable.keys()
        return {name for name in known - unsynced if self._last_seen_ns(name) < since}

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
            self._runs.pop(name, None)
            self._unlisted.pop(name, None)


def producer_of(record: Record) -> tuple[str, int, int]:
    """Return the name, epoch and sequence of a record's producer. The name can be empty."""
    name = record.producer_id.decode("utf-8", "surrogateescape")
    return name, record.epoch, record.sequence
