"""Compress a batch of ``__consumer_offsets`` into runs of snapshots, for the consumer replay.

A *snapshot* is a record with all committed offsets of a group in one topic. Each commit writes one,
with the next revision number.

A group that commits every few seconds writes thousands of snapshots that differ in a few digits. A
*run* is a sequence of snapshots in one batch that have the same group, topic, epoch and partitions,
consecutive revisions, and offsets and times that never go back. If a broker accepts the first
snapshot of a run, it accepts them all. So the replay needs only the first and the last one. The
others take about ten bytes each, and are unpacked only to explain a conflict or to fill a database.

For example, these three commits in a topic with two partitions become one :class:`Run`::

    revision 7   offsets [10, 20]      revision=7, count=3, first=[10, 20],
    revision 8   offsets [12, 20]      last_offsets=[15, 21], and in the packed Steps
    revision 9   offsets [15, 21]      commit_deltas=[2, 0, 3, 1]

:func:`compress_batch` finds the runs. It groups the records by key, cuts each group into series
with the same ``_Shape``, and cuts those again wherever an offset or the time goes back. Records
that are not valid snapshots, such as the registration of a group, are kept undecoded.

Source: docs/spec/consumer-metadata.md, sections 3 and 5.5.
"""

from collections import defaultdict
from collections.abc import Container, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, chain, groupby, islice, pairwise
from operator import add, attrgetter, lt, sub
from typing import Final, cast

import cramjam
import msgspec

from cursus.catalogue.findings import FormatError
from cursus.formats import timestamps
from cursus.formats.consumer_offsets import fast_decoder
from cursus.formats.consumer_offsets import records as consumer_records
from cursus.formats.consumer_offsets.fast_decoder import RecordDocument
from cursus.formats.consumer_offsets.keys import SNAPSHOT, OffsetItem, offset_key
from cursus.formats.segment.columns import RecordColumns

#: Steps with fewer bytes than this are not compressed.
_MIN_COMPRESSED_BYTES: Final = 256
#: No batch has steps with more bytes than this.
_MAX_STEP_BYTES: Final = 128 << 20
_ROW: Final = attrgetter("address.row")
#: What all snapshots of a run have in common: group, topic, epoch, the revision minus the index of
#: the snapshot, and the number of partitions.
_Shape = tuple[str, str, int, int, int]


class Address(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Where a record is: its row in the batch, its frame in the file, and its offset in the log."""

    row: int
    position: int
    length: int
    offset: int


class Steps(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The snapshots of a run after the first one, as columns.

    The first four lists are the fields of each snapshot's :class:`Address`, so ``offsets`` are
    offsets in ``__consumer_offsets``. Except for ``lengths``, they are stored as differences from
    the previous snapshot. ``commit_deltas`` has the differences of the committed offsets, one for
    each partition of each snapshot.
    """

    rows: list[int]
    positions: list[int]
    lengths: list[int]
    offsets: list[int]
    times: list[str]
    commit_deltas: list[int]


class Run(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """``count`` valid snapshots with the right key. The first one has ``revision``.

    ``first`` contains the committed offsets of the first snapshot, in the order of their
    partitions. ``time`` is its timestamp as written, and ``address`` is its location. ``sparse``
    lists the partitions, unless they are 0, 1, 2 and so on. The fields that begin with ``last_``
    are set only if there are several snapshots. ``packed`` then holds their compressed
    :class:`Steps`.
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

    def unpack_steps(self) -> Steps:
        """Unpack the later snapshots. Raises ``ValueError`` if the run has been changed."""
        return _STEPS.decode(_decompress(self.packed))

    def split_into_snapshots(self) -> Iterator[Run]:
        """Split the run into one run for each snapshot."""
        if self.count == 1:
            yield self
            return
        steps = self.unpack_steps()
        start = self.address
        partition_count = len(self.first)
        addresses = map(
            Address,
            accumulate(steps.rows, initial=start.row),
            accumulate(steps.positions, initial=start.position),
            [start.length, *steps.lengths],
            accumulate(steps.offsets, initial=start.offset),
        )
        offsets = self.first
        for index, (address, time) in enumerate(
            zip(addresses, [self.time, *steps.times], strict=True)
        ):
            if index:
                commit_deltas = steps.commit_deltas[
                    (index - 1) * partition_count : index * partition_count
                ]
                offsets = list(map(add, offsets, commit_deltas))
            yield Run(
                self.group,
                self.topic,
                self.epoch,
                self.revision + index,
                address,
                time,
                offsets,
                self.sparse,
            )

    def select(self, log_offsets: Container[int]) -> Iterator[Run]:
        """Yield the parts of the run whose records have these offsets in the log."""
        if self.count == 1:
            yield from [self] if self.address.offset in log_offsets else []
            return
        steps, start = self.unpack_steps(), 0
        offsets = accumulate(steps.offsets, initial=self.address.offset)
        for is_wanted, same in groupby(map(log_offsets.__contains__, offsets)):
            end = start + len(list(same))
            if is_wanted:
                yield self if end - start == self.count else self._cut(steps, start, end - 1)
            start = end

    def _cut(self, steps: Steps, first: int, last: int) -> Run:
        """Return the run of the snapshots from index ``first`` to ``last``."""
        width, start = len(self.first), self.address

        def offsets_at(index: int) -> list[int]:
            deltas = steps.commit_deltas[: index * width]
            return [offset + sum(deltas[i::width]) for i, offset in enumerate(self.first)]

        address = Address(
            start.row + sum(steps.rows[:first]),
            start.position + sum(steps.positions[:first]),
            steps.lengths[first - 1] if first else start.length,
            start.offset + sum(steps.offsets[:first]),
        )
        time = steps.times[first - 1] if first else self.time
        history = self.group, self.topic, self.epoch
        run = Run(*history, self.revision + first, address, time, offsets_at(first), self.sparse)
        if first == last:
            return run
        kept = Steps(
            rows=steps.rows[first:last],
            positions=steps.positions[first:last],
            lengths=steps.lengths[first:last],
            offsets=steps.offsets[first:last],
            times=steps.times[first:last],
            commit_deltas=steps.commit_deltas[first * width : last * width],
        )
        return msgspec.structs.replace(
            run,
            count=last - first + 1,
            last_offsets=offsets_at(last),
            last_position=address.position + sum(kept.positions),
            last_time=kept.times[-1],
            packed=_compress(msgspec.msgpack.encode(kept)),
        )

    def record(self) -> consumer_records.ConsumerRecord:
        """The first snapshot, as the decoder of single records returns it."""
        return consumer_records.ConsumerRecord(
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
        records: list[Run | OtherRecord] = [
            single for run in runs for single in run.split_into_snapshots()
        ]
        records += self.others
        return sorted(records, key=_ROW)


_RUNS: Final = msgspec.msgpack.Decoder(list[Run])
_STEPS: Final = msgspec.msgpack.Decoder(Steps)


def _compress(data: bytes) -> bytes:
    """Compress ``data`` if it is large. The first four bytes are its original size, or 0."""
    if len(data) < _MIN_COMPRESSED_BYTES:
        return bytes(4) + data
    return len(data).to_bytes(4, "big") + bytes(cramjam.zstd.compress(data, 1))


def _decompress(packed: bytes) -> bytes | bytearray:
    size = int.from_bytes(packed[:4], "big")
    if not size:
        return packed[4:]
    if size > _MAX_STEP_BYTES:
        raise ValueError("the run is larger than any batch")
    data = bytearray(size)
    try:
        cramjam.zstd.decompress_into(packed[4:], data)
    except cramjam.DecompressionError as error:
        raise ValueError(str(error)) from None
    return data


def encode_compactly(value: object) -> bytes:
    """Encode a value as MessagePack, in a buffer without the encoder's spare capacity."""
    return bytes(memoryview(msgspec.msgpack.encode(value)))


def _differences(values: list[int]) -> list[int]:
    return list(map(sub, values[1:], values))


def _is_ascending(values: Sequence[int]) -> bool:
    return all(map(lt, values, islice(values, 1, None)))


def _omit_if_dense(partitions: list[int]) -> list[int] | None:
    """Return ``None`` if the ascending ``partitions`` are 0, 1, 2 and so on, or else the list."""
    return None if partitions[-1] == len(partitions) - 1 else partitions


def compress_columns(columns: RecordColumns) -> ConsumerBatch:
    """Reduce a batch of columns."""
    return compress_batch(
        positions=columns.position.tolist(),
        lengths=columns.length.tolist(),
        log_offsets=columns.offset.tolist(),
        keys=columns.key.values(),
        payloads=columns.payload.values(),
    )


def compress_batch(
    positions: Sequence[int],
    lengths: Sequence[int],
    log_offsets: Sequence[int],
    keys: Iterable[bytes],
    payloads: Sequence[bytes],
) -> ConsumerBatch:
    """Reduce a batch to runs. Each argument has one value for each record."""
    by_key: dict[bytes, list[int]] = defaultdict(list)
    for row, key in enumerate(keys):
        by_key[key].append(row)
    reducer = _Reducer(positions, lengths, log_offsets, payloads, _is_ascending(log_offsets))
    for key, rows in by_key.items():
        reducer.add_key(key, rows)
    for items in (reducer.runs, reducer.others):
        items.sort(key=_ROW)
    first, last = (log_offsets[0], log_offsets[-1]) if log_offsets else (0, 0)
    return ConsumerBatch(
        encode_compactly(reducer.runs), reducer.others, first, last, reducer.ascending
    )


@dataclass(slots=True)
class _Reducer:
    """Finds the runs of a batch, with operations on whole lists instead of single records."""

    positions: Sequence[int]
    lengths: Sequence[int]
    log_offsets: Sequence[int]
    payloads: Sequence[bytes]
    ascending: bool
    runs: list[Run] = field(default_factory=list)
    others: list[OtherRecord] = field(default_factory=list)

    def add_key(self, key: bytes, rows: list[int]) -> None:
        """Add all records with the same key."""
        # A document is a decoded payload, or ``None`` if only the slow decoder can judge it.
        documents = fast_decoder.read_all([self.payloads[row] for row in rows])
        shapes: list[_Shape | None] = [None] * len(documents)  # ``None`` for other records
        for index, document in enumerate(documents):
            if document is None or document.type != SNAPSHOT:
                continue
            # A valid snapshot has a revision. The field ``partition_count`` is for registrations.
            if document.revision and not document.partition_count:
                revision_base = document.revision - index  # the same for consecutive revisions
                shapes[index] = (
                    document.group,
                    document.topic,
                    document.epoch,
                    revision_base,
                    len(document.offsets),
                )
        start = 0
        for shape, same_shape in groupby(shapes):
            end = start + len(list(same_shape))
            if shape is not None and _is_valid_shape(shape, key):
                self._add_same_shape(
                    key, rows[start:end], cast("list[RecordDocument]", documents[start:end])
                )
            else:
                for row, decoded in zip(rows[start:end], documents[start:end], strict=True):
                    self._add_single(key, row, maybe_snapshot=decoded is None)
            start = end

    def _add_same_shape(self, key: bytes, rows: list[int], documents: list[RecordDocument]) -> None:
        """Add snapshots of one shape. Usually they are one run."""
        partition_count = len(documents[0].offsets)
        items = list(chain.from_iterable([item.offsets for item in documents]))
        partitions = [item.partition for item in items]
        offsets = [item.offset for item in items]
        times = [item.timestamp for item in documents]
        # ``offsets`` has ``partition_count`` values for each snapshot, so this compares each with
        # the same partition in the previous snapshot.
        commit_deltas = list(map(sub, offsets[partition_count:], offsets))
        # If the offsets in the log go back, their differences might not fit in 64 bits. Every
        # snapshot then becomes a run of its own.
        run_starts = (
            _find_run_starts(partition_count, partitions, commit_deltas, times)
            if self.ascending
            else range(1, len(rows))
        )
        for start, end in pairwise([0, *run_starts, len(rows)]):
            first_snapshot = documents[start]
            first_items = slice(start * partition_count, (start + 1) * partition_count)
            run_partitions = partitions[first_items]
            if not _is_ascending(run_partitions):  # the reference decoder sorts or refuses them
                for row in rows[start:end]:
                    self._add_single(key, row, maybe_snapshot=True)
                continue
            run = Run(
                first_snapshot.group,
                first_snapshot.topic,
                first_snapshot.epoch,
                first_snapshot.revision,
                self._address(rows[start]),
                first_snapshot.timestamp,
                offsets[first_items],
                _omit_if_dense(run_partitions),
            )
            if end - start > 1:
                run_deltas = commit_deltas[start * partition_count : (end - 1) * partition_count]
                run = msgspec.structs.replace(
                    run,
                    count=end - start,
                    last_offsets=offsets[(end - 1) * partition_count : end * partition_count],
                    last_position=self.positions[rows[end - 1]],
                    last_time=times[end - 1],
                    packed=self._pack_steps(rows[start:end], times[start + 1 : end], run_deltas),
                )
            self.runs.append(run)

    def _pack_steps(self, rows: list[int], times: list[str], commit_deltas: list[int]) -> bytes:
        steps = Steps(
            rows=_differences(rows),
            positions=_differences([self.positions[row] for row in rows]),
            lengths=[self.lengths[row] for row in rows[1:]],
            offsets=_differences([self.log_offsets[row] for row in rows]),
            times=times,
            commit_deltas=commit_deltas,
        )
        return _compress(msgspec.msgpack.encode(steps))

    def _add_single(self, key: bytes, row: int, *, maybe_snapshot: bool) -> None:
        """Add one record: as a run if it is a valid snapshot, and otherwise to ``others``."""
        address, payload = self._address(row), self.payloads[row]
        if maybe_snapshot and (run := _decode_slowly(address, key, payload)) is not None:
            self.runs.append(run)
        else:
            self.others.append(OtherRecord(address, key, payload))

    def _address(self, row: int) -> Address:
        return Address(row, self.positions[row], self.lengths[row], self.log_offsets[row])


def _is_valid_shape(shape: _Shape, key: bytes) -> bool:
    """Do these snapshots have all required fields, and is their key right?"""
    group, topic, epoch, _, partition_count = shape
    return (
        bool(group and topic and epoch and partition_count)
        and key == offset_key(group, topic).encode()
    )


def _find_run_starts(
    partition_count: int, partitions: list[int], commit_deltas: list[int], times: list[str]
) -> list[int]:
    """Return the index of each snapshot that must begin a new run.

    That is so if its partitions differ from those of the previous one, or an offset or the time
    decreases.
    """
    if len(times) == 1:
        return []
    # Without the "Z", times sort like texts, whatever their precision.
    sortable_times = [time[:-1] for time in times]
    if (
        min(commit_deltas) >= 0
        and partitions[partition_count:] == partitions[:-partition_count]
        and sortable_times == sorted(sortable_times)
    ):
        return []
    starts = []
    for index in range(1, len(times)):
        previous = slice((index - 1) * partition_count, index * partition_count)
        current = slice(index * partition_count, (index + 1) * partition_count)
        goes_back = (
            sortable_times[index] < sortable_times[index - 1] or min(commit_deltas[previous]) < 0
        )
        if goes_back or partitions[previous] != partitions[current]:
            starts.append(index)
    return starts


def _decode_slowly(address: Address, key: bytes, payload: bytes) -> Run | None:
    """Decode a record that the fast decoder rejected, with the slower reference decoder.

    Returns a run of one snapshot, or ``None`` unless it is a valid snapshot with the right key.
    """
    try:
        record = consumer_records.decode(payload)
    except FormatError:
        return None
    if record.type != SNAPSHOT or key != record.key().encode():
        return None
    offsets = [item.offset for item in record.offsets]
    sparse = _omit_if_dense([item.partition for item in record.offsets])
    return Run(
        record.group,
        record.topic,
        record.epoch,
        record.revision,
        address,
        record.timestamp_text,
        offsets,
        sparse,
    )
