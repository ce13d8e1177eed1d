"""Compare the records of a scan with the checksum file of their segment.

The result is kept apart from ``SegmentScan.findings``, because the inspections of
``cursus-storage`` show those, and must stay like upstream's.

Source: docs/spec/segments.md, section 24.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from itertools import islice
from typing import Any, Final, NamedTuple

import numpy as np

from cursus.catalogue.findings import Finding, finding
from cursus.formats.segment.columns import ExtendedColumns
from cursus.formats.segment.record_checksums import (
    CHANGED,
    INTACT,
    UNCHECKED,
    ChecksumFile,
    Slots,
    States,
)
from cursus.formats.segment.text_column import UInt64s
from cursus.replay.batches import ColumnBatch
from cursus.replay.copied_folders import MISMATCH, find_origin
from cursus.replay.finding_limits import MAX_FINDINGS
from cursus.replay.interfaces import (
    Evidence,
    PlainSpan,
    RecordBatch,
    SegmentRef,
    SegmentScan,
    Visit,
)
from cursus.replay.losses import RECORD_CHANGED as RECORD_CHANGED
from cursus.replay.verdicts import startup_step_of_log

#: What a broker logs at startup after the names of changed records.
CHANGED_ADVICE: Final = (
    "The broker does not serve a corrupt record, so consumers fail when they reach it. Run "
    "`inspect-db verdict` with --config, and with --fill-from for each backup, and follow its steps"
)
#: People search their logs for this phrase.
_HAS_CHANGED: Final = "has changed since it was written"
#: A shorter span saves less than it costs to read around it.
MIN_SPAN_BYTES: Final = 1 << 18
#: Receives a batch, the state of each record, and the second of its append or else 0.
VisitChecks = Callable[[RecordBatch, States, UInt64s], None]


def describe_changed_record(topic: str, partition: int, offset: int) -> str:
    """Name a corrupt record, for the broker's log or the error of a read."""
    return f"{_name_record(topic, partition, offset)} is corrupt: it {_HAS_CHANGED}"


def _name_record(topic: str, partition: int, offset: int) -> str:
    return f"the record at offset {offset} of topic {topic}, partition {partition},"


def index_by_offset(findings: Iterable[Finding]) -> dict[int, Finding]:
    """Return those findings of one partition that name a changed record, by its offset."""
    return {
        offset: item
        for item in findings
        if item.code == RECORD_CHANGED and isinstance(offset := item.detail.get("offset"), int)
    }


def may_hide_transaction(findings: Iterable[Finding], key: tuple[str, int]) -> bool:
    """Could consumers miss a whole transaction if the changed records of a partition were kept?"""
    unresolved = (it for it in findings if it.code == "txn_record_unresolved")
    return any((it.detail.get("topic"), it.detail.get("partition")) == key for it in unresolved)


@contextmanager
def open_checksums(evidence: Evidence, ref: SegmentRef) -> Iterator[ChecksumFile | None]:
    """Open the checksum file of a segment. Yield ``None`` if it has none that can be read."""
    entry, file = evidence.get(ref.checksums_path), None
    with ExitStack() as stack:
        if entry is not None and entry.size and ref.number is None:
            with suppress(OSError):
                source = stack.enter_context(evidence.open(entry.path))
                file = ChecksumFile(source.pread, source.size, ref.base, ref.size)
        yield file


def check_batch(file: ChecksumFile, batch: RecordBatch) -> tuple[States, Slots]:
    """Return the state and the slot of each record of a batch."""
    frames = batch.frames()
    slots = file.look_up(frames.offsets, frames.positions)
    states = slots.check(frames.data, frames.starts, frames.lengths)
    # A later upstream broker keeps the file when it truncates a log, and then reuses its offsets.
    if (states == CHANGED).any() and isinstance(columns := batch.columns(), ExtendedColumns):
        states[columns.generation > 2] = UNCHECKED
    return states, slots


def _is_plain(batch: RecordBatch) -> bool:
    """Are the frames adjacent and in the current format, and no events or parts of transactions?"""
    if not isinstance(batch, ColumnBatch) or isinstance(it := batch.columns(), ExtendedColumns):
        return False
    fields = it.transactional_id, it.transaction_state, it.transaction_marker, it.control_type
    return all(field.all_empty for field in fields) and not it.aggregate_version.any()


class ChangedFrame(NamedTuple):
    """The place of a changed record in its log, and the offset with which it was written."""

    position: int
    length: int
    offset: int


def find_changed_frames(
    evidence: Evidence, ref: SegmentRef
) -> tuple[SegmentScan, list[ChangedFrame]]:
    """Scan a segment for all its changed records. Findings name only the first ones."""
    with open_checksums(evidence, ref) as file:
        records = ChangedRecords(file, ref, limit=ref.size)
        scan = evidence.scan(ref, records.check)
    return scan, records.list_frames(scan)


class ChangedRecords:
    """Keeps ``limit`` changed records of a segment, and counts all that could be ``checked``."""

    def __init__(
        self,
        file: ChecksumFile | None,
        ref: SegmentRef,
        limit: int = MAX_FINDINGS + 1,
        on_checks: VisitChecks | None = None,
    ) -> None:
        self._file, self._ref, self._limit, self._on_checks = file, ref, limit, on_checks
        self._frames: list[ChangedFrame] = []
        self._count = self.checked = 0
        self.plain_spans: list[PlainSpan] = []

    def check(self, batch: RecordBatch) -> None:
        """Check the next records."""
        if self._file is None or batch.has_older_format or not len(batch):
            if self._on_checks and (count := len(batch)):
                self._on_checks(batch, np.zeros(count, np.int8), np.zeros(count, np.uint64))
            return
        data, starts, lengths, positions, offsets = batch.frames()
        first, whole = int(offsets[0]), data[starts[0] : starts[-1] + lengths[-1]]
        # After damage, a batch can have gaps, and a record can have come from another place.
        is_dense = batch.reachable or bool((np.diff(offsets) == 1).all())
        if is_dense and not self._on_checks and self._file.confirms(whole, first, len(batch)):
            count = self._file.count_slots(first, len(batch))
            self.checked += count
            if count == len(batch) and len(whole) >= MIN_SPAN_BYTES and _is_plain(batch):
                self.plain_spans.append(PlainSpan(int(positions[0]), len(whole), first, count))
            return
        states, slots = check_batch(self._file, batch)
        if self._on_checks:  # a slot that does not match may be that of another record
            self._on_checks(batch, states, slots.seconds * (states == INTACT))
        self.checked += int(np.count_nonzero(states))
        failed = slots.select_failed(states)
        self._count += len(failed)
        for row, slot in islice(failed.items(), self._limit - len(self._frames)):
            self._frames.append(ChangedFrame(int(positions[row]), int(lengths[row]), slot.offset))

    def check_before(self, visit: Visit | None) -> Visit | None:
        """Return the visitor of a scan that checks each batch, and then passes it to ``visit``."""

        def check_and_visit(batch: RecordBatch) -> None:
            self.check(batch)
            if visit is not None:
                visit(batch)

        return check_and_visit if self._file or self._on_checks else visit

    def list_frames(self, scan: SegmentScan) -> list[ChangedFrame]:
        """Omit records with a wrong offset or partition, which were compared with another slot."""
        # In a copy of a topic's directory, all records name that topic, but have the right slots.
        harmless = MISMATCH if self._frames and find_origin(scan) else None
        reported = {item.position for item in scan.findings if item.code != harmless}
        return [frame for frame in self._frames if frame.position not in reported]

    def list_findings(self, scan: SegmentScan) -> tuple[Finding, ...]:
        """Return a finding for each changed record, and one for all that exceed the limit."""
        return tuple(map(self._report, self.list_frames(scan)))

    def _report(self, frame: ChangedFrame) -> Finding:
        ref, step = self._ref, startup_step_of_log(self._ref.internal)
        place: dict[str, Any] = {"topic": ref.topic, "partition": ref.partition, "step": step}
        report = partial(finding, RECORD_CHANGED, ref.path, position=frame.position, **place)
        # These messages do not say "corrupt", because digests and users' cases contain them.
        if (more := self._count - MAX_FINDINGS) > 0 and frame is self._frames[-1]:
            text = f"the file has {more:,} more changed records, from byte {frame.position} on"
            return report(message=text, repeated=more)
        text = f"{_name_record(ref.topic, ref.partition, frame.offset)} {_HAS_CHANGED}"
        return report(message=text, length=frame.length, offset=frame.offset)
