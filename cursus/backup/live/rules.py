"""Decide whether a live copy would lose anything if it followed the log directory.

The copy gives up bytes only where a broker would: by retention, by compaction, by a rewrite of the
journal or of snapshots, and when a topic is deleted or truncated. Anything else is a *loss*, which
stops the updates.

A file is *continued* if it still begins with all bytes of its copy. The rules are about the logs,
the journal and the snapshot files that are not, and about the markers without which a broker does
not read a log. ``startup_check`` guards the other files.

Each loss is remembered by the path of its file or topic, such as ``orders/``, until an update
succeeds. None of the broker's work excuses such a path, because compaction or a new topic with the
same name would soon make the loss look like that work. Only a rebuild gives up a lost log.

A repair replaces the logs that it mends, while the broker is stopped. The copy may have the damaged
version of such a log, so only a comparison of the records can decide about it (``update``).

A *run* lasts from a start of the broker to its stop.
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import Final

from cursus import layout
from cursus.backup.copy_files import BackupError
from cursus.backup.live import rewrites
from cursus.backup.live.source import UpdateSource
from cursus.backup.live.state import CopiedFile, CopiedTopic, State, classify, identify, take_stamp
from cursus.backup.surplus import Surplus
from cursus.catalogue.findings import FormatError
from cursus.evidence.refusal import format_losses
from cursus.formats.metadata import manifest
from cursus.formats.metadata.log_start import Cause, Removal, StartRecord
from cursus.formats.metadata.manifest import TopicDefinition
from cursus.layout import FileKind
from cursus.replay.checks.log_start import explain_start
from cursus.settings.logs import COMPACT, LogSettings, topic_settings

_CHANGED: Final = "has lost or changed bytes that the copy has"
_GONE: Final = "is gone, but the broker has not removed it"
_UNRECORDED: Final = "is gone, and so is the start record that would say whether it has expired"
_DAMAGED_MARKER: Final = "is gone or corrupt, and a broker needs this marker"
_UNDECLARED: Final = f"is not declared, because {layout.MANIFEST} has lost the topic"
OTHER_STORE: Final = (
    "the log directory was emptied, restored, moved or given new offsets, or is another one"
)
_WENT_BACK: Final = f"has earlier settings, because {layout.MANIFEST} has gone back"


class RefusedError(BackupError):
    """The log directory is not a later state of the copy, or no broker would start on it.

    ``reasons`` has the losses by path, if it is refused for those.
    """

    def __init__(self, why: str, reasons: Mapping[str, str] | None = None) -> None:
        super().__init__(why)
        self.reasons = reasons or {}


class DamagedMarkersError(RefusedError):
    """The copy has these ``markers`` intact, and they still apply to the log directory."""

    def __init__(self, markers: Sequence[str]) -> None:
        super().__init__(format_losses(dict.fromkeys(markers, _DAMAGED_MARKER)))
        self.markers = markers


def refuse_losses(reasons: Mapping[str, str | None]) -> None:
    """Raise :class:`RefusedError` if one of these paths has a reason."""
    if found := {path: why for path, why in sorted(reasons.items()) if why}:
        raise RefusedError(format_losses(found), found)


def check_surplus(found: Surplus, doubts: Mapping[str, str]) -> bool:
    """Return whether the old side must be kept, or refuse to follow a repaired directory.

    After a rebuild, there are no ``doubts``. Nothing else excuses what the copy has more.
    """
    if found.kind == "unknown":
        raise BackupError(f"the repaired directory cannot be compared with it: {found.error}")
    # A log that has lost all its records would otherwise look like that of a new topic.
    if found.kind != "none" or any(classify(it).topic not in found.same_topics for it in doubts):
        refuse_losses(doubts)
    if found.kind == "other_store":
        raise RefusedError(OTHER_STORE)
    if found.kind == "restorable":
        raise RefusedError("the copy has records that the log directory lacks since its repair")
    return found.kind == "unrestorable" or bool(found.removed_topics)


def is_topic_path(path: str) -> bool:
    """Is this the path of a lost topic, and not of a lost file?"""
    return path.endswith("/")


def require_same_store(old: State, source: UpdateSource) -> None:
    """A broker never creates the directory of its internal topic again."""
    known = old.topics.get(layout.INTERNAL_TOPIC)
    found = source.directories.get(layout.INTERNAL_TOPIC)
    if found is None or (known and known.directory != identify(found)):
        raise RefusedError(OTHER_STORE)


class Rules:
    """Compares a cut, whose manifest has these ``definitions``, with the copy in ``backup``.

    ``old`` is the state of that copy, and ``losses`` has the reasons of earlier refusals by path.
    The public methods raise :class:`RefusedError`.
    """

    def __init__(
        self,
        old: State,
        backup: Path,
        losses: Mapping[str, str],
        source: UpdateSource,
        definitions: Sequence[TopicDefinition],
    ) -> None:
        self._old, self._backup, self._losses = old, backup, losses
        self._source, self._facts = source, source.facts
        self._is_same_run = old.run_id == source.facts.run_id
        self._definitions = {it.name: it for it in definitions}
        #: The topics of the cut that are declared and have a directory.
        self.topics = {
            it.name: CopiedTopic(identify(directory), it.lifecycle_epoch, it.revision)
            for it in definitions
            if (directory := source.directories.get(it.name))
        }
        self._lost_topics = {it: why for it in old.topics if (why := self._find_topic_loss(it))}
        #: The topics whose files must continue those of the copy.
        self._continued_topics = {
            it for it in old.topics if it not in self._lost_topics and not self._is_removed(it)
        }
        #: The files that were lost before, and are accepted only if they are continued.
        self.lost_files = dict(self._list_lost_files())
        #: The logs that are refused unless a repair has mended them, each with the reason.
        self.doubts: dict[str, str] = {}

    # -- topics --------------------------------------------------------------------------

    @cached_property
    def _old_definitions(self) -> dict[str, TopicDefinition]:
        with suppress(OSError, FormatError):  # the update replaces the copy's manifest
            definitions = manifest.decode((self._backup / layout.MANIFEST).read_bytes()).definitions
            return {it.name: it for it in definitions}
        return {}

    def _has_same_directory(self, topic: str) -> bool:
        """Is this still the directory that was copied, by its inode and birth time?"""
        return self.topics[topic].directory == self._old.topics[topic].directory

    def _find_topic_loss(self, topic: str) -> str | None:
        """Return why a topic of the copy is lost as a whole, or ``None`` if it is not lost.

        The first row that applies decides::

            The topic in the cut                     What has happened               Result
            was lost before, and is not back         the earlier accident            that loss
            is undeclared, but has logs              the manifest has lost it        _UNDECLARED
            is undeclared, and the manifest's time   the volume was rolled back to   _UNDECLARED
              has gone back across a restart           before the topic existed
            is undeclared                            the broker has deleted it       no loss
            has no directory                         somebody has removed that       _GONE
            has another directory                    see ``_is_removed``             no loss
            has an earlier revision or epoch         an older manifest was put back  _WENT_BACK
        """
        earlier_loss = self._losses.get(f"{topic}/")
        if earlier_loss and not self._is_back(topic):
            return earlier_loss
        if topic not in self._definitions:
            has_logs = (topic, 0) in self._logs
            return _UNDECLARED if has_logs or self._is_manifest_rolled_back() else None
        if topic not in self.topics:
            return _GONE
        if not self._has_same_directory(topic):
            return None
        before, now = self._old.topics[topic], self.topics[topic]
        is_earlier = now.revision < before.revision or now.lifecycle_epoch < before.lifecycle_epoch
        return _WENT_BACK if is_earlier else None

    def _is_manifest_rolled_back(self) -> bool:
        """Has the broker started on a manifest that is older than that of the copy?"""
        if self._is_same_run:
            return False  # an earlier time then means only that the clock was set back
        copied_time = self._old.files[layout.MANIFEST].stamp.mtime_ns
        return self._source.files[layout.MANIFEST].mtime_ns < copied_time

    def _is_back(self, topic: str) -> bool:
        """Has the loss of a topic been undone? A new topic with the same name does not count."""
        if topic not in self.topics:
            return False
        is_as_in_copy = self._definitions[topic] == self._old_definitions.get(topic)
        # The running broker has kept the topic in memory, and has written its manifest again.
        was_always_in_use = self._is_same_run and self._has_same_directory(topic)
        return is_as_in_copy or was_always_in_use

    def _is_removed(self, topic: str) -> bool:
        """Has the broker itself given up the records of a topic that is not lost?

        If not, the topic is *continued*, and its files must continue those of the copy::

            The topic in the cut                     What has happened               Removed
            is undeclared                            deleted                         yes
            has its directory, and a higher epoch    truncated                       yes
            has its directory                        nothing                         no
            has another one, and was lost before     put back, or created again      no
            has another one, and a new manifest      deleted and created again       yes
            has another one                          replaced by a copy              no
        """
        if topic not in self.topics:
            return True
        if self._has_same_directory(topic):
            return self.topics[topic].lifecycle_epoch > self._old.topics[topic].lifecycle_epoch
        if f"{topic}/" in self._losses:
            return False
        manifest_stamp = take_stamp(self._source.files[layout.MANIFEST])
        return manifest_stamp != self._old.files[layout.MANIFEST].stamp

    def _list_lost_files(self) -> Iterator[tuple[str, str]]:
        """Yield the files that an earlier update has found lost, each with the reason."""
        for path, why in self._losses.items():
            if not is_topic_path(path):
                yield path, why
                continue
            topic = path.removesuffix("/")
            # If it is back in another directory, only its files show that it is the lost topic.
            if topic in self._continued_topics and not self._has_same_directory(topic):
                for file in self._old.files:
                    if file.startswith(path) and self._must_continue(file):
                        yield file, why

    def _must_continue(self, path: str) -> bool:
        """Is this the journal, or a log or a snapshot file of a continued topic?"""
        name = classify(path)
        return name.kind in layout.APPENDED_KINDS and (
            name.topic is None or name.topic in self._continued_topics
        )

    # -- files that are gone -------------------------------------------------------------

    @cached_property
    def _logs(self) -> dict[tuple[str, int], list[str]]:
        return _group_logs(self._source.files)

    def check_topics(self) -> None:
        """Refuse unless a broker's work explains each topic that the cut lacks."""
        refuse_losses({f"{topic}/": why for topic, why in self._lost_topics.items()})
        # The manifest lacks what the running broker has. This is not remembered as a loss, because
        # the copy has not had these topics or settings yet, and the broker will write them again.
        for topic, revision in sorted(self._facts.revisions.items()):
            if topic not in self._definitions:
                raise RefusedError(f"{topic}/ {_UNDECLARED}")
            if self._definitions[topic].revision < revision:
                raise RefusedError(f"{topic}/ {_WENT_BACK}")

    def check_gone_files(
        self, read_record: Callable[[str], StartRecord | None], last_offsets: Mapping[str, int]
    ) -> None:
        """Refuse unless a broker's work explains each file that the cut lacks.

        ``read_record`` reads a start record of the cut. ``last_offsets`` are those of the copy's
        logs. The first row that applies decides::

            The absent file                          What has happened               Lost
            a log below the start of its partition   see ``_explain_starts``         by its cause
            a log that the broker still counts       deleted under the broker        yes
            a log that compaction can have emptied   compaction                      no
            another log, the journal, or snapshots   no broker removes these         yes
        """
        old, files = self._old, self._source.files
        if not old.files:
            return  # a first update has no better state to keep
        causes = self._explain_starts(read_record, last_offsets)
        gone = set(filter(self._must_continue, old.files.keys() - files.keys() - causes.keys()))
        lost = {it for it in gone if not self._may_be_emptied(it)}
        lost |= self._facts.missing_logs.difference(old.missing_logs)
        lost |= {log for log, cause in causes.items() if cause == "lost"}
        # Retention removes the index first, so an index without its log is proof enough.
        unknown = {log for log, cause in causes.items() if cause == "unknown"}
        lost |= {log for log in unknown if layout.index_of_log(log) in files}
        still_absent = self.lost_files.keys() - files.keys()
        refuse_losses(dict.fromkeys(lost, _GONE) | {it: self.lost_files[it] for it in still_absent})
        # If the copy has followed a broker that keeps start records, one of them has vanished along
        # with these logs. That is no known loss, so it is not remembered.
        if unknown and old.has_start_records and not self._is_same_run:
            raise RefusedError(format_losses(dict.fromkeys(unknown, _UNRECORDED)))

    def _explain_starts(
        self, read_record: Callable[[str], StartRecord | None], last_offsets: Mapping[str, int]
    ) -> dict[str, Cause]:
        """Return the cause for each log that the start of its partition has passed since the copy.

        A loss from before the copy began, or a gap that the copy has too, belongs to no such log.
        """
        causes: dict[str, Cause] = {}
        old_logs, lost_before = _group_logs(self._old.files), _group_logs(self.lost_files)
        # For a running broker, a log still starts at a segment that was deleted under it.
        counted = _group_logs({*self._source.files, *self._facts.missing_logs})
        for key in self._logs:
            (topic, partition), start = key, _read_base(counted[key][0])
            copied = old_logs.get(key, []) if topic in self._continued_topics else []
            bases = [_read_base(it) for it in copied] or [0]
            if topic not in self.topics or start <= bases[0]:
                continue
            record = read_record(layout.topic_file(topic, layout.start_file_name(partition)))
            if record and record.lifecycle_epoch != self.topics[topic].lifecycle_epoch:
                record = None
            known = (*copied, *lost_before.get(key, ()))
            for removal in explain_start(record, start):
                removed = [it for it in known if _overlaps(removal, it, last_offsets)]
                if removal.cause == "lost" and not removed and removal.first >= bases[-1]:
                    # These records were written and lost between two updates.
                    name = layout.segment_log(partition, removal.first)
                    removed = [layout.topic_file(topic, name)]
                for log in removed:  # retention can have removed the rest of a log that was cut
                    if causes.get(log, "retention") == "retention" or removal.cause == "lost":
                        causes[log] = removal.cause
        return causes

    def _may_be_emptied(self, path: str) -> bool:
        """Compaction removes an emptied segment with its index, but only behind a compacted one."""
        name, files = classify(path), self._source.files
        if name.kind is not FileKind.SEGMENT_LOG:
            return False
        if self._is_same_run:
            return True  # this run had all logs of the copy, and reports those that it misses
        topic = self._definitions[name.topic or ""]
        logs = self._logs.get((topic.name, name.partition or 0), [])
        if not 0 < (place := bisect_left(logs, path)) < len(logs):
            return False
        previous = logs[place - 1]
        is_altered = topic.revision != self._old.topics[topic.name].revision
        return (
            (is_altered or COMPACT in topic_settings(LogSettings(), topic).policies)
            and layout.compaction_marker(previous, files[previous].size) in files
            and layout.index_of_log(path) not in files
        )

    # -- files that are not continued ----------------------------------------------------

    def check_replaced(self, replaced: Mapping[str, Path]) -> None:
        """Refuse unless a broker has rewritten these files. The values are their new copies."""
        paths = list(filter(self._must_continue, replaced))
        active = {logs[-1] for logs in _group_logs(self._old.files).values()} if paths else set()
        self.refuse_unless_mended(
            {it: self._find_loss(it, replaced[it], it in active) for it in paths}
        )

    def refuse_unless_mended(self, reasons: Mapping[str, str | None]) -> None:
        """Refuse these replaced files, unless a repair can have written each of them."""
        found = {path: why for path, why in reasons.items() if why}
        if not all(map(self._may_be_mended, found)):
            refuse_losses(found | self.doubts)
        self.doubts = found | self.doubts

    def _may_be_mended(self, path: str) -> bool:
        name = classify(path)
        is_application_log = (
            name.kind is FileKind.SEGMENT_LOG and name.topic != layout.INTERNAL_TOPIC
        )
        is_new_file = identify(self._source.files[path]) != self._old.files[path].stamp.identity
        return is_application_log and is_new_file and not self._is_same_run

    def _find_loss(self, path: str, new: Path, was_active: bool) -> str | None:
        """Return why a file that is not continued is lost, or ``None`` if a broker rewrote it.

        ::

            The file           A broker's rewrite               Otherwise
            the journal        keeps each unexpired ID          deleted, rolled back or damaged
            a snapshot file    is a new file with each key      changed in place, or rolled back
            a log              has a compaction marker, and     truncated, overwritten, or compacted
                                 changes no record                with a corrupt record
        """
        kind, old, status = classify(path).kind, self._backup / path, self._source.files[path]
        if kind is FileKind.JOURNAL:
            return self._find_journal_loss(old, new)
        if kind is FileKind.AGGREGATE_SNAPSHOTS:
            is_new_file = identify(status) != self._old.files[path].stamp.identity
            is_rewritten = is_new_file and rewrites.keeps_snapshots(old, new)
            return None if is_rewritten else "has lost or changed snapshots of the copy"
        is_compacted = layout.compaction_marker(path, status.size) in self._source.files
        if not is_compacted:
            return _CHANGED
        if not rewrites.keeps_records(old, new, may_have_grown=was_active):
            return "was compacted, but one of its records differs from the copy"
        return None

    def _find_journal_loss(self, old_path: Path, new_path: Path) -> str | None:
        old, new = rewrites.read_journal(old_path), rewrites.read_journal(new_path)
        # The period of the last update can have applied until the broker's last start.
        period = self._facts.id_expiration_ns
        period = min(period, self._old.id_expiration_ns or period)
        time_at_start = None if self._is_same_run else self._facts.journal_time_at_start
        if not rewrites.keeps_transactions(old, new, period, time_at_start):
            return "has lost transactions that the copy has"
        return _CHANGED if new.problem else None

    # -- markers -------------------------------------------------------------------------

    def check_markers(self, files: Mapping[str, CopiedFile]) -> None:
        """Refuse if the new ``files`` lack a marker of the copy that still applies.

        This is not remembered, because no record is lost.
        """
        changed = (
            path
            for path, old in self._old.files.items()
            if path not in files or files[path].digest != old.digest
        )
        if markers := sorted(it for it in changed if self._is_needed_marker(it, files)):
            raise DamagedMarkersError(markers)

    def _is_needed_marker(self, path: str, files: Mapping[str, CopiedFile]) -> bool:
        """Is this a topic's epoch marker, or the compaction marker of a log's present size?"""
        name = classify(path)
        if name.topic not in self._continued_topics:
            return False
        if name.kind is FileKind.COMPACTION_MARKER:
            log = layout.log_of_marker(path) or ""
            return log in files and files[log].size == name.number
        return name.kind is FileKind.LIFECYCLE_EPOCH


def _read_base(log: str) -> int:
    return classify(log).base or 0


def _overlaps(removal: Removal, log: str, last_offsets: Mapping[str, int]) -> bool:
    base = _read_base(log)
    return base < removal.end and removal.first <= last_offsets.get(log, base)


def _group_logs(paths: Iterable[str]) -> dict[tuple[str, int], list[str]]:
    """Return the logs of each partition, from the oldest. Their names sort like their offsets."""
    logs: dict[tuple[str, int], list[str]] = defaultdict(list)
    for path in sorted(filter(layout.is_log_name, paths)):
        if (name := classify(path)).kind is FileKind.SEGMENT_LOG:
            logs[name.topic or "", name.partition or 0].append(path)
    return dict(logs)
