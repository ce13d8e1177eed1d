"""Read the records of a whole topic in byte ranges, for its list and for its summary.

The database indexes records only by file and position. So a caller bounds its work by choosing
*ranges* of segments, and :class:`TopicLog` reads their rows and payloads.

The view ``committed_records`` decides which records consumers receive. Each statement on that view
first reads all transactions, so one statement covers many ranges.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import chain
from typing import Final, NamedTuple

from cursus.layout import INTERNAL_TOPIC
from inspect_db.db.record_reader import EvidenceReader, SqlConnection
from inspect_db.pages.records.time_filter import TimeFilter
from inspect_db.pages.time_span import ALL_TIMES, TimeSpan
from inspect_db.schema.coverage import coverage_of
from inspect_db.sql.payload_scan import LOGS, Chunk, ChunkReader, TextFilter
from inspect_db.values import SqlName, SqlNumber, from_name

ANY_PAYLOAD: Final = TextFilter([b""])
#: Records that begin this close together are read at once, because each read checks a whole MiB.
_NEARBY_BYTES: Final = 1 << 20


class Segment(NamedTuple):
    """A live segment. ``records`` and ``size`` cover only its reachable records."""

    file_id: int
    partition: SqlNumber
    path: SqlName
    records: int
    size: int
    largest_record: int


class Range(NamedTuple):
    """The records of a segment that begin at byte ``start`` or later, and before ``end``."""

    segment: Segment
    start: int
    end: int


class Row(NamedTuple):
    """A record, with its values in their stored form."""

    file_id: int
    position: int
    partition: SqlNumber
    record_offset: SqlNumber | None
    key: SqlName | None
    producer: SqlName | None
    payload_bytes: int


@dataclass
class Payloads:
    """The payloads that have passed a ``TextFilter``, by file and position.

    In the chunks ``from_database``, long payloads are truncated to ``stored_bytes``.
    """

    stored_bytes: int
    found: dict[tuple[int, int], bytes] = field(default_factory=dict)
    from_database: dict[int, list[Chunk]] = field(default_factory=dict)

    def get(self, row: Row) -> bytes | None:
        """As much of the payload as is known."""
        return self.found.get((row.file_id, row.position)) if row.payload_bytes else b""

    def get_whole(self, row: Row) -> bytes | None:
        """The payload, if all of it is known."""
        data = self.get(row)
        return data if data is not None and len(data) == row.payload_bytes else None

    def explain_truncation(self, row: Row) -> str | None:
        """``None`` if the whole payload was read. Otherwise, the error of its file, or ``""``."""
        if row.payload_bytes > self.stored_bytes:
            for chunk in self.from_database.get(row.file_id, ()):
                if chunk.start <= row.position < chunk.end:
                    return chunk.read_error
        return None


class _RangeReader(ChunkReader):
    """Reads the given ranges instead of all logs."""

    def __init__(
        self, connection: SqlConnection, reader: EvidenceReader | None, ranges: Iterable[Range]
    ) -> None:
        super().__init__(connection, reader, LOGS)
        self._ranges = ranges

    def iter_ranges(self) -> Iterator[Chunk]:
        for segment, start, end in self._ranges:
            whole = Chunk(
                segment.file_id, from_name(segment.path), segment.largest_record, start, end
            )
            # Splitting at the end only drops a range in which no record begins.
            for chunk in self._split(whole, end):
                yield replace(chunk, end=end)


class TopicLog:
    """The records of a topic, or of one of its partitions.

    ``is_committed`` is false where ``committed_records`` cannot serve: for the internal topic, and
    in a database without the transaction journal. All readable records count there, except markers.
    """

    def __init__(
        self,
        connection: SqlConnection,
        reader: EvidenceReader | None,
        topic: SqlName,
        partition: SqlNumber | None = None,
        span: TimeSpan = ALL_TIMES,
    ) -> None:
        self.connection = connection
        self.reader = reader
        self.topic = topic
        self.partition = partition
        self.times = TimeFilter(connection, span)
        self.is_committed = topic != INTERNAL_TOPIC and coverage_of(connection) is None
        ((loaded, self.stored_bytes),) = connection.execute(
            "select records, payload_bytes from build"
        ).fetchall()
        #: Has the build loaded the records of this topic?
        self.is_stored = loaded == "all" or (loaded == "internal" and topic == INTERNAL_TOPIC)
        cursor = connection.execute(
            "select file_id, s.partition, path, reachable_records, reachable_bytes, largest_record "
            "from segments as s cross join files using (file_id) "
            "where s.topic = ?1 and (?2 is null or s.partition = ?2) and state = 'live' "
            "and reachable_records > 0 and reachable_bytes > 0 "
            "order by s.partition, s.base_offset",
            (topic, partition),
        )
        self.segments = [Segment(*row) for row in cursor] if self.is_stored else []
        self._segments_by_id = {segment.file_id: segment for segment in self.segments}

    @property
    def view(self) -> str:
        """The view that has the records."""
        return "committed_records" if self.is_committed else "records"

    @property
    def view_conditions(self) -> list[str]:
        """The SQL conditions that a row of :attr:`view` must meet."""
        return [] if self.is_committed else ["state = 'live'", "transaction_marker is null"]

    @property
    def has_whole_payloads(self) -> bool:
        """Is it certain that the database has all of each payload?"""
        return all(segment.largest_record <= self.stored_bytes for segment in self.segments)

    @cached_property
    def blocked_offsets(self) -> dict[SqlNumber, int]:
        """For each partition with an open transaction, the offset at which consumers stop."""
        if not self.is_committed:
            return {}
        # The first condition on the outcome lets SQLite use the index of unfinished transactions.
        rows = self.connection.execute(
            "select partition, min(first_offset) from transaction_partitions "
            "where outcome in ('undecided', 'committing') "
            "and topic = ?1 and (?2 is null or partition = ?2) "
            "and outcome <> 'committing' and written_records > 0 group by partition",
            (self.topic, self.partition),
        )
        return {partition: int(offset) for partition, offset in rows if offset is not None}

    def clip_to_span(self, ranges: Iterable[Range], *, backwards: bool) -> Iterator[Range]:
        """Yield the parts of these ranges that have the records of the time span."""
        for segment, start, end in ranges:
            for part in self.times.clip(segment.file_id, start, end, backwards=backwards):
                yield Range(segment, *part)

    def read_rows(
        self,
        ranges: Sequence[Range],
        conditions: Sequence[str] = (),
        limit: int = -1,
        *,
        backwards: bool = False,
    ) -> list[Row]:
        """The records in these ranges that meet the SQL ``conditions``, in the same order."""
        if not ranges:
            return []
        bounds = [
            (number, segment.partition, segment.file_id, start, end)
            for number, (segment, start, end) in enumerate(ranges)
        ]
        cursor = self.connection.execute(
            "with ranges (number, range_partition, range_file, range_start, range_end) "
            f"as materialized (values {', '.join(['(?, ?, ?, ?, ?)'] * len(bounds))}) "
            f"select {', '.join(Row._fields)} from ranges cross join {self.view} "
            "where topic = ? and partition = range_partition and file_id = range_file "
            "and position >= range_start and position < range_end "
            f"{''.join(f'and {it} ' for it in (*self.view_conditions, *conditions))}"
            f"order by number, position {'desc' if backwards else ''} limit ?",
            (*chain.from_iterable(bounds), self.topic, limit),
        )
        return list(map(Row._make, cursor))

    def read_payloads(
        self, ranges: Iterable[Range], text_filter: TextFilter = ANY_PAYLOAD
    ) -> Payloads:
        """Read the payloads in these ranges from the log directory, or else from the database."""
        payloads = Payloads(self.stored_bytes)
        chunks = _RangeReader(self.connection, self.reader, ranges)
        for chunk in chunks.iter_candidates(text_filter):
            payloads.found |= {
                (chunk.file_id, position): data for (position, _), data in chunk.payloads.items()
            }
            if self.reader is None or chunk.read_error:
                payloads.from_database.setdefault(chunk.file_id, []).append(chunk)
        return payloads

    def cover_rows(self, rows: Iterable[Row]) -> list[Range]:
        """Return few and short ranges that contain these rows."""
        ranges: list[Range] = []
        for row in sorted(rows, key=lambda row: (row.file_id, row.position)):
            segment, start = self._segments_by_id[row.file_id], row.position
            if (
                ranges
                and ranges[-1].segment is segment
                and start < ranges[-1].start + _NEARBY_BYTES
            ):
                start = ranges.pop().start
            ranges.append(Range(segment, start, row.position + 1))
        return ranges
