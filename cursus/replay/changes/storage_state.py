"""Track the state that the storage will have after the changes planned for startup.

Initially, this is the state that the startup check found. ``planner`` applies each planned change
to it immediately, in memory only, so that the next change can be planned. At the end, the broker
opens its storage with this state.

A *frame* is the encoded form of one record or journal entry. A *torn tail* is an unfinished last
frame.

Source: docs/spec/journal.md, section 2.2; docs/spec/README.md, decisions 59 and 63.
"""

import hashlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from msgspec import structs

from cursus import layout
from cursus.catalogue.findings import FormatError
from cursus.formats.consumer_offsets import records as consumer_records
from cursus.formats.consumer_offsets.keys import partition_of
from cursus.formats.consumer_offsets.records import ConsumerRecord
from cursus.formats.json.canonical import UINT64
from cursus.formats.metadata import journal as journal_format
from cursus.formats.metadata.checkpoints import ProducerCheckpoint, ProducerEntry
from cursus.formats.metadata.journal import Transaction
from cursus.formats.metadata.journal_compaction import JournalCopy, require_writable_times
from cursus.formats.metadata.log_start import StartRecord
from cursus.formats.metadata.manifest import TopicDefinition
from cursus.formats.record import FrameEncoder, Record
from cursus.formats.segment.loss_record import Loss
from cursus.replay.checks.consumer_state import ConsumerResult, GroupState
from cursus.replay.checks.segments import CheckedLog
from cursus.replay.checks.transactions import JournalReplay

#: Topic and partition.
PartitionKey = tuple[str, int]


@dataclass(frozen=True, slots=True)
class LogState:
    """The state of the log of one partition.

    ``bases`` contains the base offsets of the segments, in ascending order, and ``compacted_bases``
    those of the compacted ones. ``size`` is the size of the active segment in bytes. ``hwm`` is the
    value in the high-watermark checkpoint, or ``None``.

    ``forgotten_producers`` are in the log below ``hwm``, but not in the producer checkpoint.
    Probably the previous broker dropped them as idle. But it may also have crashed between writing
    the two checkpoints, so they stay in ``producers``, and the new broker saves them before it
    removes records. With ``has_unsaved_producers``, the checkpoint may lag for other producers too.
    """

    topic: str
    partition: int
    bases: tuple[int, ...] = (0,)
    compacted_bases: frozenset[int] = frozenset()
    next_offset: int = 0
    size: int = 0
    hwm: int | None = 0
    producers: dict[str, ProducerEntry] = field(default_factory=dict)
    forgotten_producers: frozenset[str] = frozenset()
    has_unsaved_producers: bool = field(default=False, compare=False)
    #: The records that do not match their checksums.
    changed_offsets: frozenset[int] = frozenset()
    #: The offset and the byte position at which each segment was found to end, by its base.
    ends: Mapping[int, tuple[int, int]] = field(default_factory=dict, compare=False)
    #: What the start record should say. The file may be missing, or say something else.
    start_record: StartRecord = field(default=StartRecord(lifecycle_epoch=1), compare=False)
    #: The ranges that loss records fill.
    lost_offsets: tuple[Loss, ...] = field(default=(), compare=False)

    @classmethod
    def of(
        cls,
        log: CheckedLog,
        hwm: int | None,
        producers: dict[str, ProducerEntry],
        checkpoint: ProducerCheckpoint | None = None,
        lifecycle_epoch: int = 1,
    ) -> LogState:
        """Create the state of a log after its torn tail has been removed."""
        active = log.segments[-1]
        forgotten: frozenset[str] = frozenset()
        # A producer that is absent from the checkpoint was forgotten, except in its version 4.
        if checkpoint and checkpoint.form != "version_4":
            absent = producers.keys() - checkpoint.producers.keys()
            forgotten = frozenset(
                name for name in absent if (producers[name].offset or 0) < (hwm or 0)
            )
        saved = checkpoint.producers if checkpoint else {}
        has_unsaved = any(
            name not in saved
            or (saved[name].epoch, saved[name].sequence) != (it.epoch, it.sequence)
            for name, it in producers.items()
            if it.sequence and name not in forgotten
        )
        return cls(
            log.topic,
            log.partition,
            bases=tuple(scan.segment.base for scan in log.segments),
            compacted_bases=frozenset(
                scan.segment.base for scan in log.segments[:-1] if scan.segment.gaps_allowed
            ),
            next_offset=log.next_offset,
            changed_offsets=log.changed_offsets,
            size=active.segment.size if log.torn_tail is None else log.torn_tail.position,
            hwm=hwm,
            producers=producers,
            forgotten_producers=forgotten,
            has_unsaved_producers=has_unsaved,
            ends={it.segment.base: (it.expected_next, it.end_position) for it in log.segments},
            start_record=StartRecord(lifecycle_epoch=lifecycle_epoch, removals=log.removals),
            lost_offsets=log.lost_offsets,
        )

    @property
    def active_path(self) -> str:
        """The path of the active segment."""
        return layout.topic_file(self.topic, layout.segment_log(self.partition, self.bases[-1]))


@dataclass(frozen=True, slots=True)
class LogAppend:
    """Records that the broker appends to a file at startup. They already have their offsets.

    ``data`` contains the frames to write at ``position`` in the file ``path``.
    """

    path: str
    position: int
    records: tuple[Record, ...]
    data: bytes


@dataclass(slots=True)
class JournalState:
    """The state of the transaction journal.

    ``lengths`` and ``positions`` locate the last frame of each transactional ID. ``original``
    locates the frames in the file as it still is on disk, from which :meth:`rewrite` reads them.
    """

    transactions: dict[str, Transaction] = field(default_factory=dict)
    lengths: dict[str, int] = field(default_factory=dict)
    frames: int = 0
    size: int = 0
    positions: dict[str, int] = field(default_factory=dict)
    original: JournalCopy = field(default_factory=lambda: JournalCopy({}, {}, {}))

    @classmethod
    def of(cls, replay: JournalReplay) -> JournalState:
        """Create the state of the journal after its torn tail has been removed."""
        lengths = {frame.transactional_id: frame.length for frame in replay.frames}
        size = replay.torn_tail.position if replay.torn_tail is not None else replay.size
        original = JournalCopy(replay.transactions, replay.positions, dict(lengths))
        states, positions = dict(replay.transactions), dict(replay.positions)
        return cls(
            transactions=states,
            lengths=lengths,
            frames=len(replay.frames),
            size=size,
            positions=positions,
            original=original,
        )

    def append(self, state: Transaction) -> bytes:
        """Add one frame. Returns the bytes to append. Raises :class:`FormatError`."""
        require_writable_times(state)
        frame = journal_format.encode_frame(state)
        self.transactions[state.id] = state
        self.lengths[state.id], self.positions[state.id] = len(frame), self.size
        self.frames += 1
        self.size += len(frame)
        return frame

    def rewrite(
        self, states: Mapping[str, Transaction], pread: Callable[[int, int], bytes]
    ) -> tuple[JournalCopy, str]:
        """Replace the journal with one frame for each of ``states``, before any :meth:`append`.

        ``pread`` reads the file as it was checked. Returns the new journal and its SHA-256. Raises
        :class:`FormatError`.
        """
        copy, digest = replace(self.original, states=states), hashlib.sha256()
        lengths, positions, size = {}, {}, 0
        for name, frame in copy.encode_frames(pread):
            digest.update(frame)
            lengths[name], positions[name] = len(frame), size
            size += len(frame)
        self.transactions, self.lengths, self.positions = dict(states), lengths, positions
        self.frames, self.size = len(states), size
        return copy, digest.hexdigest()


@dataclass(slots=True)
class StorageState:
    """The state of the whole storage.

    ``definitions`` has the settings of each topic. ``epochs`` has the highest epoch that each
    consumer group has ever used. Its next registration or deletion must use a higher one.
    """

    definitions: dict[str, TopicDefinition]
    logs: dict[PartitionKey, LogState]
    groups: dict[str, GroupState]
    epochs: dict[str, int]
    journal: JournalState
    # The logs whose ``producers`` were copied, so that changes do not affect the check's result.
    _copied_producers: set[PartitionKey] = field(default_factory=set)

    @classmethod
    def of(
        cls,
        definitions: Iterable[TopicDefinition],
        logs: Iterable[LogState],
        consumers: ConsumerResult,
        journal: JournalState,
    ) -> StorageState:
        """Create the state before any planned changes."""
        return cls(
            {item.name: item for item in definitions},
            {(log.topic, log.partition): log for log in logs},
            dict(consumers.groups),
            consumers.highest_epochs,
            journal,
        )

    # -- logs ------------------------------------------------------------------------

    def append(self, key: PartitionKey, records: Sequence[Record]) -> LogAppend:
        """Append records to a log. Raises :class:`FormatError` if a record cannot be encoded.

        This method never creates a new segment. If the segment is full, the next append after
        startup creates one.
        """
        topic_name, partition = key
        log = self.logs[key]
        if log.next_offset + len(records) > layout.MAX_OFFSET:
            text = f"partition {partition} of {topic_name} has no offset left"
            raise FormatError("counter_exhausted", text)
        topic = topic_name.encode("utf-8", "surrogateescape")
        data = b"".join(FrameEncoder(topic, partition).frames(records, log.next_offset))
        stored = tuple(
            structs.replace(
                record, topic=topic, partition=partition, offset=log.next_offset + index
            )
            for index, record in enumerate(records)
        )
        self.logs[key] = replace(
            log, next_offset=log.next_offset + len(records), size=log.size + len(data)
        )
        return LogAppend(log.active_path, log.size, stored, data)

    def note_producers(self, key: PartitionKey, records: Iterable[Record]) -> None:
        """Update the producer state after an append. A lower epoch or sequence has no effect."""
        if key not in self._copied_producers:
            self._copied_producers.add(key)
            self.logs[key] = replace(
                self.logs[key], producers=dict(self.logs[key].producers), has_unsaved_producers=True
            )
        producers = self.logs[key].producers
        for record in records:
            name = record.producer_id.decode("utf-8", "surrogateescape")
            entry = ProducerEntry(record.epoch, record.sequence)
            previous = producers.get(name)
            if previous is None or (entry.epoch, entry.sequence) > (
                previous.epoch,
                previous.sequence,
            ):
                producers[name] = entry

    # -- groups ----------------------------------------------------------------------

    def write_group_record(self, record: ConsumerRecord) -> list[LogAppend]:
        """Append a group record to ``__consumer_offsets``, in the partition of its key.

        The result is empty if this partition has no log. Another finding then prevents startup.
        """
        key = record.key()
        count = self.definitions[layout.INTERNAL_TOPIC].partitions
        partition_key = (layout.INTERNAL_TOPIC, partition_of(key, count))
        if partition_key not in self.logs:
            return []
        return [
            self.append(
                partition_key, [Record(key=key.encode(), payload=consumer_records.encode(record))]
            )
        ]


def increment_counter(counter: int, what: str) -> int:
    """Return ``counter`` + 1. ``what`` names the counter in the error message.

    Raises :class:`FormatError` ``counter_exhausted`` at the highest value.
    """
    _, highest = UINT64
    if counter >= highest:
        raise FormatError("counter_exhausted", f"{what} is at 2^64-1 and cannot be incremented")
    return counter + 1
