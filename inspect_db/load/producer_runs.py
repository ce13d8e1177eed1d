"""Sum up the records of each producer and epoch in a partition, for the table ``producer_runs``.

Each transaction has an epoch of its own, so a partition can have millions of runs. Nearly all of
them are one range of sequences in one batch, and are passed on at once. Only the others are kept
until the end of the log.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Final

import msgspec
import numpy as np

from cursus.formats.text_column import UInt64s
from cursus.replay.replay_rows import ProducerRuns, grouped, spans

#: If a run has more parts than this in one batch, arrays are faster than a loop.
_MANY: Final = 8


class ProducerRun(msgspec.Struct, gc=False):
    """The records of one producer in one epoch, in log order.

    ``gaps`` is the number of places where sequences are missing. ``duplicates`` is the number of
    records whose sequence is not above the highest earlier sequence. A valid run has no duplicates,
    and has gaps only after compaction.
    """

    producer: bytes
    epoch: int
    first_sequence: int
    last_sequence: int
    first_offset: int
    last_offset: int
    records: int
    gaps: int = 0
    duplicates: int = 0


def whole_runs(read: Callable[[], Iterable[ProducerRuns]]) -> Iterator[ProducerRun]:
    """Return the runs of a partition in any order. ``read`` returns its batches in file order."""
    repeated = _repeated(filter(None, read()))
    joined: dict[tuple[bytes, int], ProducerRun] = {}
    for found in filter(None, read()):
        hashes = _hashes(found)
        alone = repeated[np.searchsorted(repeated, hashes)] != hashes
        single = found.rows(alone)
        first, last = single.first_sequence, single.last_sequence
        numbers = (single.epoch, first, last, single.first_offset, single.last_offset)
        yield from map(
            ProducerRun,
            [found.producers[code] for code in single.producer.tolist()],
            *(column.tolist() for column in (*numbers, last - first + np.uint64(1))),
        )
        if not alone.all():
            _join_batch(joined, found.rows(~alone))
    yield from joined.values()


def _hashes(found: ProducerRuns) -> UInt64s:
    """A number for each producer and epoch. Equal numbers of different runs only cost time."""
    names = np.array([hash(name) for name in found.producers], np.int64).view(np.uint64)
    hashes: UInt64s = names[found.producer] + found.epoch.view(np.uint64)
    return hashes


def _repeated(batches: Iterable[ProducerRuns]) -> UInt64s:
    """The sorted hashes of the runs that have several parts, and the highest possible hash."""
    parts = [np.array([2**64 - 1] * 2, np.uint64)]
    for found in batches:
        hashes, counts = np.unique(_hashes(found), return_counts=True)
        parts += hashes, hashes[counts > 1]
    every = np.concatenate(parts)
    every.sort()
    return every[1:][every[1:] == every[:-1]]


def _join_batch(runs: dict[tuple[bytes, int], ProducerRun], found: ProducerRuns) -> None:
    order, heads = grouped(found.producer, found.epoch)
    first, last = found.first_sequence[order], found.last_sequence[order]
    firsts, lasts = first.tolist(), last.tolist()
    codes, epochs = found.producer[order].tolist(), found.epoch[order].tolist()
    begins, ends = found.first_offset[order].tolist(), found.last_offset[order].tolist()
    for begin, end in spans(heads, len(order)):
        key = (found.producers[codes[begin]], epochs[begin])
        run = runs.get(key)
        if run is None:
            # Start with the previous sequence, so that the first record is not counted as a gap.
            sequence = firsts[begin]
            run = runs[key] = ProducerRun(*key, sequence, sequence - 1, begins[begin], 0, 0)
        if end - begin > _MANY:
            _join_many(run, first[begin:end], last[begin:end])
        else:
            for at in range(begin, end):
                _join(run, firsts[at], lasts[at])
        run.last_offset = ends[end - 1]


def _join(run: ProducerRun, first: int, last: int) -> None:
    """Extend a run with the records whose sequence numbers are ``first`` through ``last``."""
    if first <= run.last_sequence:
        # Sequences up to the previous highest sequence are duplicates. The others follow without a
        # gap.
        run.duplicates += min(last, run.last_sequence) - first + 1
    elif first != run.last_sequence + 1:
        run.gaps += 1
    run.records += last - first + 1
    run.last_sequence = max(run.last_sequence, last)


def _join_many(run: ProducerRun, first: UInt64s, last: UInt64s) -> None:
    """Add several ranges of consecutive sequence numbers to a run, like :func:`_join`."""
    one = np.uint64(1)
    highest = np.maximum.accumulate(np.append(np.uint64(run.last_sequence), last))
    before = highest[:-1]
    again = first <= before
    run.duplicates += int((np.minimum(last, before)[again] - first[again] + one).sum())
    run.gaps += int(np.count_nonzero(~again & (first - before != one)))
    run.records += int((last - first + one).sum())
    run.last_sequence = int(highest[-1])
