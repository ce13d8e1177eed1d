"""Compare the records of a scan with the checksum file of their segment.

The result is kept apart from ``SegmentScan.findings``, because the inspections of
``cursus-storage`` show those, and must stay like upstream's.

Source: docs/spec/segments.md, section 24.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from typing import Final

import numpy as np

from cursus import layout
from cursus.findings import Finding, finding
from cursus.formats.segment.record_checksums import CHANGED, ChecksumFile, Slots, States
from cursus.replay.finding_limits import MAX_FINDINGS
from cursus.replay.interfaces import Evidence, RecordBatch, SegmentRef, SegmentScan
from cursus.replay.verdicts import startup_step_of_log

RECORD_CHANGED: Final = "record_changed"
#: What a running broker logs after the names of changed records.
CHANGED_ADVICE: Final = (
    "The broker does not serve a changed record, so consumers fail when they reach it. Run "
    "`inspect-db verdict` with --config, and with --fill-from for each backup, and follow its steps"
)


def describe_changed_record(topic: str, partition: int, offset: int) -> str:
    """Name a changed record, for a finding or the error of a read."""
    where = f"offset {offset} of topic {topic}, partition {partition},"
    return f"the record at {where} has changed since it was written"


def index_by_offset(findings: Iterable[Finding]) -> dict[int, Finding]:
    """Return those findings of one partition that name a changed record, by its offset."""
    return {
        offset: item
        for item in findings
        if item.code == RECORD_CHANGED and isinstance(offset := item.detail.get("offset"), int)
    }


@contextmanager
def open_checksums(evidence: Evidence, ref: SegmentRef) -> Iterator[ChecksumFile | None]:
    """Open the checksum file of a segment. Yield ``None`` if it has none that can be read."""
    path = layout.topic_file(ref.topic, layout.segment_checksums(ref.partition, ref.base))
    entry, file = evidence.get(path), None
    with ExitStack() as stack:
        if entry is not None and entry.size and ref.number is None:
            with suppress(OSError):
                source = stack.enter_context(evidence.open(path))
                file = ChecksumFile(source.pread, source.size, ref.base, ref.size)
        yield file


def check_batch(file: ChecksumFile, batch: RecordBatch) -> tuple[States, Slots]:
    """Return the state and the slot of each record of a batch."""
    frames = batch.frames()
    slots = file.look_up(frames.offsets, frames.positions)
    return slots.check(frames.data, frames.starts, frames.lengths), slots


class ChangedRecords:
    """Collects the changed records of one segment, and counts those that could be ``checked``."""

    def __init__(self, file: ChecksumFile | None, ref: SegmentRef) -> None:
        self._file, self._ref = file, ref
        self._findings: list[Finding] = []
        self._count = 0
        self.checked = 0

    def visit(self, batch: RecordBatch) -> None:
        """Check the next records."""
        if self._file is None or batch.has_older_format or not len(batch):
            return
        frames = batch.frames()
        data = frames.data[frames.starts[0] : frames.starts[-1] + frames.lengths[-1]]
        first = int(frames.offsets[0])
        if batch.reachable and self._file.confirms(data, first, len(batch)):
            self.checked += self._file.count_slots(first, len(batch))
            return
        states, slots = check_batch(self._file, batch)
        if batch.reachable:
            self.checked += int(np.count_nonzero(states))
        rows = np.flatnonzero(states == CHANGED).tolist()
        self._count += len(rows)
        for row in rows[: MAX_FINDINGS + 1 - len(self._findings)]:
            slot = slots.at(row)
            assert slot is not None
            text = describe_changed_record(self._ref.topic, self._ref.partition, slot.offset)
            position, length = int(frames.positions[row]), int(frames.lengths[row])
            self._findings.append(self._report(text, position, length, offset=slot.offset))

    def _report(
        self, text: str, position: int | None, length: int | None, **detail: int
    ) -> Finding:
        ref = self._ref
        step = startup_step_of_log(ref.internal)
        item = finding(
            RECORD_CHANGED, ref.path, position=position, length=length, message=text, step=step
        )
        return replace(item, detail={"topic": ref.topic, "partition": ref.partition, **detail})

    def list_findings(self, scan: SegmentScan) -> tuple[Finding, ...]:
        """Return a finding for each changed record, and one for all that exceed the limit."""
        findings = self._findings[:MAX_FINDINGS]
        if omitted := self._count - len(findings):
            position = self._findings[-1].position
            text = f"the file has {omitted:,} more changed records, from byte {position} on"
            findings.append(self._report(text, position, None, repeated=omitted))
        # A record with a wrong offset or partition was compared with the slot of another one.
        reported = {item.position for item in scan.findings}
        return tuple(item for item in findings if item.position not in reported)
