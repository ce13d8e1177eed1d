"""Take back the copies of lost records that a broker has overtaken since the loss.

A broker starts on a log with a gap, and knows nothing of the records that were in it. So later
records can conflict with the copies that a backup or the journal puts into the gap::

    copy in the gap            later record                  what happens to the copy
    sequence 7 of producer P   the same record, sent again   omitted; nothing is lost
    version 5 of aggregate A   another event with version 5  lost, with the later versions of A
    version 3 of aggregate B   no event of aggregate B       kept

The later record always stays, because applications have seen it. A restore keeps the first event of
each version, so the copy of version 5 would otherwise hide the newer event.

Most records conflict with nothing. They are read as columns, to find the few that must be compared.
"""

import os
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import chain, islice, pairwise, repeat
from typing import Final

import numpy as np

from cursus import layout
from cursus.formats.segment.columns import RecordColumns, from_records
from cursus.replay.checks.repeated_records import identify
from inspect_db.salvage.reading import blocks
from inspect_db.salvage.reading.extents import Extents, overlaps_another
from inspect_db.salvage.reading.log import Log

#: Records of short extents are converted to columns in groups of this size.
_GROUP_SIZE: Final = 4096


@dataclass(slots=True)
class Overtaken:
    """The offsets of the copies that were ``resent``, and of the ``events`` that stay lost."""

    resent: list[int] = field(default_factory=list)
    events: list[int] = field(default_factory=list)


def withdraw_overtaken_copies(log: Log, known_end: int = 0) -> Overtaken:
    """Remove the overtaken copies from a log whose gaps have just been filled.

    The source of the copies also has the records below ``known_end``, so these precede the loss.
    """
    result = Overtaken()
    for gap in log.gaps_between_segments:
        copies = log.slice_extents(gap.first, gap.last + 1)
        later = log.slice_extents(max(gap.last + 1, known_end), layout.MAX_OFFSET)
        if len(copies) and len(later):
            _compare_copies(log, copies, later, result)
    if result.resent or result.events:
        log.withdraw_copies(superseded=result.resent, lost=result.events)
    return result


def withdraw_repeated_records(log: Log) -> None:
    """Remove the log's own records that a start has written again while their segment was away."""
    partition = log.plan.partitions.get(log.key)
    offsets = set(partition.transactions.repeated_offsets if partition else ())
    # The startup check has compared neither the records after damage nor those of backups.
    if log.filled_ranges or (partition and partition.log.damaged):
        offsets.update(_find_repeated_commits(log))
    if offsets:
        log.withdraw_copies(superseded=sorted(offsets), lost=())


def find_resent(log: Log, source: Log, copies: Extents, since: int) -> set[tuple[object, ...]]:
    """Identify the records from offset ``since`` on that may repeat ``copies`` of another log."""
    sequences, _ = _find_highest(source, copies)
    later = _read_columns(log, log.slice_extents(since, layout.MAX_OFFSET)) if sequences else ()
    return {identify(it) for part in later for it in _select_reusing(part, sequences, {}).records()}


def find_last_events(log: Log) -> dict[bytes, tuple[int, ...]]:
    """Return the highest version of each aggregate, and the offset after that event."""
    last: dict[bytes, tuple[int, ...]] = {}
    for it in _read_columns(log, log.trusted_extents[log.trusted_extents["needs_decoding"]]):
        for key, event in blocks.find_highest_by_name(it.key, it.aggregate_version, it.offset + 1):
            last[key] = max(event, last.get(key, event))
    return last


def _find_repeated_commits(log: Log) -> Iterator[int]:
    """Yield the offsets of the transactional records that a later segment has again."""
    if overlaps_another(log.trusted_extents).any():
        return  # an offset does not name one record
    bases = sorted(log.gap_classifier.segment_bases)
    for key, span in _find_transactions_across_segments(log, bases).items():
        seen: dict[tuple[object, ...], int] = {}
        for columns in _read_columns(log, log.slice_extents(span.start, span.stop)):
            is_selected = columns.has_transaction_key(np.arange(len(columns)), {key})
            for record in columns.rows(is_selected & (columns.sequence != 0)).records():
                earlier = seen.get(identify(record), record.offset)
                is_again = bisect_right(bases, earlier) < bisect_right(bases, record.offset)
                if is_again and not record.is_control:
                    yield earlier
                seen[identify(record)] = record.offset


def _find_transactions_across_segments(
    log: Log, bases: Sequence[int]
) -> dict[tuple[bytes, int], range]:
    """Return the offsets of each transaction that has records in more than one segment."""
    spans = {}
    # An unfinished commit keeps its ID from beginning the next epoch, so only the last one matters.
    starts: dict[bytes, tuple[int, int]] = {}
    entries = chain(blocks.read_transaction_entries(log), [((b"", 0), log.end, b"")])
    for ((name, epoch), offset, marker), (_, stop, _) in pairwise(entries):
        if marker:
            continue
        if name not in starts or starts[name][0] != epoch:
            starts[name] = epoch, offset
        elif bisect_right(bases, starts[name][1]) < bisect_right(bases, offset):
            spans[name, epoch] = range(starts[name][1], stop)
    return spans


def _compare_copies(log: Log, copies: Extents, later: Extents, result: Overtaken) -> None:
    """Add the ``copies`` that the ``later`` records have overtaken to ``result``."""
    sequences, versions = _find_highest(log, copies)
    if not (sequences or versions):
        return
    resent: set[tuple[object, ...]] = set()
    first_reused: dict[bytes, int] = {}
    for columns in _read_columns(log, later):
        for record in _select_reusing(columns, sequences, versions).records():
            resent.add(identify(record))
            if 0 < record.aggregate_version <= versions.get(record.key, 0):
                first_reused.setdefault(record.key, record.aggregate_version)
    for _, record in log.read_records(copies) if resent else ():
        reuses_version = record.aggregate_version >= first_reused.get(record.key, 1 << 64)
        if (record.sequence or reuses_version) and identify(record) in resent:
            result.resent.append(record.offset)
        elif reuses_version:
            result.events.append(record.offset)
            log.overtaken_aggregates.add(os.fsdecode(record.key))


def _find_highest(
    log: Log, extents: Extents
) -> tuple[dict[bytes, tuple[int, ...]], dict[bytes, int]]:
    """Return the highest epoch and sequence of each producer, and version of each aggregate."""
    sequences: dict[bytes, tuple[int, ...]] = {}
    versions: dict[bytes, int] = {}
    may_have_aggregates = log.definition is None or log.definition.event_sourcing
    for it in _read_columns(log, extents):
        for name, highest in blocks.find_highest_by_name(it.producer_id, it.epoch, it.sequence):
            sequences[name] = max(highest, sequences.get(name, highest))
        if may_have_aggregates:
            for key, (version,) in blocks.find_highest_by_name(it.key, it.aggregate_version):
                versions[key] = max(version, versions.get(key, 0))
    return sequences, versions


def _select_reusing(
    columns: RecordColumns, sequences: dict[bytes, tuple[int, ...]], versions: dict[bytes, int]
) -> RecordColumns:
    """Select the records whose sequence or version is not above that of the copies."""
    names, name_indexes = columns.producer_id.factorize()
    highest = [sequences.get(name, (-1, 0)) for name in names]
    epoch = np.array([it[0] for it in highest], np.int64)[name_indexes]
    sequence = np.array([it[1] for it in highest], np.uint64)[name_indexes]
    selected = (columns.epoch < epoch) | ((columns.epoch == epoch) & (columns.sequence <= sequence))
    selected &= columns.sequence != 0
    if versions:
        keys, key_indexes = columns.key.factorize()
        version = np.array([versions.get(key, 0) for key in keys], np.uint64)[key_indexes]
        selected |= (columns.aggregate_version != 0) & (columns.aggregate_version <= version)
    return columns.rows(selected)


def _read_columns(log: Log, extents: Extents) -> Iterator[RecordColumns]:
    """Yield all records of the extents as columns, in the order of their offsets."""
    for group, long_extent in blocks.group_extents(extents):
        if long_extent and (columns := blocks.read_sorted_columns(log, long_extent)):
            yield columns
            continue
        records = (record for _, record in log.read_records(group))
        while some := list(islice(records, _GROUP_SIZE)):
            yield from_records(some, positions=repeat(0), lengths=repeat(0))
