"""Choose the order in which the list of a topic reads its segments, and split them into batches.

Oldest first, the list reads one partition after the other. Newest first, it goes backwards in
*rounds*: the first has the last few records of every partition, and each further one a longer
stretch of each. Either order depends only on the database and the time span, so the location of one
record is enough to continue a list, however many partitions it has.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import accumulate, chain, groupby
from typing import Final

from inspect_db.pages import LIST_LIMIT
from inspect_db.pages.pagination import ParameterError
from inspect_db.pages.records.record_list import RecordLocation, next_record
from inspect_db.pages.topic_records.topic_log import Range, Segment, TopicLog
from inspect_db.values import SqlNumber

#: Batches grow from the first size to the last, so that a page without a filter reads little.
_FIRST_BATCH_BYTES: Final = 32 << 10
_MAX_BATCH_BYTES: Final = 8 << 20
#: Each segment counts as at least this many bytes of a batch, because opening it takes time too.
_MIN_RANGE_BYTES: Final = 16 << 10
#: Each round is this many times as long as the previous one.
_GROWTH: Final = 3
#: Newest first, a page has room for one record of each of this many partitions.
_MAX_PARTITIONS: Final = 100
#: The last records that consumers receive are looked for among about this many.
_MAX_TAIL_RECORDS: Final = 200_000


def choose_page_size(log: TopicLog, *, newest: bool) -> int:
    """Return the number of records on a page."""
    partitions = len({segment.partition for segment in log.segments}) if newest else 1
    return max(LIST_LIMIT, min(partitions, _MAX_PARTITIONS))


def iter_batches(
    log: TopicLog, start: RecordLocation | None = None, *, newest: bool = False
) -> Iterator[list[Range]]:
    """Yield the ranges to read from ``start`` on. Raises :class:`ParameterError`."""
    ranges = _iter_rounds(log) if newest else (Range(it, 0, it.size) for it in log.segments)
    rest = _skip_to(start, ranges, newest) if start else ranges
    return _split_into_batches(log.clip_to_span(rest, backwards=newest), _FIRST_BATCH_BYTES, newest)


def _skip_to(start: RecordLocation, ranges: Iterator[Range], newest: bool) -> Iterator[Range]:
    file_id, position = start
    for segment, low, high in ranges:
        if segment.file_id == file_id and low <= min(position, segment.size - 1) < high:
            bounds = (low, min(position + 1, high)) if newest else (position, high)
            return chain([Range(segment, *bounds)], ranges)
    raise ParameterError(
        "file is not a segment of this list. The database may have been built again, so "
        "remove file and position from the URL"
    )


def _split_into_batches(
    ranges: Iterable[Range], size: int, backwards: bool
) -> Iterator[list[Range]]:
    batch: list[Range] = []
    bytes_left = size
    for segment, low, high in ranges:
        done = 0
        while (length := min(high - low - done, bytes_left)) > 0:
            start = high - done - length if backwards else low + done
            batch.append(Range(segment, start, start + length))
            done += length
            bytes_left -= max(length, _MIN_RANGE_BYTES)
            if bytes_left <= 0:
                yield batch
                batch = []
                size = bytes_left = min(4 * size, _MAX_BATCH_BYTES)
    if batch:
        yield batch


class _Partition:
    """The segments of a partition as one run of bytes. The list has nothing after ``end``.

    ``size``, ``end`` and the ``starts`` of the segments are in bytes from the start of this run.
    ``record_bytes`` is the average size of a record.
    """

    def __init__(self, log: TopicLog, number: SqlNumber, segments: list[Segment]) -> None:
        self.number, self._segments = number, segments
        *starts, self.size = accumulate((segment.size for segment in segments), initial=0)
        self.starts = {it.file_id: start for it, start in zip(segments, starts, strict=True)}
        self.record_bytes = self.size // sum(segment.records for segment in segments) + 1
        self.end = self.size
        if (offset := log.blocked_offsets.get(number)) is not None and (
            location := next_record(log.connection, log.topic, number, offset)
        ):
            self.end = min(self.starts.get(location[0], self.size) + location[1], self.size)
        last = next(log.clip_to_span(self.cut_ranges(0, self.end), backwards=True), None)
        self.end = self.starts[last.segment.file_id] + last.end if last else 0

    def cut_ranges(self, near_bytes: int, far_bytes: int) -> Iterator[Range]:
        """Yield the ranges from ``near_bytes`` to ``far_bytes`` before ``end``, the last one first.

        Both distances count backwards from ``end``, so a negative one is a position after ``end``.
        """
        for segment in reversed(self._segments):
            end = self.end - self.starts[segment.file_id]
            if (low := max(end - far_bytes, 0)) < (high := min(end - near_bytes, segment.size)):
                yield Range(segment, low, high)


def _iter_rounds(log: TopicLog) -> Iterator[Range]:
    """Yield the ranges of all partitions, newest first, one round after the other.

    A round is measured in *tails*. The tail of a partition is the bytes at its end that hold its
    share of the first page, so each partition has its own number of bytes in a round.
    """
    partitions = [
        _Partition(log, number, list(segments))
        for number, segments in groupby(log.segments, lambda segment: segment.partition)
    ]
    bytes_per_tail = _measure_tails(log, partitions)
    near_tails, far_tails = 0, 1
    while unread := [it for it in partitions if near_tails * bytes_per_tail[it.number] < it.end]:
        for partition in unread:
            tail_bytes = bytes_per_tail[partition.number]
            yield from partition.cut_ranges(near_tails * tail_bytes, far_tails * tail_bytes)
        near_tails, far_tails = far_tails, _GROWTH * far_tails - 1
    # Only the view decides what consumers receive, so the bytes after ``end`` are read too.
    # Distances count backwards from ``end``, so that of the partition's last byte is negative.
    for partition in partitions:
        bytes_after_end = partition.size - partition.end
        yield from partition.cut_ranges(near_bytes=-bytes_after_end, far_bytes=0)


def _measure_tails(log: TopicLog, partitions: list[_Partition]) -> dict[SqlNumber, int]:
    """For each partition, return the bytes at its end that have its share of the first page.

    Markers and aborted records do not count, so this reads further back until it has enough. How
    far it reads is measured in records of the partition's average size.
    """
    share_records = max(LIST_LIMIT // max(len(partitions), 1), 1)
    by_number = {it.number: it for it in partitions}
    # For each partition, how far before its ``end`` each record starts, the last record first.
    distances_bytes: dict[SqlNumber, list[int]] = defaultdict(list)
    pending = partitions
    near_records, far_records = 0, 2 * share_records
    while pending and far_records * len(pending) <= _MAX_TAIL_RECORDS:
        ranges = (
            it.cut_ranges(near_records * it.record_bytes, far_records * it.record_bytes)
            for it in pending
        )
        in_span = log.clip_to_span(chain.from_iterable(ranges), backwards=True)
        for batch in _split_into_batches(in_span, _MAX_BATCH_BYTES, backwards=True):
            for row in log.read_rows(batch, backwards=True):
                own = by_number[row.partition]
                distances_bytes[own.number].append(own.end - own.starts[row.file_id] - row.position)
        near_records, far_records = far_records, _GROWTH * far_records
        pending = [
            it
            for it in pending
            if len(distances_bytes[it.number]) < share_records
            and near_records * it.record_bytes < it.end
        ]
    return {
        it.number: max(
            distances_bytes[it.number][:share_records], default=far_records * it.record_bytes
        )
        for it in partitions
    }
