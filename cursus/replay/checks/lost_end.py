"""Decide whether a log has provably lost its end, so that the broker must leave a gap.

Suppose that a file system check has truncated a log from 900 records to 736, and a group has
committed offset 900. If new records got the offsets from 736 on, the group would skip 164 of them,
and no backup could fill the hole. So the broker continues at offset 900, in a new segment.

The proof needs two files. The first is the high-watermark checkpoint: the broker writes it only
after the records are durable, so no crash leaves it ahead of the log. But it has no checksum, so a
second file must confirm that the log was once longer. None of these proves a loss by itself::

    second file                    other possible cause
    a torn tail                    a crash
    an index entry past the end    a power cut
    the index of a later segment   a power cut while the broker begins a segment
    a committed offset             a client, which can commit any offset
    the producer checkpoint        damage
    a marker of the last segment   a stray file

The checkpoint lags after a kill. So the log continues at the highest offset that any of these files
shows, and no group is ahead of it.

Source: docs/spec/README.md, decisions 11 and 98.
"""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from typing import Final, NamedTuple

from cursus import layout
from cursus.catalogue import FINDINGS
from cursus.catalogue.findings import Finding
from cursus.formats.metadata import aggregate_files
from cursus.layout import FileKind
from cursus.replay.checks.checkpoints import HwmCheckpoint, reports_torn_tail
from cursus.replay.checks.consumer_state import ConsumerResult
from cursus.replay.checks.producers import ProducerState
from cursus.replay.checks.segments import CheckedLog
from cursus.replay.checks.transactions import UNFINISHED_STATES, JournalReplay
from cursus.replay.index_check import index_prefix
from cursus.replay.interfaces import Evidence
from cursus.replay.survey.partition_files import SurveyedPartition

#: A number further beyond the log end counts as damage, so that it cannot use up the offsets.
MAX_LOST_OFFSETS: Final = 1 << 32


class KnownEnd(NamedTuple):
    """A log end offset that ``source``, an index or a group's commit, implies.

    ``synced`` is false for an offset index, which may have been written before the sync.

    An offset ``of_group`` proves no record, because it can be from before a truncation.
    """

    source: str = ""
    offset: int = 0
    synced: bool = True
    of_group: bool = False


def list_ends_in_indexes(evidence: Evidence, files: SurveyedPartition) -> Iterator[KnownEnd]:
    """Yield the end after the last entry of the newest offset index, and of the index of events."""
    if indexes := files.listing.indexes:
        entry = indexes[max(indexes)]
        prefix = index_prefix(evidence, entry)
        if prefix is not None and prefix.offsets:
            yield KnownEnd(entry.path, prefix.offsets[-1] + 1, synced=False)
    path = layout.aggregate_path(files.topic, files.partition, FileKind.AGGREGATE_INDEX)
    event_index, entry_bytes = evidence.get(path), aggregate_files.INDEX_ENTRY_BYTES
    if event_index is not None and event_index.size >= entry_bytes:
        data = b""
        with suppress(OSError), evidence.open(path) as source:
            data = source.pread(entry_bytes, (event_index.size // entry_bytes - 1) * entry_bytes)
        if len(data) == entry_bytes:
            _, version, last_offset, _ = aggregate_files.INDEX_ENTRY.unpack(data)
            yield KnownEnd(path, last_offset + 1 if version else 0)


def list_committed_offsets(
    log: CheckedLog, consumers: ConsumerResult, journal: JournalReplay
) -> Iterator[int]:
    """Yield the offsets of all groups in a log, and those that transactions may still commit."""
    for group in consumers.groups.values():
        yield group.offsets.get(log.topic, {}).get(log.partition, 0)
    for transaction in journal.transactions.values():
        if transaction.state in UNFINISHED_STATES:
            for item in transaction.offsets:
                if (item.topic, item.partition) == (log.topic, log.partition):
                    yield item.offset


def find_end_before_loss(
    evidence: Evidence,
    files: SurveyedPartition,
    log: CheckedLog,
    hwm: HwmCheckpoint,
    producers: ProducerState,
    committed_offsets: Iterable[int],
) -> int | None:
    """Return the offset at which the log ended before a proven loss, or ``None``.

    Nothing is read unless the checkpoint is ahead of the log.
    """
    end = log.next_offset
    limit = min(end + MAX_LOST_OFFSETS, layout.MAX_OFFSET - MAX_LOST_OFFSETS)
    if not hwm.is_ahead_of_log or hwm.stored is None or hwm.stored > limit:
        return None
    in_indexes = (known.offset for known in list_ends_in_indexes(evidence, files))
    later_ends = [offset for offset in (*committed_offsets, *in_indexes) if end < offset <= limit]
    # The segment that followed the last remaining one began exactly at its end.
    lowest_base = max(end, log.segments[-1].segment.base + 1)
    later_ends += [base for base in files.listing.indexes if lowest_base <= base <= limit]
    if not (later_ends or log.torn_tail or producers.is_ahead_of_log or log.lacks_newest_segment):
        return None
    return max([hwm.stored, *later_ends])


class GapAdvice:
    """Adapts the findings about lost ends, whose usual advice is for a log that gets no gap."""

    def __init__(self, logs_with_gaps: Iterable[tuple[CheckedLog, int]]) -> None:
        #: Each log with the end of its gap, by topic and partition, and by the path of a torn tail.
        self._gaps: dict[object, tuple[CheckedLog, int]] = {}
        for log, end in logs_with_gaps:
            self._gaps[log.topic, log.partition] = log, end
            if log.torn_tail is not None:
                self._gaps[log.torn_tail.path] = log, end

    def adapt(self, item: Finding) -> Finding:
        """Return the finding, with the offset at which the broker continues if that matters."""
        key = (item.detail.get("topic"), item.detail.get("partition"))
        if (gap := self._gaps.get(item.path) or self._gaps.get(key)) is None:
            return item
        log, end = gap
        continues = f"A broker continues the log at offset {end}, after a gap."
        if item.code == "committed_offset_out_of_range":
            if log.next_offset < int(str(item.detail["offset"])) <= end:
                return replace(item, action=f"{continues} So the group skips no new record.")
        elif item.code == "hwm_checkpoint_ahead_of_log" or reports_torn_tail(item, log):
            advice = f"{continues} {FINDINGS['segment_offsets_gap'].action}"
            return replace(item, action=advice, detail={**item.detail, "continues_at": end})
        return item
