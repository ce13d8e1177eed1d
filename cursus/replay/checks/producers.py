"""The producer state of a partition: the last sequence of each producer.

The state is read from the log. The checkpoint is needed only for producers whose records were
removed by retention or compaction. If the checkpoint is ahead of the log for any other reason,
records are missing. The state from the log is then used, so that the producer can send the missing
records again. The records of one producer in one epoch are a *run*. A valid run has no duplicates,
and has gaps only after compaction.

A producer that the broker has forgotten stays forgotten if compaction may have released its last
record. An earlier record would otherwise give it a sequence that is too low.

Memory depends on the number of producers and epochs, not on the number of records.

Source: docs/spec/journal.md, section 6.2; docs/spec/README.md, decisions 25 and 93.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Final

import numpy as np

from cursus import layout
from cursus.findings import Finding, FormatError, finding
from cursus.formats import checkpoints
from cursus.formats.checkpoints import ProducerCheckpoint, ProducerEntry
from cursus.formats.text_column import UInt64s
from cursus.replay.checks.segments import CheckedLog
from cursus.replay.interfaces import Evidence, RowBatch, UnreadableError
from cursus.replay.limited import listed, not_a_file
from cursus.replay.replay_rows import ProducerRuns, grouped, spans

#: If a run has more parts than this in one batch, arrays are faster than a loop.
_MANY: Final = 8


@dataclass(slots=True)
class ProducerRun:
    """The records of one producer in one epoch, in log order.

    ``gaps`` is the number of places where sequences are missing. ``duplicates`` is the number of
    records whose sequence is not above the highest earlier sequence.
    """

    producer: bytes
    epoch: int
    first_sequence: int
    last_sequence: int
    first_offset: int
    last_offset: int
    records: int = 1
    gaps: int = 0
    duplicates: int = 0


@dataclass(frozen=True, slots=True)
class ProducerState:
    """The producers of one partition after startup.

    ``from_log`` contains the last record of each producer in the log. ``effective`` contains the
    state after startup. ``checkpoint`` is ``None`` if there is no readable checkpoint file.
    """

    topic: str
    partition: int
    path: str
    present: bool
    from_log: dict[str, ProducerEntry]
    checkpoint: ProducerCheckpoint | None
    effective: dict[str, ProducerEntry]
    runs: tuple[ProducerRun, ...]
    findings: tuple[Finding, ...]
    #: Producers whose last records are missing because the log has a gap. Another finding reports
    #: the gap.
    in_gap: tuple[str, ...] = ()

    @classmethod
    def of_none(cls, log: CheckedLog) -> ProducerState:
        """Return an empty result, for a partition that the broker does not open."""
        path = layout.topic_file(log.topic, layout.producers(log.partition))
        return cls(log.topic, log.partition, path, False, {}, None, {}, (), ())

    def missing(self, name: str) -> Iterator[tuple[int, int]]:
        """Return the records of a producer that the checkpoint covers but the log lacks.

        The result contains pairs of epoch and sequence, but none from earlier epochs.
        """
        if self.checkpoint is None or name not in self.checkpoint.producers:
            return
        last, held = self.checkpoint.producers[name], self.from_log.get(name)
        first = held.sequence + 1 if held is not None and held.epoch == last.epoch else 1
        for sequence in range(first, last.sequence + 1):
            yield last.epoch, sequence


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


#: If a batch has at most this number of runs, they are added one by one.
_FEW: Final = 48


class ProducerIndex:
    """Collects the producers of one partition while its log is scanned."""

    def __init__(self, topic: str, partition: int) -> None:
        self.topic = topic
        self.partition = partition
        self._last: dict[bytes, ProducerEntry] = {}
        self._runs: dict[tuple[bytes, int], ProducerRun] = {}

    def visit(self, batch: RowBatch) -> None:
        """Add the records of a batch.

        There are no rows for deleted segments, or for records that follow a damaged part of a file.
        """
        found = batch.producers
        for name in found.producers:  # preserves the order in which producers appear
            self._last.setdefault(name, ProducerEntry(0, 0))
        if len(found) <= _FEW:
            self._take_few(found)
        else:
            self._take_many(found)

    def _take_few(self, found: ProducerRuns) -> None:
        """Add runs one by one. For a few runs, this is faster than using arrays."""
        latest: dict[int, tuple[int, ProducerEntry]] = {}
        for code, epoch, first, last, begin, end, row in zip(
            found.producer.tolist(),
            found.epoch.tolist(),
            found.first_sequence.tolist(),
            found.last_sequence.tolist(),
            found.first_offset.tolist(),
            found.last_offset.tolist(),
            found.last_row.tolist(),
            strict=True,
        ):
            run = self._run(found.producers[code], epoch, first, begin)
            _join(run, first, last)
            run.last_offset = end
            if code not in latest or latest[code][0] < row:
                latest[code] = row, ProducerEntry(epoch, last, end)
        for code, (_, entry) in latest.items():
            self._last[found.producers[code]] = entry

    def _take_many(self, found: ProducerRuns) -> None:
        latest = np.zeros(len(found.producers), np.intp)
        by_last = np.argsort(found.last_row)
        # The last run of each producer overwrites the earlier runs.
        latest[found.producer[by_last]] = by_last
        for name, at in zip(found.producers, latest.tolist(), strict=True):
            entry = (found.epoch[at], found.last_sequence[at], found.last_offset[at])
            self._last[name] = ProducerEntry(*map(int, entry))
        order, heads = grouped(found.producer, found.epoch)
        first, last = found.first_sequence[order], found.last_sequence[order]
        firsts, lasts = first.tolist(), last.tolist()
        codes, epochs = found.producer[order].tolist(), found.epoch[order].tolist()
        begins, ends = found.first_offset[order].tolist(), found.last_offset[order].tolist()
        for begin, end in spans(heads, len(order)):
            name = found.producers[codes[begin]]
            run = self._run(name, epochs[begin], firsts[begin], begins[begin])
            if end - begin > _MANY:
                _join_many(run, first[begin:end], last[begin:end])
            else:
                for at in range(begin, end):
                    _join(run, firsts[at], lasts[at])
            run.last_offset = ends[end - 1]

    def _run(self, producer: bytes, epoch: int, sequence: int, offset: int) -> ProducerRun:
        """Return the run of a producer and epoch. Create it if it does not exist."""
        run = self._runs.get((producer, epoch))
        if run is None:
            # Start with the previous sequence, so that the first record is not counted as a gap.
            run = ProducerRun(producer, epoch, sequence, sequence - 1, offset, offset, records=0)
            self._runs[producer, epoch] = run
        return run

    def finish(self, evidence: Evidence, log: CheckedLog, *, openable: bool) -> ProducerState:
        """Combine the state from the log with the checkpoint.

        If ``openable`` is False, the broker cannot open this partition. The end of its log is then
        unknown, so the function does not check whether the checkpoint is ahead of the log.
        """
        path = layout.topic_file(self.topic, layout.producers(self.partition))
        entry = evidence.get(path)
        found: list[Finding] = []
        checkpoint: ProducerCheckpoint | None = None
        if entry is not None:
            checkpoint, found = _read(evidence, path, entry.type)
        from_log = {
            name.decode("utf-8", "surrogateescape"): item for name, item in self._last.items()
        }
        stored = dict(checkpoint.producers) if checkpoint else {}
        if checkpoint and checkpoint.form == "version_4" and openable:
            stored = _covered(stored, log)
        effective = dict(stored)
        in_gap: list[str] = []
        # While a broker is running, the checkpoint can be newer than the scanned log.
        if openable and not evidence.in_use:
            ahead = self._ahead(stored, log)
            if log.gap is not None:
                in_gap = ahead
            elif ahead:
                found.append(_ahead_of_log(path, ahead, stored, log.next_offset))
                for name in ahead:
                    del effective[name]
        # The broker writes the checkpoint before it compacts, so the checkpoint has every producer
        # below this offset that it still knew.
        covered = _compacted_end(log) if checkpoint and checkpoint.form != "version_4" else 0
        for name, item in from_log.items():
            held = effective.get(name)
            if held is None and item.sequence and (item.offset or 0) < covered:
                continue
            if held is None or (item.epoch, item.sequence) >= (held.epoch, held.sequence):
                effective[name] = item
        runs = sorted(self._runs.values(), key=lambda run: (run.producer, run.epoch))
        return ProducerState(
            topic=self.topic,
            partition=self.partition,
            path=path,
            present=entry is not None,
            from_log=from_log,
            checkpoint=checkpoint,
            effective=effective,
            runs=tuple(runs),
            findings=tuple(found),
            in_gap=tuple(in_gap),
        )

    def _ahead(self, stored: Mapping[str, ProducerEntry], log: CheckedLog) -> list[str]:
        """Return the producers whose checkpoint is ahead of the log.

        The result is empty if compaction could explain the difference.
        """
        if log.was_compacted:
            return []
        highest: dict[str, tuple[int, int]] = {}
        for (name, epoch), run in self._runs.items():
            text = name.decode("utf-8", "surrogateescape")
            highest[text] = max((epoch, run.last_sequence), highest.get(text, (0, 0)))
        return [
            name
            for name, item in stored.items()
            if item.sequence
            and (name in highest or log.log_start == 0)
            and (item.epoch, item.sequence) > highest.get(name, (-1, 0))
        ]


def _compacted_end(log: CheckedLog) -> int:
    """Return the offset after the last compacted segment, or 0 if there is none."""
    pairs = pairwise(scan.segment for scan in log.segments)
    return max((after.base for segment, after in pairs if segment.gaps_allowed), default=0)


def _ahead_of_log(
    path: str, names: Sequence[str], stored: Mapping[str, ProducerEntry], end: int
) -> Finding:
    last = {name: f" (sequence {stored[name].sequence})" for name in names}
    return finding(
        "producer_checkpoint_ahead_of_log",
        path,
        message=f"the checkpoint names records of {listed(names, last)} that the log does not "
        f"hold. The log ends at offset {end}",
        producers=tuple(names),
    )


def _read(
    evidence: Evidence, path: str, kind: str
) -> tuple[ProducerCheckpoint | None, list[Finding]]:
    if kind != "file":
        text = not_a_file("the producer checkpoint", kind)
        return None, [finding("checkpoint_not_regular", path, message=text)]
    try:
        data = evidence.read(path, checkpoints.MAX_PRODUCERS_BYTES)
        return checkpoints.decode_producers(data), []
    except UnreadableError as error:
        return None, [replace(error.finding, step=5)]
    except FormatError as error:
        return None, [finding(error.code, path, position=error.position, message=error.message)]


def _covered(stored: Mapping[str, ProducerEntry], log: CheckedLog) -> dict[str, ProducerEntry]:
    """From a version 4 checkpoint, return the producers whose last record is still in the log."""
    first = log.log_start if log.first_offset is None else log.first_offset
    return {
        name: item
        for name, item in stored.items()
        if item.offset is not None and first <= item.offset < log.next_offset
    }
