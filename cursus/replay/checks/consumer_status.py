"""Collect the findings about ``__consumer_offsets``, and the recovery status of a broker.

``consumer_groups`` reports each event of its replay to a :class:`StatusTracker`. A broker reads
record by record and stops at the first failure, so its counters depend on the order of events. The
replay instead handles many offset snapshots at once, and finds a repeated revision only at the end.
So each event is stored with its :class:`RecordLocation`, and the events are sorted when the scan is
over.

A *finding* is a reported problem or fact. A *lifecycle* record registers or deletes a group, and a
*snapshot* holds its committed offsets. An *orphan* is a record without effect. *Live* records are
those that a broker reads.

Source: docs/spec/consumer-metadata.md, sections 5.1 to 5.3 and 5.6.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from cursus.console.display import shorten
from cursus.findings import Finding, finding
from cursus.replay.checks.consumer_state import Failure, RecoveryStatus
from cursus.replay.finding_limits import Limit
from cursus.replay.interfaces import SegmentRef
from cursus.replay.rows.snapshot_runs import Address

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
#: A broker makes three checks of each record, in this order. Any code not listed is the second.
_STAGES: Final = {"unexpected_partition": 0, "log_reader_no_progress": 2}
#: Failures that a broker notices only after it has counted the record by its type.
_AFTER_COUNTING: Final = {
    "lifecycle_conflict",
    "offset_snapshot_conflict",
    "log_reader_no_progress",
}

# The index of the segment, the byte position in it, and the stage of the check.
_Order = tuple[int, int, int]


class RecordLocation(NamedTuple):
    """The location of a record in ``__consumer_offsets``.

    ``number`` is the index of the segment in reading order. ``before`` is the number of live
    records before the record's batch.
    """

    number: int
    segment: SegmentRef
    before: int
    address: Address

    def order(self, code: str = "") -> _Order:
        """Return a key that sorts events in the order in which a broker meets them."""
        return self.number, self.address.position, _STAGES.get(code, 1)


class StatusTracker:
    """The status, the first failure and the findings about single records."""

    def __init__(self) -> None:
        self.status = RecoveryStatus(phase="consumer_metadata_scan")
        self.failure: Failure | None = None
        self._failed_at: RecordLocation | None = None
        self._scanning = True
        self._lifecycles: list[_Order] = []
        self._orphans: list[_Order] = []
        self._findings: list[tuple[_Order, Finding]] = []
        self._limit = Limit()

    def count_lifecycle(self, location: RecordLocation) -> None:
        """Count a registration or a tombstone."""
        self._lifecycles.append(location.order())

    def count_orphan(self, location: RecordLocation) -> None:
        """Count a record that the scan finds outdated or repeated."""
        self._orphans.append(location.order())

    def end_scan(self, records: int) -> None:
        """Count the events up to the first failure. ``records`` is the number of live records."""
        self._scanning = False
        self._findings.sort(key=lambda entry: entry[0])
        # ``untyped`` is 1 if the failed record counts as replayed, but not by its type.
        status, location, untyped = self.status, self._failed_at, 0
        if self.failure is not None and location is not None:
            code, end = self.failure.code, location.order(self.failure.code)
            self._lifecycles = [order for order in self._lifecycles if order <= end]
            self._orphans = [order for order in self._orphans if order <= end]
            records = location.before + location.address.row
            if code != "record_offset_not_increasing":
                records += 1
                untyped = code not in _AFTER_COUNTING
        status.replayed_records = records
        status.registration_records = len(self._lifecycles)
        status.offset_records = records - len(self._lifecycles) - untyped
        status.orphan_records = len(self._orphans)

    def count_unused(self, count: int) -> None:
        """Count snapshots that turn out to have no effect after the scan."""
        if self.failure is None:
            self.status.orphan_records += count

    def fail(self, location: RecordLocation, code: str, text: str) -> None:
        """Note a failure. Only the one that a broker meets first is kept."""
        if self.failure is not None and self._failed_at is not None:
            first = self._failed_at.order(self.failure.code)
            if not self._scanning or first <= location.order(code):
                return
        self.status.corrupt_records = 1
        self.failure, self._failed_at = Failure(code, self.status.phase, text), location

    def reject(self, location: RecordLocation, code: str, text: str, **facts: object) -> None:
        """Note a failure, and add a finding.

        ``text`` is the failure message in the status of the broker. The finding has the same
        message, unless there is a clearer one for its code.
        """
        self.fail(location, code, text)
        if code in _MESSAGES and self._limit.room(code, location.segment.path):
            shown = {name: shorten(str(value)) for name, value in facts.items()}
            text = _MESSAGES[code].format(**shown)
        self.add_finding(location, code, text, **facts)

    def add_finding(
        self, location: RecordLocation, code: str, text: str | None, **facts: object
    ) -> None:
        """Add a finding. Of those with the same code and file, only the first ones are kept."""
        segment, address = location.segment, location.address
        if not self._limit.admits(code, segment.path):
            return
        facts = {"log_partition": segment.partition, "offset": address.offset, **facts}
        item = finding(
            code,
            segment.path,
            position=address.position,
            length=address.length,
            message=text,
            step=3,
            **facts,  # type: ignore[arg-type]
        )
        self._findings.append((location.order(code), item))

    def findings(self) -> list[Finding]:
        """All findings, followed by the number of those that exceeded the limit."""
        findings = [item for _, item in self._findings]
        # The index of the first finding of each (code, path).
        first = {
            (item.code, item.path): index for index, item in reversed(list(enumerate(findings)))
        }
        for code, path, more in sorted(
            self._limit.hidden(), key=lambda entry: first[entry[0], entry[1]]
        ):
            text = f"this file has {more:,} more findings of this kind"
            findings.append(finding(code, path, message=text, step=3, repeated=more))
        return findings
