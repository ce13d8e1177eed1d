"""Write the records and snapshots of one partition to a salvage, and report signs of a loss.

``directory`` calls this second pass after ``log`` has located the records. It reads their *extents*
(byte ranges with consecutive offsets) in offset order. Committed records go to the main file, and
all others to a subdirectory, the ``folder``, such as ``undecided`` or ``doubtful``. Long extents
are processed as columns (``blocks``), and short ones record by record.

A ``row`` is one extent, with ``size`` records. Its offsets are ``estimated`` if the format stores
none and earlier records are lost. ``undecided`` records belong to aborted or unfinished
transactions, ``doubtful`` ones may be corrupt, and ``conflicting`` ones repeat another record's
offset. If a record differs from a backup, ``replaced`` gets the directory's discarded version, or
``differing`` the backup's.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import chain
from operator import attrgetter, itemgetter
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np
from msgspec import structs

from cursus import layout
from cursus.console.terminal import counted
from cursus.formats.metadata import later_snapshots
from cursus.formats.record import Record
from cursus.formats.recovery import jsonl
from cursus.formats.recovery.salvage_report import Salvaged
from cursus.formats.segment.columns import RecordColumns
from cursus.formats.segment.later_records import ExtendedRecord, checksum_matches
from cursus.layout import FileKind
from cursus.replay.checks.aggregates import AggregateIndex, SnapshotRow
from cursus.replay.finding_limits import listed
from inspect_db.check.scrub_result import describe_loss
from inspect_db.salvage import blocks, output
from inspect_db.salvage.extents import Extent, Extents
from inspect_db.salvage.log import Log
from inspect_db.salvage.transactions import Decisions, Journal

#: The subdirectories of a salvage. The main files are at the top.
_MAIN, _UNDECIDED, _CONFLICTING, _DOUBTFUL = "", "undecided", "conflicting", "doubtful"
_SNAPSHOTS, _DOUBTFUL_SNAPSHOTS = "snapshots", "doubtful-snapshots"
_REPLACED, _DIFFERING = "replaced", "differing"
_FOLDERS: Final = {"committed": _MAIN, "undecided": _UNDECIDED, "doubtful": _DOUBTFUL}
#: The directory, the record and the offset of a line.
_Line = tuple[str, Record, int | None]
_Lines = Iterator[_Line]
#: Receives the subdirectory, record and offset of each line. The main file has "".
LineVisitor = Callable[[str, Record, int | None], None]


class _Block(NamedTuple):
    """The records of a long extent: those of the main file, and the lines of the other files."""

    good: RecordColumns
    others: list[_Line]


class PartitionSalvage:
    """Saves one partition. If ``trusted`` is false, all records of its log are doubtful."""

    def __init__(self, log: Log, journal: Journal, *, trusted: bool) -> None:
        self._log, self._evidence, self._files = log, log.evidence, log.files
        self._checked = log.plan.partitions.get(log.key)
        self._name = output.file_name(*log.key)
        self._problems: dict[str, None] = {}
        self._markers = self._from_journal = self._from_deleted = 0
        #: The highest epoch and sequence of each producer, and version of each aggregate.
        self._producers: dict[bytes, tuple[int, int]] = {}
        self._versions: dict[bytes, int] = {}
        self._trusted = trusted
        self._decisions = Decisions(journal, log.key, blocks.transaction_entries(log))
        # The segments, counted from 1, into which backups have put records. ``bases`` has the base
        # offsets of all segments, and ``vanished`` of those whose log file is gone.
        filled = {bisect_right(log.reasons.bases, item.first) for item in log.filled}
        for number, base in enumerate(log.reasons.bases, 1):
            if base in log.reasons.vanished and number not in filled:
                name = layout.segment_log(log.key[1], base)
                self._add_problem(f"only an index or a compaction marker is left of {name}")

    def save(self, target: Path, advance: Callable[[int], None]) -> Salvaged:
        """Write the files of this partition. ``advance`` gets the size of each part of the log."""
        rest = self._encode_lines(
            chain(self._other_records(), self._snapshot_lines(), self._unchosen_records())
        )
        return self._build_result(
            *output.write(target, self._name, chain(self._log_text(advance), rest))
        )

    def preview(self, visit: LineVisitor) -> Salvaged:
        """Count what :meth:`save` would write. The result has no digests.

        ``visit`` gets at least the records outside the main file, and those with a version.
        """
        counts: Counter[str] = Counter()
        for folder, record, offset in chain(self._preview_lines(counts), self._other_records()):
            counts[folder] += 1
            visit(folder, record, offset)
        counts.update(folder for folder, _, _ in self._snapshot_lines())
        return self._build_result(counts, {})

    def _build_result(self, counts: Counter[str], digests: Mapping[str, str]) -> Salvaged:
        paths = {folder: f"{folder}/{self._name}" for folder in counts}
        if count := counts[_DOUBTFUL_SNAPSHOTS]:
            self._add_problem(
                f"{counted(count, 'snapshot')} may be damaged or newer than the saved events: "
                f"{paths[_DOUBTFUL_SNAPSHOTS]}"
            )
        self._check_log()
        self._check_lost_keys()
        return Salvaged(
            topic=self._files.topic,
            partition=self._files.partition,
            file=self._name,
            records=counts[_MAIN],
            undecided=counts[_UNDECIDED],
            undecided_file=paths.get(_UNDECIDED),
            markers=self._markers,
            gaps=self._log.gaps,
            unread_bytes=self._log.unread_bytes,
            conflicting=counts[_CONFLICTING],
            conflicting_file=paths.get(_CONFLICTING),
            from_journal=self._from_journal,
            repaired=tuple(offset for item in self._log.own for offset in item.repaired),
            doubtful=counts[_DOUBTFUL],
            doubtful_file=paths.get(_DOUBTFUL),
            undecoded=sum(item.undecoded for item in self._log.own),
            snapshots=counts[_SNAPSHOTS],
            snapshots_file=paths.get(_SNAPSHOTS),
            problems=tuple(self._problems),
            sha256=digests.get(_MAIN),
            snapshots_sha256=digests.get(_SNAPSHOTS),
            from_deleted=self._from_deleted,
            filled=tuple(self._log.filled),
            unfilled=tuple(self._log.unfilled),
            unresolved=self._decisions.unresolved,
            differences=tuple(self._log.differences),
            lost_keys=tuple(self._log.lost_keys),
            replaced_file=paths.get(_REPLACED),
            differing_file=paths.get(_DIFFERING),
        )

    # -- lines -----------------------------------------------------------------------------

    def _encode_lines(self, items: Iterable[_Line]) -> Iterator[tuple[str, bytes]]:
        return ((folder, self._encode_line(record, offset)) for folder, record, offset in items)

    def _log_text(self, advance: Callable[[int], None]) -> Iterator[tuple[str, bytes]]:
        """Yield the encoded lines of :meth:`_log_lines`, using columns where possible."""
        for rows, row in blocks.group_extents(self._log.good):
            if row and (block := self._read_block(row)):
                if len(block.good):
                    yield (
                        _MAIN,
                        blocks.encode_lines(block.good, *self._log.key, offsets=not row.estimated),
                    )
                yield from self._encode_lines(block.others)
            else:
                yield from self._encode_lines(self._log_lines(rows))
            advance(int(rows["length"].sum()))

    def _preview_lines(self, counts: Counter[str]) -> _Lines:
        """Like :meth:`_log_lines`, but only count the long extents of ordinary records."""
        # Such records are needed only for :meth:`_producers_ahead`, which a loss makes pointless.
        lossy = any(gap.is_loss for gap in self._log.gaps)
        for rows, row in blocks.group_extents(self._log.good):
            if row and lossy and self._is_ordinary(row):
                self._markers += row.markers
                self._from_deleted += (row.size - row.markers) * self._is_deleted(row)
                counts[_MAIN] += row.size - row.markers
            elif row and (block := self._read_block(row)):
                events = block.good.rows(block.good.aggregate_version != 0)
                counts[_MAIN] += len(block.good) - len(events)
                for record in events.records():
                    yield _MAIN, record, None if row.estimated else record.offset
                yield from block.others
            else:
                yield from self._log_lines(rows)

    def _is_ordinary(self, row: Extent) -> bool:
        """Has an extent only markers, and records without a version for the main file?"""
        settled = self._decisions.is_settled(row.offset, row.offset + row.size)
        return self._trusted and settled and not row.special

    def _read_block(self, row: Extent) -> _Block | None:
        """Read a long extent as columns and classify its records, or return ``None``."""
        segment = self._log.segments[row.segment]
        if not self._trusted or (columns := blocks.read_sorted_columns(segment, row)) is None:
            return None
        for name, latest in blocks.find_highest_by_name(
            columns.producer_id, columns.epoch, columns.sequence
        ):
            self._producers[name] = max((latest[0], latest[1]), self._producers.get(name, (0, 0)))
        for key, (version,) in blocks.find_highest_by_name(columns.key, columns.aggregate_version):
            self._versions[key] = max(version, self._versions.get(key, 0))
        block = self._decide_block(columns, row) if row.transactional else _Block(columns, [])
        self._from_deleted += len(block.good) * self._is_deleted(row)
        return block

    def _decide_block(self, columns: RecordColumns, row: Extent) -> _Block:
        """Leave out the markers, and ask for the outcome of the records that may not be good."""
        good = ~(columns.control_type.present | columns.transaction_marker.present)
        self._markers += row.size - int(good.sum())
        rows = np.flatnonzero(good & blocks.in_transactions(columns))
        needs_decision = columns.has_transaction_key(rows, self._decisions.unsettled)
        rows = rows[needs_decision | columns.transaction_state.rows(rows).equals(b"aborted")]
        others: list[_Line] = []
        for index, record in zip(rows.tolist(), columns.rows(rows).records(), strict=True):
            if (folder := _FOLDERS[self._decisions.outcome(record)]) != _MAIN:
                good[index] = False
                others.append((folder, record, None if row.estimated else record.offset))
        return _Block(columns.rows(good), others)

    def _is_deleted(self, row: Extent) -> bool:
        """Is the extent in a segment of this directory that retention has marked as deleted?"""
        segment = self._log.segments[row.segment]
        return segment.ref.deleted and segment.evidence is self._evidence

    def _other_records(self) -> _Lines:
        """Yield the possibly corrupt records, and those that only the journal has."""
        for row, record in self._log.records(self._log.doubtful):
            if record.is_control:
                self._add_problem("a transaction marker may be damaged")
            else:
                yield _DOUBTFUL, record, None if row.estimated else record.offset
        yield from self._journal_lines()

    def _unchosen_records(self) -> _Lines:
        """Of each record that differs from a backup, the version that the main file lacks."""
        for folder, records in ((_REPLACED, self._log.replaced), (_DIFFERING, self._log.differing)):
            yield from ((folder, it, it.offset) for it in sorted(records, key=attrgetter("offset")))

    def _log_lines(self, rows: Extents) -> _Lines:
        """The records of the log. Of several identical copies, only one is included."""
        # The first record at the current offset, and the different ones that repeat this offset.
        first, others = Record(offset=-1), set[Record]()
        for row, record in self._log.records(rows):
            if record.offset != first.offset:
                first = record
                others.clear()
            elif record == first or record in others:
                continue
            else:
                others.add(record)
                if not self._is_deleted(row):
                    self._add_problem("the log has different records with the same offset")
            folder = _MAIN
            self._track_sequences(record)
            if record.is_control:
                self._markers += 1
                continue
            if others:
                folder = _CONFLICTING
            elif not self._trusted:
                folder = _DOUBTFUL
            elif record.transactional_id or record.transaction_state:
                folder = _FOLDERS[self._decisions.outcome(record)]
            if self._is_deleted(row) and folder == _MAIN:
                self._from_deleted += 1
            yield folder, record, None if row.estimated else record.offset

    def _journal_lines(self) -> _Lines:
        """Yield the committed records that the journal has and the log does not."""
        lossy = self._trusted and any(gap.is_loss for gap in self._log.gaps)
        # The lost records of unfinished commits that are followed by a record in the log.
        overtaken = self._decisions.take_overtaken() if lossy else []
        for record in self._decisions.list_pending_appends(self._log.end):
            self._track_sequences(record)
            if not record.is_control:
                self._from_journal += 1
                yield _MAIN, record, record.offset
        if lossy or (self._trusted and not self._log.gaps):
            # Their place in the log is unknown. At its end, they could replace newer values.
            for record in (*overtaken, *self._decisions.list_lost_records()):
                self._add_problem("the journal has committed records that the log has lost")
                yield _DOUBTFUL, record, None
        for record in self._decisions.list_unwritten():
            self._add_problem("it is unknown where a later release would write a decided commit")
            yield _DOUBTFUL, record, None

    def _snapshot_lines(self) -> _Lines:
        """The snapshots in the order of their files. A broker serves the last one of each key."""
        key, checked = (self._files.topic, self._files.partition), self._checked
        if checked is None:
            return
        aggregates = checked.aggregates
        if not checked.live:
            aggregates = AggregateIndex(*key).finish(self._evidence, checked.log, openable=False)
        path = layout.aggregate_path(*key, FileKind.AGGREGATE_SNAPSHOTS)
        yield from self._current_format_snapshots(
            path, [it for it in aggregates.snapshots if not it.later_path]
        )
        for path in layout.later_snapshot_paths(*key):
            rows = [row for row in aggregates.snapshots if row.later_path == path]
            yield from self._later_snapshots(path, rows)

    def _later_snapshots(self, path: str, rows: Sequence[SnapshotRow]) -> _Lines:
        """Yield the snapshots in a later release's file. ``rows`` have valid checksums."""
        entry = self._evidence.get(path)
        if entry is None or not entry.size:
            return
        if unread := entry.size - len(later_snapshots.MAGIC) - sum(row.length for row in rows):
            self._add_problem(
                f"no valid snapshot can be read from {counted(abs(unread), 'byte')} of {path}"
            )
        if not rows:
            return
        with self._evidence.open(path) as source:
            for row in rows:
                data = source.pread(row.length, row.position)
                payload = data[
                    row.payload_position - row.position : -later_snapshots.CHECKSUM_BYTES
                ]
                yield self._classify_snapshot(row, payload, sound=checksum_matches(data))

    def _current_format_snapshots(self, path: str, rows: Sequence[SnapshotRow]) -> _Lines:
        entry = self._evidence.get(path)
        if entry is None:
            return
        sound = sum(row.length for row in rows if row.sound)
        if sound != entry.size:
            self._add_problem(f"the snapshots in {path} cannot be read from byte {sound} on")
        if not rows:
            return
        with self._evidence.open(path) as source:
            for row in (row for row in rows if row.key):
                payload = source.pread(row.payload_bytes, row.payload_position)
                yield self._classify_snapshot(row, payload, sound=row.sound)

    def _classify_snapshot(self, row: SnapshotRow, payload: bytes, *, sound: bool) -> _Line:
        # The first releases with aggregates stored neither the key nor the version of an event.
        unstored = self._log.older and not self._versions
        ahead = row.version > self._versions.get(row.key, self._log.end if unstored else 0)
        good = self._trusted and sound and len(payload) == row.payload_bytes and not ahead
        record = Record(key=row.key, aggregate_version=row.version, payload=payload)
        return _SNAPSHOTS if good else _DOUBTFUL_SNAPSHOTS, record, None

    def _encode_line(self, record: Record, offset: int | None) -> bytes:
        line = jsonl.RecordLine(
            jsonl.data(record.payload),
            self._files.topic,
            self._files.partition,
            offset,
            jsonl.data(record.key),
            jsonl.data(record.event_type),
            record.schema_version,
            record.aggregate_version,
            jsonl.data(record.metadata),
        )
        if isinstance(record, ExtendedRecord):
            line = structs.replace(
                line,
                event_id=jsonl.data(record.event_id),
                payload_digest=jsonl.data(record.payload_digest),
                append_time_ms=record.append_time_ms,
                leader_epoch=record.leader_epoch,
            )
        return jsonl.encode(line)

    # -- signs of a loss -------------------------------------------------------------------

    def _add_problem(self, text: str) -> None:
        self._problems[f"{self._files.topic} partition {self._files.partition}: {text}"] = None

    def _track_sequences(self, record: Record) -> None:
        """Track the highest sequence of each producer, and version of each aggregate."""
        if record.sequence:
            latest = (record.epoch, record.sequence)
            if latest > self._producers.get(record.producer_id, (0, 0)):
                self._producers[record.producer_id] = latest
        if record.aggregate_version and record.aggregate_version > self._versions.get(
            record.key, 0
        ):
            self._versions[record.key] = record.aggregate_version

    def _check_log(self) -> None:
        """Compare other files with the records. The startup check omits this for a damaged log."""
        for segment in self._log.own:
            if segment.scan.end == "unreadable":
                self._add_problem(f"{segment.ref.path}: {segment.scan.findings[-1].message}")
        if count := self._decisions.unresolved:
            self._add_problem(
                f"neither a marker nor the journal decides {counted(count, 'record')}"
            )
        if self._decisions.lacks_records():
            self._add_problem("the log is missing records of a commit that the journal has decided")
        if count := int(self._log.good["size"][self._log.good["estimated"]].sum()):
            self._add_problem(
                f"an unknown number of records are lost, so {counted(count, 'later record')} can "
                "be saved only without an offset; this format numbers records by their position"
            )
        if count or any(segment.undecoded for segment in self._log.own):
            return
        # The highest log end that an index, a group or a longer backup implies, and which one does.
        source, end = max(
            [self._log.implied_end()[:2], *self._log.longer.items()], key=itemgetter(1)
        )
        if end > self._log.end:
            self._add_problem(f"the log ends at offset {self._log.end}, but {source} implies {end}")
        elif not any(gap.is_loss for gap in self._log.gaps) and (ahead := self._producers_ahead()):
            self._add_problem(
                f"the log is missing the last records of the producers {listed(ahead)}"
            )

    def _check_lost_keys(self) -> None:
        log = self._log
        for item in log.lost_keys:
            if not item.restored:
                self._add_problem(
                    f"the log is missing {describe_loss(item)}, because {item.reason}"
                )
        # The loss may also have hit values that no backup has, and compaction hides that.
        if log.lost_keys and any(
            gap.reason == "compacted" and gap.last >= log.witnessed_end for gap in log.gaps
        ):
            self._add_problem(
                "the log has lost keys, so it may also be missing values newer than the backup"
            )

    def _producers_ahead(self) -> list[str]:
        """Return the producers whose checkpoint is ahead of their last saved record."""
        checkpoint = self._checked.producers.checkpoint if self._checked else None
        if checkpoint is None or any(gap.reason == "compacted" for gap in self._log.gaps):
            return []
        ahead = []
        for name, stored in checkpoint.producers.items():
            last = self._producers.get(name.encode("utf-8", "surrogateescape"))
            expired = last is None and bool(self._log.gaps)
            if (
                stored.sequence
                and not expired
                and (stored.epoch, stored.sequence) > (last or (0, 0))
            ):
                ahead.append(name)
        return ahead
