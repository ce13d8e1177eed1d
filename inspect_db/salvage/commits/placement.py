"""Give the journal's copies their offsets in a lost range, if their place is proven.

A wrong place would change the order of a key, or hide the records that were really lost. So a
proven part goes back into the log only in these cases::

    offset   10   11     12      13     14      15     16
    log      a:1  ·      ·       ·      ·       ·      marker of a:2

    exact         a:1/2  marker  b:4/1  marker  a:2/1
    adjacent      a:1/2  marker  ·      ·       a:2/1

* *Exact*: the parts, in a known order, have as many offsets and bytes as the range (``room``).
* *Adjacent*: a run of the same transaction borders on the range. A commit has consecutive offsets,
  unless the logs show that the broker interleaved commits.

If the journal does not call a commit finished, only checksums prove that the log ever had a part.
Without them, its offsets may have been those of other records, so the part goes to the log's end.
"""

from collections.abc import Collection, Iterator, Sequence
from itertools import compress, islice, pairwise
from operator import attrgetter
from typing import Final

from msgspec import structs

from cursus.formats.record import Record
from cursus.formats.segment.record_checksums import INTACT
from inspect_db.salvage.backups.originals import check_copies
from inspect_db.salvage.commits.lost_ranges import LostRange, LostRanges
from inspect_db.salvage.commits.missing_parts import MissingPart
from inspect_db.salvage.commits.room import Room
from inspect_db.salvage.reading.extents import covers_offsets
from inspect_db.salvage.reading.journal_segment import JournalSegment
from inspect_db.salvage.reading.log import Log

#: An unfinished commit is among the last writes, so only this many lost offsets are tried.
_MAX_TRIED: Final = 10_000


def place_copies(
    log: Log, parts: Sequence[MissingPart], vanished: Collection[int], *, is_serial: bool
) -> list[Record]:
    """Return the records and markers whose offsets are proven, with these offsets.

    The ``vanished`` commits are missing from a log of this topic that has no gap for them. If the
    topic went back to a backup, this log lost them too, and then continued with other records.
    """
    lost = LostRanges(log)
    by_range: dict[LostRange, list[MissingPart]] = {}
    for part in filter(attrgetter("is_proven"), parts):
        if (lost_range := part.locate(lost, is_serial=is_serial)) is None:
            continue
        has_run = part.follows_run or part.precedes_run
        if has_run or part.transaction not in vanished:
            by_range.setdefault(lost_range, []).append(part)
    return [
        record
        for lost_range in sorted(by_range)
        for record in _arrange(log, lost_range, by_range[lost_range], is_serial=is_serial)
    ]


def place_by_checksums(log: Log, parts: Sequence[MissingPart]) -> list[Record]:
    """Return the records and markers of ``parts`` that match the checksums of lost offsets."""
    if not (parts and log.files.listing.checksums):
        return []
    gaps = (it for it in reversed(log.gaps) if it.is_loss)
    lost = (offset for gap in gaps for offset in range(gap.last, gap.first - 1, -1))
    if not (tried := sorted(islice(lost, _MAX_TRIED))):
        return []
    placed: list[Record] = []
    for part in parts:
        firsts = [structs.replace(part.records[0], offset=offset) for offset in tried]
        for first in _select_confirmed(log, firsts)[:1]:
            records = _number_records(part.records, first.offset)
            absent = (it for it in records if not len(log.slice_extents(it.offset, it.offset + 1)))
            placed += _select_confirmed(log, list(absent))
    return sorted(placed, key=attrgetter("offset"))


def _select_confirmed(log: Log, records: Sequence[Record]) -> list[Record]:
    if not records:
        return []
    copies = JournalSegment(log.key, records)
    intact = check_copies(log, [copies], copies.extents)[INTACT]
    return list(compress(records, covers_offsets(intact, copies.extents["offset"])))


def _arrange(
    log: Log, lost: LostRange, parts: Sequence[MissingPart], *, is_serial: bool
) -> Iterator[Record]:
    """Yield the records that have a proven place in one range."""
    first: list[MissingPart] = []
    inner: list[MissingPart] = []
    last: list[MissingPart] = []
    for part in sorted(parts, key=attrgetter("commit.decided_at", "transaction")):
        if is_serial and part.follows_run:
            first.append(part)
        elif is_serial and part.precedes_run:
            last.append(part)
        else:
            inner.append(part)
    records = [record for part in (*first, *inner, *last) for record in part.records]
    records, room = _number_records(records, lost.start), Room(log, lost)
    if not room.can_hold(records):
        return
    is_ordered = all(one.commit.precedes(other.commit) for one, other in pairwise(inner))
    if is_ordered and room.is_filled_by(records):
        yield from records
        return
    for part in first:
        if not part.precedes_run:  # a part between two of its own runs must fill the range
            yield from _number_records(part.records, lost.start)
    for part in last:
        yield from _number_records(part.records, lost.stop - len(part.records))


def _number_records(records: Sequence[Record], start: int) -> list[Record]:
    return [structs.replace(it, offset=offset) for offset, it in enumerate(records, start)]
