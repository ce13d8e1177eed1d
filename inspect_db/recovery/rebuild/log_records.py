"""Choose the records and snapshots of a rebuilt log. The salvage has decided which ones count.

A record stays at its offset unless it is

* a second version of an offset, or in a segment that retention has removed,
* ``undecided`` or ``doubtful``, as the salvage says. An aborted one stays, since a marker hides it;
* ``held_back``, because an earlier event of its aggregate is lost.

A decided commit gets the records and the marker that it lacks at the end of the log, where a
starting broker would put them. The records of an open transaction are only in the journal.
"""

from collections import Counter
from collections.abc import Callable, Mapping

import numpy as np

from cursus.formats.record import Record
from cursus.formats.recovery.salvage_report import Salvaged
from cursus.formats.segment.control_record import commit_marker
from cursus.formats.segment.loss_record import Reason
from inspect_db.salvage.directory import DirectorySalvage
from inspect_db.salvage.reading.extents import Extents, has_any_offset, merge_adjacent
from inspect_db.salvage.reading.frames import split_into_records
from inspect_db.salvage.reading.log import Log


class ChosenRecords:
    """The ``extents`` that stay, ordered by offset, and the records for the end of the log.

    ``saved`` is ``None`` for a log that the salvage does not save. ``keeps`` selects the records
    of ``__consumer_offsets``.
    """

    def __init__(
        self,
        directory: DirectorySalvage,
        log: Log,
        saved: Salvaged | None,
        *,
        has_events: bool,
        keeps: Callable[[Record], bool] | None,
    ) -> None:
        self._log = log
        #: The records and markers that finish the decided commits. They have no offsets yet.
        self.appends: list[Record] = []
        #: Why readable records are left out, by offset, and who has sent them.
        self.dropped: dict[int, Reason] = {}
        self.dropped_producers: set[bytes] = set()
        self.held_back: Mapping[bytes, tuple[int, int]] = {}
        self.held_back_records: list[Record] = []
        self.held_back_snapshots: list[Record] = []
        #: The snapshots to write, or ``None`` if their file is copied.
        self.snapshots: list[Record] | None = None if saved and saved.snapshots else []
        #: The number of records that consumers get.
        self.served = saved.records if saved else 0
        # Of several records at one offset, the salvage takes the first.
        extents = log.trusted_extents
        extents = extents[np.unique(extents["offset"], return_index=True)[1]]
        deleted = [number for number, it in enumerate(log.own_segments) if it.ref.deleted]
        live_offsets = extents["offset"][~np.isin(extents["segment"], deleted)]
        #: The offsets below this one were removed on purpose. A misnamed segment can lower it.
        self.floor = min([log.first_restorable, *live_offsets[:1].tolist()])
        expired = extents[extents["offset"] < self.floor]
        self.served -= int((expired["record_count"] - expired["marker_count"]).sum())
        self.extents = extents[extents["offset"] >= self.floor]
        if saved and not _is_plain(log, saved):
            self._classify(directory, has_events=has_events)
        unwanted = list(self.dropped)
        if keeps:
            unwanted += (it.offset for _, it in log.read_records(self.extents) if not keeps(it))
        self.extents = _remove_offsets(log, self.extents, unwanted)

    def _classify(self, directory: DirectorySalvage, *, has_events: bool) -> None:
        log = self._log
        order = directory.create_event_order(log) if has_events else None
        decisions = directory.commit_history.decide_transactions(log)
        commits: dict[tuple[bytes, int], list[Record]]
        commits = {key: [] for key in decisions.list_commits_without_marker()}
        set_aside: Counter[tuple[Reason, Record]] = Counter()
        snapshots: list[Record] = []
        keys_with_events: set[bytes] = set()

        def visit(folder: str, record: Record, offset: int | None) -> None:
            if folder == "snapshots":
                snapshots.append(record)
            elif offset is None or folder == "conflicting":
                pass
            elif folder == "doubtful":
                set_aside["doubtful", record] += 1
            elif folder == "undecided":
                set_aside["undecided", record] += 1
            elif offset < self.floor:
                pass
            elif order and not order.admit(record.key, record.aggregate_version):
                self.held_back_records.append(record)
                self._drop(record, "held_back")
            else:
                if order:
                    keys_with_events.add(record.key)
                if offset >= log.end:
                    commits.setdefault((record.transactional_id, record.epoch), []).append(record)

        directory.preview(log, visit)
        # These were never trusted, and their offsets may be those of other records.
        set_aside -= Counter(("doubtful", it) for _, it in log.read_records(log.doubtful_extents))
        for reason, record in set_aside:
            if record.offset < self.floor:
                self.served += 1  # it was counted as expired, although nobody would have got it
            elif reason == "doubtful" or not decisions.is_aborted(record):
                self._drop(record, reason)
        for (name, epoch), records in commits.items():
            marker = commit_marker(name.decode("utf-8", "surrogateescape"), epoch, *log.key)
            self.appends += (*records, marker)
        self.snapshots = []
        for it in snapshots:
            is_ahead = order and it.aggregate_version > order.versions.get(it.key, 0)
            (self.held_back_snapshots if is_ahead else self.snapshots).append(it)
        if log.begins_at_snapshots:
            # The check of a torn file relies on this order (``aggregate_starts``).
            self.snapshots.sort(key=lambda it: it.key in keys_with_events)
        self.held_back = order.held_back if order else {}
        self.served -= len(self.held_back_records)

    def _drop(self, record: Record, reason: Reason) -> None:
        self.dropped_producers.add(record.producer_id)
        if record.offset < self._log.end:
            self.dropped[record.offset] = reason


def _is_plain(log: Log, saved: Salvaged) -> bool:
    """Do all records and snapshots stay, with nothing to add? Then none needs to be read."""
    checked = log.plan.partitions.get(log.key)
    if checked is None or not checked.is_opened_by_broker:
        return False
    is_changed = saved.filled or saved.undecided or saved.from_journal or saved.from_deleted
    lacks_marker = any(not it.decided for it in checked.transactions.data_records.values())
    has_flaws = checked.log.damaged or checked.aggregates.gaps or checked.aggregates.findings
    return saved.complete and not (is_changed or lacks_marker or has_flaws)


def _remove_offsets(log: Log, extents: Extents, offsets: list[int]) -> Extents:
    is_affected = has_any_offset(extents, offsets)
    if not is_affected.any():
        return extents
    singles = split_into_records(log.segments, extents[is_affected])
    rest = merge_adjacent(singles[~has_any_offset(singles, offsets)], older_release=False)
    extents = np.concatenate([extents[~is_affected], rest])
    return extents[np.argsort(extents["offset"])]
