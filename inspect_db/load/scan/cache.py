"""Store the results of segment scans in the database, and read them back.

A build first scans all segments, and then simulates a broker's startup from the results alone.
``build --update`` uses the stored results of unchanged segments, so it has the same outcome as a
full build without reading their records again. A scan produces:

- a *report*: how the segment ends, and the problems (*findings*) in it and in its offset index;
- a *summary*: its totals, and its *runs*, the ranges of consecutive offsets;
- for each batch of records, the *rows* that the simulation needs: consumer metadata, transactions,
  runs of producer sequence numbers, and the events of event-sourcing topics (``aggregates``).

The column ``_scans.scan`` contains a :class:`CachedScan`, and ``_batches.data`` a
:class:`CachedRows`. ``msgspec`` checks every type when it decodes them, because a database can come
from an untrusted source. The first byte of a stored value shows whether the other bytes are
compressed.
"""

import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Final, get_args

import apsw
import msgspec
import numpy as np
from numpy.typing import NDArray

from cursus.replay.interfaces import Evidence, RecordBatch, RowBatch, SegmentRef, SegmentScan
from cursus.replay.rows.completed_transactions import NONE_SETTLED, Settled
from cursus.replay.rows.records import (
    AggregateEvents,
    ProducerRuns,
    TransactionRow,
)
from cursus.replay.rows.snapshot_runs import ConsumerBatch
from cursus.replay.scan import ScannedSegment, SegmentReport
from cursus.replay.survey.partition_files import SegmentFiles
from inspect_db.offsets.offset_runs import OffsetRuns

#: Maximum size in bytes of decompressed data. No batch is larger.
_MAX_UNPACKED: Final = 512 << 20
#: Data with fewer bytes than this is not compressed.
_MIN_COMPRESSED_BYTES: Final = 512
#: Shorter arrays are stored without delta encoding.
_MIN_DELTA_LENGTH: Final = 64
_UNCOMPRESSED, _COMPRESSED = b"\0", b"\1"


class CacheError(ValueError):
    """The stored results of a segment are unreadable, so it has to be scanned again."""


class LargeRecord(msgspec.Struct, frozen=True, array_like=True):
    """One of the largest records of a segment. Sizes are in bytes."""

    length: int
    position: int
    offset: int | None
    payload: int


class Summary(msgspec.Struct, eq=False):
    """Totals for a segment, its largest records, and its runs of offsets.

    ``bytes`` includes the length field of each record. ``unreachable_sequences`` has the producer
    runs after damage, which the batches lack. It is empty for compacted and deleted segments.
    """

    runs: OffsetRuns
    unreachable_sequences: list[ProducerRuns] = []
    largest: list[LargeRecord] = []
    records: int = 0
    bytes: int = 0
    payload_bytes: int = 0
    keyed_count: int = msgspec.field(default=0, name="keyed")
    transactional_count: int = msgspec.field(default=0, name="transactional")
    control_count: int = msgspec.field(default=0, name="control")


class CachedScan(msgspec.Struct, frozen=True, eq=False):
    """The stored scan of a segment. It is never reused if the file changed while it was read."""

    segment: SegmentRef = msgspec.field(name="files")
    report: SegmentReport
    has_index: bool = msgspec.field(name="indexed")
    has_events: bool = msgspec.field(name="aggregates")
    summary: Summary
    changed_while_read: bool = msgspec.field(default=False, name="doubtful")


class CachedRows(msgspec.Struct, frozen=True, array_like=True, eq=False):
    """A :class:`RowBatch` without its segment.

    ``settled`` has the completed transactions of the batch in a compact form.

    ``reachable`` is false if the batch follows damage, at which a broker stops reading the file.
    """

    reachable: bool
    count: int
    consumers: ConsumerBatch | None
    transactions: tuple[TransactionRow, ...]
    producers: ProducerRuns
    aggregates: AggregateEvents
    unreachable_markers: int = 0
    settled: Settled = NONE_SETTLED


def _to_bytes(value: object) -> bytes:
    if isinstance(value, np.ndarray):
        return value.tobytes()
    raise TypeError(f"{type(value).__name__} cannot be cached")


def _encode_deltas(value: object) -> bytes | msgspec.msgpack.Ext:
    """Delta-encode a long array: its first value, then the differences in the narrowest type.

    Offsets, positions and epochs grow in small steps, and an update must decode all of them.
    """
    if not isinstance(value, np.ndarray) or len(value) < _MIN_DELTA_LENGTH or value.itemsize < 4:
        return _to_bytes(value)
    numbers = value.astype(np.int64)  # this and the deltas may overflow, which decoding reverses
    deltas = np.diff(numbers, prepend=numbers[:1])
    # A signed type holds ``n`` if it holds ``-1 - n``, so one negative number covers both limits.
    dtype = np.min_scalar_type(min(int(deltas.min()), -1 - int(deltas.max())))
    return msgspec.msgpack.Ext(
        dtype.itemsize, numbers[:1].tobytes() + deltas.astype(dtype).tobytes()
    )


def _decode_array(array_type: type, value: object) -> object:
    """Decode an array of the type ``array_type``, with or without delta encoding."""
    if array_type is object:  # a value from the details of a finding
        return value
    # ``NDArray[T]`` is ``ndarray[shape, dtype[T]]``. Extract ``T``.
    dtype = get_args(get_args(array_type)[1])[0]
    if isinstance(value, msgspec.msgpack.Ext):
        data = bytes(value.data)
        # The extension code is the size of a delta. The first 8 bytes are the first value.
        numbers = np.frombuffer(data, f"i{value.code}", offset=8).astype(np.int64)
        numbers[:1] = np.frombuffer(data, np.int64, 1)
        return np.cumsum(numbers, out=numbers).astype(dtype, copy=False)
    if not isinstance(value, bytes):
        raise TypeError("an array is not bytes")
    return np.frombuffer(value, dtype)


_ENCODER: Final = msgspec.msgpack.Encoder(enc_hook=_encode_deltas)
#: The batches of the internal topic, ``__consumer_offsets``, get no delta encoding. Earlier
#: releases with the same schema version read these batches, and must still be able to decode them.
_INTERNAL_ENCODER: Final = msgspec.msgpack.Encoder(enc_hook=_to_bytes)
_SCAN_DECODER: Final = msgspec.msgpack.Decoder(CachedScan, dec_hook=_decode_array)
_ROWS_DECODER: Final = msgspec.msgpack.Decoder(CachedRows, dec_hook=_decode_array)


def encode_scan(cached: CachedScan) -> bytes | None:
    """Encode a scan. Return ``None`` if decoding the result would not restore the same report."""
    try:
        data = _ENCODER.encode(cached)
        round_trips = _SCAN_DECODER.decode(data).report == cached.report
    except TypeError, ValueError, OverflowError:
        return None
    return _pack(data) if round_trips else None


def decode_scan(data: object) -> CachedScan:
    """Decode a scan. Raises :class:`CacheError`."""
    return _decode(_SCAN_DECODER, data)


def encode_rows(batch: RowBatch) -> bytes:
    """Encode the rows of a batch."""
    rows = CachedRows(
        reachable=batch.reachable,
        count=batch.count,
        consumers=batch.consumers,
        transactions=batch.transactions,
        producers=batch.producers,
        aggregates=batch.aggregates,
        unreachable_markers=batch.unreachable_markers,
        settled=batch.settled,
    )
    return _pack((_INTERNAL_ENCODER if batch.segment.internal else _ENCODER).encode(rows))


def decode_rows(segment: SegmentRef, data: object) -> RowBatch:
    """Decode a batch. Raises :class:`CacheError`."""
    rows = _decode(_ROWS_DECODER, data)
    runs, events = rows.producers, rows.aggregates
    if not (
        _are_valid_indexes(runs.producer, runs.producers)
        and _are_valid_indexes(events.key, events.keys)
        and rows.settled.is_valid()
        and np.all(runs.first_sequence <= runs.last_sequence)
        and np.all(runs.last_sequence - runs.first_sequence < np.uint64(max(rows.count, 0)))
    ):
        raise CacheError("cached runs lead nowhere")
    return RowBatch(segment, *(getattr(rows, name) for name in CachedRows.__struct_fields__))


def _are_valid_indexes(numbers: NDArray[np.int64], names: Sequence[bytes]) -> bool:
    """Is every element of ``numbers`` a valid index into ``names``?"""
    return not len(numbers) or bool(numbers.min() >= 0 and numbers.max() < len(names))


def _pack(data: bytes) -> bytes:
    """Prefix ``data`` with its marker byte, and compress it if that saves enough space."""
    if len(data) < _MIN_COMPRESSED_BYTES:
        return _UNCOMPRESSED + data
    compressed = zlib.compress(data, 1)
    # Long runs of snapshots are compressed already. Every update would unpack them for nothing.
    return _COMPRESSED + compressed if len(compressed) < 0.75 * len(data) else _UNCOMPRESSED + data


def _decode[Cached](decoder: msgspec.msgpack.Decoder[Cached], data: object) -> Cached:
    try:
        if not isinstance(data, bytes):
            raise TypeError("not bytes")
        return decoder.decode(_decompress(data[1:]) if data[:1] == _COMPRESSED else data[1:])
    except (ValueError, TypeError, zlib.error) as error:
        raise CacheError(f"cached data cannot be read: {error}") from None


def _decompress(data: bytes) -> bytes:
    inflater = zlib.decompressobj()
    body = inflater.decompress(data, _MAX_UNPACKED)
    if not inflater.eof:
        raise ValueError("it does not end, or is larger than any batch")
    return body


class ScanResults:
    """The scan results of every segment, so that the segments need not be scanned again."""

    def __init__(self, connection: apsw.Connection) -> None:
        self.connection = connection
        self.summaries: dict[str, Summary] = {}
        self._by_path: dict[str, tuple[int, SegmentFiles, SegmentReport]] = {}

    def add(
        self, file_id: int, files: SegmentFiles, report: SegmentReport, summary: Summary
    ) -> None:
        """Add the scan result of a segment."""
        if report.scan.segment != files.ref:
            report = replace(report, scan=replace(report.scan, segment=files.ref))
        self._by_path[files.ref.path] = (file_id, files, report)
        self.summaries[files.ref.path] = summary

    @property
    def internal_bytes(self) -> int:
        """The size of all segments of ``__consumer_offsets``."""
        return sum(files.ref.size for _, files, _ in self._by_path.values() if files.ref.internal)

    def get_report(self, files: SegmentFiles) -> SegmentReport:
        """The report of one segment."""
        _, _, report = self._by_path[files.ref.path]
        return report

    def scans(self, segments: Iterable[SegmentFiles]) -> Iterator[ScannedSegment]:
        """The scan results of ``segments``. Reading their rows can raise :class:`CacheError`."""
        for files in segments:
            file_id, _, report = self._by_path[files.ref.path]
            yield ScannedSegment(report, self.read_batches(file_id, files.ref))

    def read_batches(self, file_id: int, ref: SegmentRef, first: int = 0) -> Iterator[RowBatch]:
        """The batches of a segment from number ``first`` onwards. Raises :class:`CacheError`."""
        rows = self.connection.execute(
            "select data from _batches where file_id = ? and batch >= ? order by batch",
            (file_id, first),
        )
        for (data,) in rows:
            yield decode_rows(ref, data)

    def producer_runs(self, ref: SegmentRef) -> Iterator[ProducerRuns]:
        """The runs of producer sequences that a broker reads in a segment, batch by batch."""
        file_id, _, _ = self._by_path[ref.path]
        return (batch.producers for batch in self.read_batches(file_id, ref))

    def scan_for_inventory(
        self, evidence: Evidence
    ) -> Callable[[SegmentRef, Callable[[RecordBatch], object] | None], SegmentScan]:
        """Return the function that scans segments for the inventory.

        The *inventory* is the listing that ``cursus-storage manifest inspect`` prints. Its code
        scans every segment itself, with settings of its own. The returned function replaces
        ``evidence.scan`` there: it returns the stored result if a new scan would give the same, and
        reads the file otherwise. Stored batches have only the records of ``__consumer_offsets``,
        but the inventory lists no others.
        """

        def scan(ref: SegmentRef, visit: Callable[[RecordBatch], object] | None) -> SegmentScan:
            entry = self._by_path.get(ref.path)
            if entry is None:
                return evidence.scan(ref, visit)
            file_id, files, report = entry
            clean = report.scan.end == "clean" and not report.scan.findings
            same_file = (ref.size, ref.deleted) == (files.ref.size, files.ref.deleted)
            # A scan that allowed gaps in the offsets does not prove that there are none.
            clean &= ref.gaps_allowed or not files.ref.gaps_allowed
            if not (same_file and (clean or _has_same_damage(report.scan, ref))):
                return evidence.scan(ref, visit)
            if visit is not None:
                for batch in self.read_batches(file_id, ref):
                    visit(batch)
            return replace(report.scan, segment=ref)

        return scan


def _has_same_damage(scan: SegmentScan, ref: SegmentRef) -> bool:
    """Return whether a scan of ``ref`` for the inventory would find the same damage as ``scan``.

    Such a scan stops at records in the format of another release, so a segment with those does not
    count.
    """
    scanned_ref = scan.segment
    # A finding has the detail "decoded" if it is about a record in another release's format.
    has_other_format = any("decoded" in item.detail for item in scan.findings)
    same_role = all(
        getattr(scanned_ref, name) == getattr(ref, name)
        for name in ("base", "active", "in_use", "gaps_allowed", "number")
    )
    return scan.end == "damaged" and same_role and not has_other_format
