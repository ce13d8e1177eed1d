"""Replay ``__consumer_offsets`` with the status and the findings of a later upstream broker.

``later_groups`` builds the groups of that broker, the *writer* of the directory, but reports each
later record as a reason why this project's broker refuses. Here such a record is healthy, unless
the writer would reject it. A member or a version that we do not know leaves the start undetermined,
because upstream adds members without a new version.

Source: docs/spec/later-generations.md, sections 3 and 8.
"""

from collections.abc import Collection

from cursus.catalogue.findings import FormatError
from cursus.formats.consumer_offsets.later_records import TRANSACTIONAL, TYPES, GroupRecord
from cursus.formats.consumer_offsets.records import quote_name
from cursus.formats.segment import control_record
from cursus.replay.checks.consumer_state import ConsumerRow, GroupState
from cursus.replay.checks.consumer_status import RecordLocation
from cursus.replay.checks.later_groups import LaterReplay, LaterRow


class WriterReplay(LaterReplay):
    """Like :class:`LaterReplay`, for a directory that a later release is known to have written."""

    def __init__(self, partitions: int) -> None:
        super().__init__(partitions)
        self.uses_later_rules = True
        # The valid records of members and of reservations. Only the end shows which are current.
        self._states: list[tuple[LaterRow, GroupRecord, RecordLocation]] = []

    def report_undecodable(
        self, row: ConsumerRow, location: RecordLocation, error: FormatError
    ) -> None:
        """Accept, reject or leave open a record that this project's broker cannot decode."""
        later_row = self._later_rows.get((row.path, row.position))
        is_unknown = later_row.is_unknown if later_row else error.code == "unknown_field"
        if is_unknown:
            self._report_unknown(row, location, later_row.problem if later_row else error.message)
        elif later_row and later_row.problem:
            self._reject(row, location, "invalid_field_type", later_row.problem)
        elif later_row and later_row.record:
            self._accept(later_row, later_row.record, location)
        elif row.payload == control_record.PAYLOAD:
            row.disposition = "transactional"
            self._tracker.count_other(location)
        elif not (row.unversioned and row.unversioned.offsets):
            super().report_undecodable(row, location, error)

    def _accept(self, later_row: LaterRow, record: GroupRecord, location: RecordLocation) -> None:
        self._report_later_version(later_row.row, location)
        if record.version == 2:
            return  # it is applied like a record of version 1
        self._tracker.count_other(location)
        if record.type == TRANSACTIONAL:
            later_row.row.disposition = "transactional"
        else:
            self._states.append((later_row, record, location))

    def _report_unknown(
        self, row: ConsumerRow, location: RecordLocation, reason: str | None
    ) -> None:
        has_known_version = row.later is None or row.later.version in TYPES
        row.disposition = "unknown"
        row.code = "unknown_field" if has_known_version else "unsupported_record_version"
        self._tracker.count_other(location)
        text = f"the inspector cannot interpret the record at offset {row.log_offset}: {reason}"
        # ``later_start`` gives the effect ``unknown`` to a later format that is not decoded.
        format_name = "unknown consumer metadata"
        self._tracker.add_finding(location, row.code, text, later_format=format_name, decoded=False)

    def _reject(self, row: ConsumerRow, location: RecordLocation, code: str, reason: str) -> None:
        self._reject_undecodable(row, location, FormatError(code, reason))
        text = f"the record at offset {row.log_offset} is not valid: {reason}"
        self._tracker.add_finding(location, code, text)

    def build_groups(self) -> tuple[dict[str, GroupState], dict[str, int]]:
        """Also say which records of members and reservations count, and which groups are lost."""
        groups, deleted = super().build_groups()
        for later_row, _, location in self._states:
            if later_row.problem:
                self._reject(later_row.row, location, "lifecycle_conflict", later_row.problem)
            elif later_row.current:
                later_row.row.disposition = "state_current"
            else:
                later_row.row.disposition = "state_superseded"
                self._tracker.count_unused(1)
        # A registration can also be among the records that were not applied.
        rows = self._non_snapshot_rows
        if not any(row.state == "unreachable" or row.disposition == "unknown" for row in rows):
            self._report_lost_registrations(groups)
        return groups, deleted

    def _report_lost_registrations(self, groups: Collection[str]) -> None:
        """Report each group that has records of a higher epoch than its last registration."""
        traces = [(record.group, record.epoch, location) for _, record, location in self._states]
        for (name, _, epoch), history in self._snapshots.histories.items():
            traces += [(name, epoch, self._locate_run(it)) for it in history if it.replayed][:1]
        epochs = {name: row.record.epoch for name, row in self._defining_rows.items() if row.record}
        lost = {name: location for name, epoch, location in traces if epoch > epochs.get(name, 0)}
        for name, location in lost.items():
            effect = "restores it from its commits" if name in groups else "no longer knows it"
            text = f"the registration of group {quote_name(name)} is lost, so the broker {effect}"
            self._tracker.add_finding(location, "group_registration_lost", text, group=name)
