"""Find records that a broker has written again while the log that had them was away.

A start knows nothing of a closed segment that was moved or compressed. So it writes the records of
an interrupted commit once more, and takes a producer's retry for a new record. When that segment
comes back, the log has both, and a broker hides the earlier copy of a commit::

    segment 10, which was away   pay:1  pay:2  commit
    segment 13                   pay:1  pay:2  commit

Equal sequence numbers only raise the suspicion, because other brokers use an epoch again, and a
broker forgets idle producers. So the suspected records are read again, and compared.

Source: docs/spec/README.md, decision 114.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from hashlib import blake2b
from itertools import pairwise
from typing import Final, NamedTuple

import numpy as np

from cursus.catalogue.findings import Finding, finding
from cursus.console.display import shorten
from cursus.console.terminal import format_quantity
from cursus.formats.record import Record
from cursus.formats.segment.columns import RecordColumns
from cursus.formats.segment.text_column import Mask
from cursus.replay.checks.segments import CheckedLog
from cursus.replay.checks.transaction_records import DataRecords, TransactionIndex
from cursus.replay.interfaces import Evidence, RecordBatch, SegmentRef

RECORDS_REPEATED: Final = "records_repeated"
#: An epoch and a sequence number.
_Sequence = tuple[int, int]


class Repeat(NamedTuple):
    """A record that the log has again at ``later_offset``. ``sender`` is for a message."""

    path: str
    position: int
    offset: int
    later_offset: int
    sender: str


def identify(record: Record) -> tuple[object, ...]:
    """Return what two records have in common if the same one was written twice."""
    sender = (record.producer_id, record.epoch, record.sequence)
    return *sender, record.key, record.aggregate_version, record.payload


def find_repeated_commits(
    evidence: Evidence, log: CheckedLog, index: TransactionIndex
) -> list[Repeat]:
    """Return the records of transactions that a later segment has again.

    Nothing is read unless a committed transaction has a sequence number twice.
    """
    keys = {
        key
        for key, records in index.data_records.items()
        if index.is_committed(key) and _has_sequence_twice(records)
    }
    # Overlapping segments have their own finding, and an offset does not name one record there.
    if not keys or any(it.expected_next > to.segment.base for it, to in pairwise(log.segments)):
        return []
    first = min(index.data_records[key].first_offset for key in keys)
    last = max(index.markers[key].offset for key in keys)
    refs = [
        it.segment for it in log.segments if first < it.expected_next and it.segment.base < last
    ]
    return _compare(evidence, refs, lambda it: it.has_transaction_key(np.arange(len(it)), keys))


def _has_sequence_twice(records: DataRecords) -> bool:
    ranges = sorted(it for it in records.sequences if it[1])
    return any(first <= last for (_, last), (first, _) in pairwise(ranges))


def find_resent_records(evidence: Evidence, log: CheckedLog, paths: Iterable[str]) -> list[Repeat]:
    """Return the records of the segments at ``paths`` that their producers have sent again later.

    The startup check does not report these, because a topic without idempotence may have them.
    """
    wanted, refs = set(paths), [it.segment for it in log.segments]
    if (start := next((n for n, it in enumerate(refs[:-1]) if it.path in wanted), None)) is None:
        return []
    highest: dict[bytes, _Sequence] = {}
    # For each producer, the span of the sequences that do not exceed those of a wanted segment.
    spans: dict[bytes, tuple[_Sequence, _Sequence]] = {}
    for ref in refs[start:]:
        for name, (low, high) in _find_sequence_spans(evidence, ref).items():
            if name in highest and low <= highest[name]:
                spans[name] = min(low, spans.get(name, (low,))[0]), highest[name]
            if ref.path in wanted:
                highest[name] = max(high, highest.get(name, high))
    if not spans:
        return []

    def select(columns: RecordColumns) -> Mask:
        sequences = zip(columns.epoch.tolist(), columns.sequence.tolist(), strict=True)
        rows = zip(map(spans.get, columns.producer_id.values()), sequences, strict=True)
        return np.array([bool(span and span[0] <= it <= span[1]) for span, it in rows], np.bool_)

    return [it for it in _compare(evidence, refs[start:], select) if it.path in wanted]


def _find_sequence_spans(
    evidence: Evidence, ref: SegmentRef
) -> dict[bytes, tuple[_Sequence, _Sequence]]:
    """Return the lowest and the highest sequence of each producer in a segment."""
    spans: dict[bytes, tuple[_Sequence, _Sequence]] = {}

    def visit(batch: RecordBatch) -> None:
        runs = batch.to_rows(aggregates=False).producers
        columns = (runs.producer, runs.epoch, runs.first_sequence, runs.last_sequence)
        for code, epoch, first, last in zip(*(it.tolist() for it in columns), strict=True):
            name = runs.producers[code]
            low, high = spans.get(name, ((epoch, first), (epoch, last)))
            spans[name] = min(low, (epoch, first)), max(high, (epoch, last))

    evidence.scan(ref, visit)
    return spans


def _compare(
    evidence: Evidence, refs: Sequence[SegmentRef], select: Callable[[RecordColumns], Mask]
) -> list[Repeat]:
    """Return the selected records that a later one of these segments has again."""
    # Digests, because a producer that starts again at sequence 1 can select whole segments.
    seen: dict[bytes, tuple[str, int, int]] = {}
    repeats: list[Repeat] = []

    def visit(batch: RecordBatch) -> None:
        if not len(batch) or not batch.reachable or batch.has_older_format:
            return
        columns, path = batch.columns(), batch.segment.path
        columns = columns.rows(select(columns) & (columns.sequence != 0))
        for position, record in zip(columns.position.tolist(), columns.records(), strict=True):
            if record.is_control:
                continue
            digest = blake2b(repr(identify(record)).encode(), digest_size=16).digest()
            if (earlier := seen.get(digest)) and earlier[0] != path and earlier[2] < record.offset:
                repeats.append(Repeat(*earlier, record.offset, _name_sender(record)))
            seen[digest] = path, position, record.offset

    for ref in refs:
        evidence.scan(ref, visit)
    return repeats


def _name_sender(record: Record) -> str:
    name = (record.transactional_id or record.producer_id).decode("utf-8", "surrogateescape")
    kind = "transaction" if record.transactional_id else "producer"
    return f'{kind} "{shorten(name)}" epoch {record.epoch}'


def report_repeats(log: CheckedLog, repeats: Sequence[Repeat]) -> Iterator[Finding]:
    """Yield one finding for all ``repeats`` of a log, if it has any."""
    if not repeats:
        return
    first = repeats[0]
    yield finding(
        RECORDS_REPEATED,
        first.path,
        position=first.position,
        message=f"the log has {format_quantity(len(repeats), 'record')} twice: offset "
        f"{first.offset}, of {first.sender}, was written again at offset {first.later_offset}",
        topic=log.topic,
        partition=log.partition,
        offset=first.offset,
    )
