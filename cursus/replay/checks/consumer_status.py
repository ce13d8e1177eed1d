"""Collect the findings about ``__consumer_offsets``, and the recovery status of a broker.

The recovery status has counters such as ``replayed_records``. They are specified for a broker that
reads record by record and stops at the first failure: if record 40 of 100 is invalid, the status
says that 40 were replayed. The replay in ``consumer_groups`` reads all 100, handles many at once,
and finds some failures only at the end.

So the replay reports each event to a :class:`StatusTracker`, with the location of its record.
:meth:`StatusTracker.end_scan` then computes the counters from the events up to the earliest
failure. The findings, which describe the problems for the inspector, cover all records.

The status distinguishes registrations and deletions of groups (*lifecycle* records) from
*snapshots* of committed offsets. A valid record of either type that has no effect also counts as an
*orphan*.

Source: docs/spec/consumer-metadata.md, sections 5.1 to 5.3 and 5.6.
"""

from collections.abc import Mapping
from typing import Final, NamedTuple

from cursus.catalogue.findings import Finding, finding
from cursus.console.display import shorten
from cursus.replay.checks.consumer_state import Failure, RecoveryStatus
from cursus.replay.finding_limits import FindingLimit
from cursus.replay.interfaces import SegmentRef
from cursus.replay.rows.snapshot_runs import Address
from cursus.replay.verdicts import CONSUMERS_STEP

#: Messages of the findings about rejected records. The status of the broker uses the wording of the
#: specification instead.
_MESSAGES: Final[Mapping[str, str]] = {
    "record_offset_not_increasing": "offset {found} comes after offset {previous}",
    "record_key_mismatch": 'the payload of the record names group "{group}", but the key of the '
    "record belongs to another group or topic",
    "lifecycle_conflict": 'group "{group}" has two different lifecycle records with epoch {epoch}',
    "offset_snapshot_conflict": 'group "{group}" has two different offset snapshots for topic '
    '"{topic}" with epoch {epoch} and revision {revision}',
    "initial_offset_revision_conflict": 'the registration of group "{group}" and this snapshot '
    'have different offsets for topic "{topic}" under revision {revision}',
    "snapshot_dropped_partition": 'this snapshot lacks partition {partition} of topic "{topic}", '
    'for which group "{group}" had committed an offset',
    "snapshot_offset_regression": 'this snapshot moves group "{group}" back from offset {current} '
    'to offset {recovered} in partition {partition} of topic "{topic}"',
}
#: A broker makes three checks of each record, in this order. Most codes come from the second.
_PARTITION_STAGE, _CONTENT_STAGE, _PROGRESS_STAGE = range(3)
_STAGES: Final = {
    "unexpected_partition": _PARTITION_STAGE,
    "log_reader_no_progress": _PROGRESS_STAGE,
}
#: Failures that a broker notices only after it has counted the record by its type.
_AFTER_COUNTING: Final = {
    "lifecycle_conflict",
    "offset_snapshot_conflict",
    "log_reader_no_progress",
}

# The index of the segment, the byte position in it, and the stage of the check.
_SortKey = tuple[int, int, int]


class RecordLocation(NamedTuple):
    """The location of a record in ``__consumer_offsets``.

    ``segment_index`` numbers the segments in reading order. ``records_before_batch`` plus
    ``address.row`` is the number of records that a broker reads before this one.
    """

    segment_index: int
    segment: SegmentRef
    records_before_batch: int
    address: Address

    def sort_key(self, code: str = "") -> _SortKey:
        """Return a key that sorts events in the order in which a broker meets them."""
        return self.segment_index, self.address.position, _STAGES.get(code, _CONTENT_STAGE)


class StatusTracker:
    """The status, the first failure and the findings about single records."""

    def __init__(self) -> None:
        self.status = RecoveryStatus(phase="consumer_metadata_scan")
        self.failure: Failure | None = None
        self._failed_at: RecordLocation | None = None
        self._scanning = True
        self._lifecycles: list[_SortKey] = []
        self._orphans: list[_SortKey] = []
        self._others: list[_SortKey] = []
        self._findings: list[tuple[_SortKey, Finding]] = []
        self._limit = FindingLimit()

    def count_lifecycle(self, location: RecordLocation) -> None:
        """Count a registration or a tombstone."""
        self._lifecycles.append(location.sort_key())

    def count_other(self, location: RecordLocation) -> None:
        """Count a record of a later release that is neither a lifecycle record nor a snapshot."""
        self._others.append(location.sort_key())

    def count_orphan(self, location: RecordLocation) -> None:
        """Count an outdated or repeated record. After the scan, use :meth:`count_unused`."""
        self._orphans.append(location.sort_key())

    def end_scan(self, live_records: int) -> None:
        """Set the counters to the values that a broker has when it stops reading.

        ``live_records`` is the number of records that it reads if nothing fails. A broker handles
        each record in four steps: it checks the order of its offset, counts it as replayed, decodes
        it, and counts it by its type. So the code of the failure decides which counters include the
        failed record.
        """
        self._scanning = False
        self._findings.sort(key=lambda entry: entry[0])
        status = self.status
        location = self._failed_at
        records_without_type = len(self._others)
        if self.failure is not None and location is not None:
            code = self.failure.code
            failure_key = location.sort_key(code)
            self._lifecycles = [key for key in self._lifecycles if key <= failure_key]
            self._orphans = [key for key in self._orphans if key <= failure_key]
            records_without_type = sum(key < failure_key for key in self._others)
            live_records = location.records_before_batch + location.address.row
            if code != "record_offset_not_increasing":
                live_records += 1  # a broker has already counted the failed record as replayed
                if code not in _AFTER_COUNTING:
                    records_without_type += 1
        status.replayed_records = live_records
        status.registration_records = len(self._lifecycles)
        # Snapshots are not reported one by one. They are all the remaining records.
        status.offset_records = live_records - len(self._lifecycles) - records_without_type
        status.orphan_records = len(self._orphans)

    def count_unused(self, count: int) -> None:
        """Add ``count`` orphans after the scan, unless a broker would already have stopped."""
        if self.failure is None:
            self.status.orphan_records += count

    def note_failure(self, location: RecordLocation, code: str, text: str) -> None:
        """Note a failure. Only the one that a broker meets first is kept."""
        if self.failure is not None and self._failed_at is not None:
            first = self._failed_at.sort_key(self.failure.code)
            # After the scan, failures arrive in a broker's order, so the known one is earlier.
            if not self._scanning or first <= location.sort_key(code):
                return
        self.status.corrupt_records = 1
        self.failure, self._failed_at = Failure(code, self.status.phase, text), location

    def reject(self, location: RecordLocation, code: str, text: str, **facts: object) -> None:
        """Note a failure, and add a finding.

        ``text`` is the failure message in the status of the broker. The finding has the same
        message, unless there is a clearer one for its code.
        """
        self.note_failure(location, code, text)
        if code in _MESSAGES and self._limit.remaining_capacity(code, location.segment.path):
            shown = {name: shorten(str(value)) for name, value in facts.items()}
            text = _MESSAGES[code].format(**shown)
        self.add_finding(location, code, text, **facts)

    def add_finding(
        self, location: RecordLocation, code: str, text: str | None, **facts: object
    ) -> None:
        """Add a finding. Of those with the same code and file, only the first ones are kept."""
        segment, address = location.segment, location.address
        if not self._limit.try_add(code, segment.path):
            return
        facts = {"log_partition": segment.partition, "offset": address.offset, **facts}
        item = finding(
            code,
            segment.path,
            position=address.position,
            length=address.length,
            message=text,
            step=CONSUMERS_STEP,
            **facts,  # type: ignore[arg-type]
        )
        self._findings.append((location.sort_key(code), item))

    def list_findings(self) -> list[Finding]:
        """All findings, followed by the number of those that exceeded the limit."""
        findings = [item for _, item in self._findings]
        omitted = {(code, path): count for code, path, count in self._limit.list_omitted()}
        # The summaries have the same order as the first findings of their kinds.
        for code, path in dict.fromkeys((item.code, item.path) for item in findings):
            more = omitted.get((code, path))
            if more is None:
                continue
            text = f"this file has {more:,} more findings of this kind"
            findings.append(finding(code, path, message=text, step=CONSUMERS_STEP, repeated=more))
        return findings
