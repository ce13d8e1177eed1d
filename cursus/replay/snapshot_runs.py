"""Reduce a batch of ``__consumer_offsets`` to runs of snapshots.

A group that commits every few seconds writes thousands of snapshots that differ in a few digits. A
*run* is a sequence of snapshots in one batch that have the same group, topic, epoch and partitions,
consecutive revisions, and offsets and times that never go back. If a broker accepts the first
snapshot of a run, it accepts them all. So the replay needs only the first and the last one. The
others take about ten bytes each, and are unpacked only to explain a conflict or to fill a database.

Source: docs/spec/consumer-metadata.md, sections 3 and 5.5.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate, islice
from operator import add, attrgetter, lt, sub
from typing import Final

import msgspec

from cursus.findings import FormatError
from cursus.formats import consumer_metadata as cm
from cursus.formats import consumer_written, timestamps
from cursus.formats.consumer_keys import SNAPSHOT, OffsetItem, offset_key
from cursus.formats.consumer_written import Written
from cursus.formats.record_columns import RecordColumns

#: Steps with fewer bytes than this are not compressed.
_COMPRESSED_FROM: Final = 256
#: No batch has steps with more bytes than this.
_MAX_STEP_BYTES: Final = 128 << 20
_PLAIN, _COMPRESSED = b"\0", b"\1"
_PARTITION, _OFFSET = attrgetter("partition"), attrgetter("offset")


class Address(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Where a record is: its row in the batch, its frame in the file, and its offset in the log."""

    row: int
    position: int
    length: int
    offset: int


class Steps(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The snapshots of a run after the first one, as columns.

    ``rows``, ``positions`` and ``offsets`` are differences from the previous snapshot. ``moves``
    has one such difference for each partition of each snapshot.
    """

    rows: list[int]
    positions: list[int]
    lengths: list[int]
    offsets: list[int]
    times: list[str]
    moves: list[int]


class Run(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """``count`` valid snapshots with the right key. The first one has ``revision``.

    ``first`` contains the committed offsets of the first snapshot, in the order of their
    partitions. ``time`` is its timestamp as written, and ``address`` is its place. ``sparse`` lists
    the partitions, unless they are 0, 1, 2 and so on. The fields that begin with ``last_`` are set
    only if there are several snapshots.
    """

    group: str
    topic: str
    epoch: int
    revision: int
    address: Address
    time: str
    first: list[int]
    sparse: list[int] | None = None
    count: int = 1
    last_offsets: list[int] | None = None
    last_position: int | None = None
    last_time: str | None = None
    packed: bytes = b""

    @property
    def partitions(self) -> Sequence[int]:
        """The partitions of each snapshot, in ascending order."""
        return self.sparse or range(len(self.first))

    @property
    def last(self) -> list[int]:
        """The committed offsets of the last snapshot."""
        return self.last_offsets or self.first

    @property
    def last_revision(self) -> int:
        """The revision of the last snapshot."""
        return self.revision + self.count - 1

    @property
    def began(self) -> int:
        """The time of the first snapshot, in nanoseconds since 0001-01-01."""
        return timestamps.parse(self.time) if self.time else timestamps.ZERO

    @property
    def ended(self) -> int:
        """The time of the last snapshot, which is the latest time in the run."""
        return timestamps.parse(self.last_time) if self.last_time else self.began

    def steps(self) -> Steps:
        """Unpack the later snapshots. Raises ``ValueError`` if the run has been changed."""
        data = self.packed[1:]
        if self.packed[:1] == _COMPRESSED:
            try:
                data = zlib.decompressobj().decompress(data, _MAX_STEP_BYTES)
            except zlib.error as error:
                raise ValueError(str(error)) from None
        return _STEPS.decode(data)

    def singles(self) -> Iterator[Run]:
        """Each snapshot as a run of its own."""
        if self.count == 1:
            yield self
            return
        steps, start, width = self.steps(), self.address, len(self.first)
        addresses = map(
            Address,
            accumulate(steps.rows, initial=start.row),
            accumulate(steps.positions, initial=start.position),
            [start.length, *steps.lengths],
            accumulate(steps.offsets, initial=start.offset),
        )
        name, offsets = (self.group, self.topic, self.epoch), self.first
        for at, (address, time) in enumerate(
            zip(addresses, [self.time, *steps.times], strict=True)
        ):
            if at:
                offsets = list(map(add, offsets, steps.moves[(at - 1) * width : at * width]))
            yield Run(*name, self.revision + at, address, time, offsets, self.sparse)

    def record(self) -> cm.ConsumerRecord:
        """The first snapshot, as the decoder of single records returns it."""
        return cm.ConsumerRecord(
            SNAPSHOT,
            self.group,
            self.epoch,
            self.topic,
            revision=self.revision,
            offsets=tuple(map(OffsetItem, self.partitions, self.first)),
            timestamp=self.began,
            timestamp_text=self.time,
        )


class OtherRecord(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A record that is not a valid snapshot with the right key."""

    address: Address
    key: bytes
    payload: bytes


class ConsumerBatch(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """All records of a batch of ``__consumer_offsets``.

    ``ascending`` is true if each record has a higher offset in the log than the one before it.
    The runs are encoded, because a scan keeps all batches of a segment until it ends.
    """

    packed_runs: bytes
    others: list[OtherRecord]
    first_offset: int
    last_offset: int
    ascending: bool

    def runs(self) -> list[Run]:
        """Decode the runs. They are sorted by their first snapshots."""
        return _RUNS.decode(self.packed_runs)

    def in_file_order(self, runs: Iterable[Run]) -> list[Run | OtherRecord]:
        """The other records, together with each single snapshot of ``runs``."""
        found: list[Run | OtherRecord] = [single for run in runs for single in run.singles()]
        found += self.others
        return sorted(found, key=lambda item: item.address.row)


_RUNS: Final = msgspec.msgpack.Decoder(list[Run])
_STEPS: Final = msgspec.msgpack.Decoder(Steps)


class _OpenRun:
    """A run that the next snapshot with the same key may continue."""

    __slots__ = ("clock", "head", "last", "moves", "partitions", "revision", "rows", "times")

    def __init__(self, head: Run, partitions: list[int]) -> None:
        self.head = head
        self.partitions = partitions
        self.revision = head.revision
        self.last = head.first
        #: The last time without its "Z". Such texts sort like times, whatever their precision.
        self.clock = head.time[:-1]
        self.rows = [head.address.row]
        self.times: list[str] = []
        self.moves: list[int] = []

    def extend(self, row: int, found: Written, partitions: list[int], offsets: list[int]) -> bool:
        """Add a snapshot if it continues the run."""
        head, clock = self.head, found.timestamp[:-1]
        if (
            found.revision != self.revision + 1
            or found.epoch != head.epoch
            or found.group != head.group
            or found.topic != head.topic
            or partitions != self.partitions
            or clock < self.clock
        ):
            return False
        moves = list(map(sub, offsets, self.last))
        if min(moves) < 0:
            return False
        self.revision, self.last, self.clock = found.revision, offsets, clock
        self.rows.append(row)
        self.times.append(found.timestamp)
        self.moves += moves
        return True

    def close(self, positions: Sequence[int], lengths: Sequence[int], log: Sequence[int]) -> Run:
        """Return the run. The arguments have one value for each row of the batch."""
        rows = self.rows
        if len(rows) == 1:
            return self.head
        steps = Steps(
            _differences(rows),
            _differences([positions[row] for row in rows]),
            [lengths[row] for row in rows[1:]],
            _differences([log[row] for row in rows]),
            self.times,
            self.moves,
        )
        data = msgspec.msgpack.encode(steps)
        short = len(data) < _COMPRESSED_FROM
        return msgspec.structs.replace(
            self.head,
            count=len(rows),
            last_offsets=self.last,
            last_position=positions[rows[-1]],
            last_time=self.times[-1],
            packed=_PLAIN + data if short else _COMPRESSED + zlib.compress(data, 1),
        )


def exactly_encoded(value: object) -> bytes:
    """Encode a value for keeping. The copy has none of the spare capacity of the encoder."""
    return bytes(memoryview(msgspec.msgpack.encode(value)))


def _differences(values: list[int]) -> list[int]:
    return list(map(sub, values[1:], values))


def _ascend(values: Sequence[int]) -> bool:
    return all(map(lt, values, islice(values, 1, None)))


def _sparse(partitions: list[int]) -> list[int] | None:
    """``partitions`` must be ascending, and not negative."""
    return None if partitions[-1] == len(partitions) - 1 else partitions


def of_columns(columns: RecordColumns) -> ConsumerBatch:
    """Reduce a batch of columns."""
    data, starts = columns.payload.data, columns.payload.start
    spans = map(slice, starts.tolist(), (starts + columns.payload.length).tolist())
    return reduce(
        columns.position.tolist(),
        columns.length.tolist(),
        columns.offset.tolist(),
        columns.key.values(),
        map(bytes, map(data.data.__getitem__, spans)),
    )


def reduce(
    positions: Sequence[int],
    lengths: Sequence[int],
    log: Sequence[int],
    keys: Iterable[bytes],
    payloads: Iterable[bytes],
) -> ConsumerBatch:
    """Reduce a batch. Each argument has one value for each record; ``log`` has their offsets."""
    runs: list[Run] = []
    others: list[OtherRecord] = []
    running: dict[bytes, _OpenRun] = {}
    ascending = _ascend(log)
    for row, (key, payload) in enumerate(zip(keys, payloads, strict=True)):
        found = consumer_written.read(payload)
        if found is not None and found.type == SNAPSHOT and not found.partition_count:
            partitions = list(map(_PARTITION, found.offsets))
            offsets = list(map(_OFFSET, found.offsets))
            run = running.get(key)
            # Offsets in the log that go back could overflow the differences in the steps.
            if run is not None and ascending and run.extend(row, found, partitions, offsets):
                continue
            if _is_valid(found, partitions, key):
                if run is not None:
                    runs.append(run.close(positions, lengths, log))
                address = Address(row, positions[row], lengths[row], log[row])
                name = (found.group, found.topic, found.epoch, found.revision)
                head = Run(*name, address, found.timestamp, offsets, _sparse(partitions))
                running[key] = _OpenRun(head, partitions)
                continue
        address = Address(row, positions[row], lengths[row], log[row])
        maybe = found is None or found.type == SNAPSHOT
        if maybe and (single := _oddly_spelled(address, key, payload)) is not None:
            runs.append(single)
        else:
            others.append(OtherRecord(address, key, payload))
    runs += (run.close(positions, lengths, log) for run in running.values())
    runs.sort(key=lambda run: run.address.row)
    first, last = (log[0], log[-1]) if log else (0, 0)
    return ConsumerBatch(exactly_encoded(runs), others, first, last, ascending)


def _is_valid(found: Written, partitions: list[int], key: bytes) -> bool:
    """Are the checks of ``consumer_metadata.validate`` certain to pass, and is the key right?"""
    return (
        all((found.group, found.topic, found.epoch, found.revision, partitions))
        and _ascend(partitions)
        and key == offset_key(found.group, found.topic).encode()
    )


def _oddly_spelled(address: Address, key: bytes, payload: bytes) -> Run | None:
    """A run of one snapshot, if the strict reader finds a valid snapshot with the right key."""
    try:
        record = cm.decode(payload)
    except FormatError:
        return None
    if record.type != SNAPSHOT or key != record.key().encode():
        return None
    offsets = list(map(_OFFSET, record.offsets))
    sparse = _sparse(list(map(_PARTITION, record.offsets)))
    name = (record.group, record.topic, record.epoch)
    return Run(*name, record.revision, address, record.timestamp_text, offsets, sparse)
