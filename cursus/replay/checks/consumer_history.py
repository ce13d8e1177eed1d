"""Store the offset snapshots of one group, topic and epoch until the consumer replay applies them.

A *snapshot* is a record of ``__consumer_offsets`` with all committed offsets of a group in one
topic. A *run* is a compact form of consecutive snapshots. ``consumer_groups`` calls this module.

A broker applies snapshots in the order of their revisions, which can differ from their order in the
log: when ``__consumer_offsets`` grows, a key moves to another partition. So the replay must keep
something of every snapshot until the end. It keeps the runs of ``snapshot_runs``, encoded.

The *epoch* of a group increases each time that it is registered. A record is *live* unless its
segment is *deleted*, or it follows damage and so is *unreachable*.

Source: docs/spec/consumer-metadata.md, sections 1 and 5.3.
"""

import heapq
from collections.abc import Callable, Iterable, Iterator
from itertools import groupby
from typing import Final, Literal

import msgspec

from cursus.replay.rows.snapshot_runs import Run, encode_compactly

#: Group, topic and epoch.
HistoryKey = tuple[str, str, int]
RecordState = Literal["live", "deleted", "unreachable"]


class StoredRun(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A run of snapshots, with the position at which the replay read it.

    Segments are indexed in the order in which they were read. ``replayed`` is false if the replay
    has skipped the run, because it is not live or its offset in the log does not increase.
    """

    run: Run
    segment_index: int
    records_before_batch: int
    state: RecordState
    replayed: bool

    @property
    def order(self) -> tuple[int, int]:
        """Sorts runs in the order in which a broker reads their first snapshots."""
        return self.segment_index, self.run.address.position

    def split_into_snapshots(self) -> Iterator[StoredRun]:
        """Split the run into one run for each snapshot."""
        for run in self.run.split_into_snapshots():
            yield StoredRun(
                run, self.segment_index, self.records_before_batch, self.state, self.replayed
            )


_decode: Final = msgspec.msgpack.Decoder(StoredRun).decode


class History:
    """All runs of one group, topic and epoch.

    ``ascending`` is true if each run has only higher revisions than the runs that were added before
    it. No revision then occurs twice.
    """

    __slots__ = ("_highest_revision", "_runs", "ascending")

    def __init__(self) -> None:
        self._runs: list[bytes] = []
        self._highest_revision = 0
        self.ascending = True

    def add(self, stored: StoredRun) -> None:
        """Add a run."""
        self._runs.append(encode_compactly(stored))
        if stored.run.revision <= self._highest_revision:
            self.ascending = False
        self._highest_revision = max(self._highest_revision, stored.run.last_revision)

    def __iter__(self) -> Iterator[StoredRun]:
        """The runs in the order in which they were added."""
        return map(_decode, self._runs)

    def by_revision(self, include: Callable[[StoredRun], bool]) -> Iterator[list[StoredRun]]:
        """Yield the runs for which ``include`` is true, in the order of their revisions.

        Each list contains either one run, or all snapshots that have the same revision, in the
        order in which a broker reads them.

        For example, runs with the revisions 1-3, 3-4 and 5-9 give ``[1]``, ``[2]``, ``[3, 3]``,
        ``[4]`` and ``[5-9]``. The caller can then check whether the two snapshots of revision 3
        agree.
        """
        runs: Iterable[StoredRun] = filter(include, self)
        if self.ascending:
            yield from ([stored] for stored in runs)
            return
        overlapping: list[StoredRun] = []
        highest_revision = 0
        for stored in sorted(runs, key=lambda stored: stored.run.revision):
            if stored.run.revision > highest_revision:
                yield from _split_overlapping(overlapping)
                overlapping = []
            overlapping.append(stored)
            highest_revision = max(highest_revision, stored.run.last_revision)
        yield from _split_overlapping(overlapping)


def _split_overlapping(overlapping: list[StoredRun]) -> Iterator[list[StoredRun]]:
    """Split runs whose revisions overlap into single snapshots, grouped by revision."""
    if len(overlapping) == 1:
        yield overlapping
        return
    singles = heapq.merge(
        *(stored.split_into_snapshots() for stored in overlapping),
        key=lambda stored: (stored.run.revision, stored.order),
    )
    for _, same_revision in groupby(singles, key=lambda stored: stored.run.revision):
        yield list(same_revision)


def same_offsets(run: Run, other: Run) -> bool:
    """Do the first snapshots of two runs commit the same offsets?"""
    return run.first == other.first and run.sparse == other.sparse
