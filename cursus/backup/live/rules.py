"""Decide whether a live copy would lose anything if it followed the log directory.

The copy gives up bytes only where a broker would: by retention, by compaction, by a rewrite of the
journal or of snapshots, and when a topic is deleted or truncated. Anything else is a *loss*, which
stops the updates.

A file is *continued* if it still begins with all bytes of its copy. The rules are about the logs,
the journal and the snapshot files that are not, and about the markers without which a broker does
not read a log. ``startup_check`` guards the other files.

Each loss is remembered by the path of its file or topic, such as ``orders/``, until an update
succeeds. None of the broker's work excuses such a path, because retention, compaction or a new
topic with the same name would soon make the loss look like that work.

A *run* lasts from a start of the broker to its stop. The broker can say which segments it has
removed in its present run, but those of earlier runs must be inferred (``removals``).
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import Final

from cursus import layout
from cursus.backup.copy_files import BackupError
from cursus.backup.live import removals, rewrites
from cursus.backup.live.source import UpdateSource
from cursus.backup.live.state import CopiedFile, CopiedTopic, State, classify, identify, take_stamp
from cursus.catalogue.findings import FormatError
from cursus.formats.metadata import manifest
from cursus.formats.metadata.manifest import TopicDefinition
from cursus.layout import FileKind

_CHANGED: Final = "has lost or changed bytes that the copy has"
_GONE: Final = "is gone, but the broker has not removed it"
_DAMAGED_MARKER: Final = "is gone or corrupt, and a broker needs this marker"
_UNDECLARED: Final = f"is not declared, because {layout.MANIFEST} has lost the topic"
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


def format_losses(losses: Mapping[str, str]) -> str:
    """Name the first of these losses, and count them."""
    first = min(losses)
    more = f" (one of {len(losses):,} damaged files)" if len(losses) > 1 else ""
    return f"{first} {losses[first]}{more}"


def is_topic_path(path: str) -> bool:
    """Is this the path of a lost topic, and not of a lost file?"""
    return path.endswith("/")


def require_same_store(old: State, source: UpdateSource) -> None:
    """A broker never creates the directory of its internal topic again."""
    known = old.topics.get(layout.INTERNAL_TOPIC)
    found = source.directories.get(layout.INTERNAL_TOPIC)
    if found is None or (known and known.directory != identify(found)):
        raise RefusedError(
            "the log directory was emptied, restored, recovered or moved, or is another one"
        )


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
        self._known_limits = removals.list_limits_since(old, source.facts)
        self._lost_topics = {it: why for it in old.topics if (why := self._find_topic_loss(it))}
        #: The topics whose files must continue those of the copy.
        self._continued_topics = {
            it for it in old.topics if it not in self._lost_topics and not self._is_removed(it)
        }
        #: The files that were lost before, and are accepted only if they are continued.
        self.lost_files = dict(self._list_lost_files())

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

    def check_listing(self) -> None:
        """Refuse unless a broker's work explains each topic and file that the cut lacks."""
        still_absent = self.lost_files.keys() - self._source.files.keys()
        refuse_losses(
            {f"{topic}/": why for topic, why in self._lost_topics.items()}
            | dict.fromkeys(self._find_gone_files(), _GONE)
            | {path: self.lost_files[path] for path in still_absent}
        )
        # The manifest lacks what the running broker has. This is not remembered as a loss, because
        # the copy has not had these topics or settings yet, and the broker will write them again.
        for topic, revision in sorted(self._facts.revisions.items()):
            if topic not in self._definitions:
                raise RefusedError(f"{topic}/ {_UNDECLARED}")
            if self._definitions[topic].revision < revision:
                raise RefusedError(f"{topic}/ {_WENT_BACK}")

    def _find_gone_files(self) -> set[str]:
        """Return the files that the cut lacks, although no broker has removed them.

        ::

            The absent file                          What has happened               Lost
            the journal, or a snapshot file          no broker removes these         yes
            a log that the broker still counts       deleted under the broker        yes
            a log that this run has had and dropped  retention or compaction         no
            a log that was gone before this run      retention or compaction, or     unless it is
                                                       deleted before the start        removable
        """
        gone = set(filter(self._must_continue, self._old.files.keys() - self._source.files.keys()))
        gone_logs = {it for it in gone if classify(it).kind is FileKind.SEGMENT_LOG}
        never_removed = gone - gone_logs
        return (
            never_removed
            | self._find_logs_deleted_under_broker()
            | self._find_logs_deleted_before_start(gone_logs)
        )

    def _find_logs_deleted_under_broker(self) -> set[str]:
        """Return the logs that the broker has begun to miss, even if the copy never had them."""
        is_first_update = not self._old.files
        if is_first_update:
            return set()  # it has no better state to keep
        newly_missing = self._facts.missing_logs.difference(self._old.missing_logs)
        return {it for it in newly_missing if classify(it).topic not in self._lost_topics}

    def _find_logs_deleted_before_start(self, gone_logs: set[str]) -> set[str]:
        """Return the logs that this run never had, and that no earlier run can have removed."""
        if self._is_same_run:
            return set()  # this run had all logs of the copy
        never_had = gone_logs - self._facts.logs_at_start
        if not never_had:
            return set()
        return never_had.difference(self._find_removable(_group_logs(never_had)))

    def _find_removable(self, partitions: Iterable[tuple[str, int]]) -> Iterator[str]:
        """Yield the logs of these partitions that an earlier run of the broker can have removed."""
        old_files, files = self._old.files, self._source.files
        old_logs = _group_logs(old_files)
        for topic, partition in partitions:
            now = self._definitions[topic]
            before = self._old_definitions.get(topic, now)
            settings = removals.list_possible_settings(before, now, self._known_limits)
            copied, left = old_logs[topic, partition], self._logs.get((topic, partition), [])
            history = removals.PartitionHistory(topic, settings, copied, left, old_files, files)
            yield from history.find_removable()

    # -- files that are not continued ----------------------------------------------------

    def check_replaced(self, replaced: Mapping[str, Path]) -> None:
        """Refuse unless a broker has rewritten these files. The values are their new copies."""
        paths = list(filter(self._must_continue, replaced))
        active = {logs[-1] for logs in _group_logs(self._old.files).values()} if paths else set()
        refuse_losses({it: self._find_loss(it, replaced[it], it in active) for it in paths})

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
        expirations_ms = [it.transactional_id_expiration_ms for it in self._known_limits]
        time_at_start = None if self._is_same_run else self._facts.journal_time_at_start
        if not rewrites.keeps_transactions(old, new, expirations_ms, time_at_start):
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


def _group_logs(paths: Iterable[str]) -> dict[tuple[str, int], list[str]]:
    """Return the logs of each partition, from the oldest. Their names sort like their offsets."""
    logs: dict[tuple[str, int], list[str]] = defaultdict(list)
    for path in sorted(filter(layout.is_log_name, paths)):
        if (name := classify(path)).kind is FileKind.SEGMENT_LOG:
            logs[name.topic or "", name.partition or 0].append(path)
    return dict(logs)
