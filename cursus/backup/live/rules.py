"""Decide whether a live copy may follow the log directory.

The copy gives up bytes only where a broker would: by retention, by compaction, by a rewrite of the
journal or of snapshots, and when a topic is deleted or truncated. Anything else stops the updates.

A file is *continued* if it still begins with all bytes of its copy. The rules are about the logs,
the journal and the snapshot files that are not. A broker can rebuild the other files.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

from cursus import layout
from cursus.backup.copy_files import BackupError
from cursus.backup.live.source import UpdateSource
from cursus.backup.live.state import CopiedTopic, State, classify, identify, take_stamp
from cursus.evidence.fs.files import open_file
from cursus.findings import FormatError
from cursus.formats import record, timestamps
from cursus.formats.metadata.aggregate_files import iter_snapshot_headers
from cursus.formats.metadata.manifest import TopicDefinition
from cursus.layout import FileKind
from cursus.replay.checks.journal_scan import scan_journal
from cursus.replay.checks.transactions import expires_at
from cursus.replay.retention_rules import Segment, count_expired
from cursus.settings.logs import COMPACT, LogSettings, topic_settings

_LENGTH_BYTES: Final = 4
_CHANGED: Final = "has lost or changed bytes that the copy has"
_GONE: Final = "is gone, but the broker has not removed it"


class RefusedError(BackupError):
    """The log directory is not a later state of the copy.

    ``reasons`` has the damaged files, if there are single ones to blame.
    """

    def __init__(self, why: str, reasons: Mapping[str, str] | None = None) -> None:
        super().__init__(why)
        self.reasons = reasons or {}


def refuse_files(reasons: Mapping[str, str | None]) -> None:
    """Raise :class:`RefusedError` if one of these paths has a reason."""
    if found := {path: why for path, why in sorted(reasons.items()) if why}:
        path, why = next(iter(found.items()))
        more = f" (one of {len(found):,} damaged files)" if len(found) > 1 else ""
        raise RefusedError(f"{path} {why}{more}", found)


def require_same_store(old: State, source: UpdateSource) -> None:
    """A broker never creates the directory of its internal topic again."""
    known = old.topics.get(layout.INTERNAL_TOPIC)
    found = source.directories.get(layout.INTERNAL_TOPIC)
    if found is None or (known and known.directory != identify(found)):
        raise RefusedError(
            "the log directory was emptied, restored, recovered or moved, or is another one"
        )


class Rules:
    """Compares a cut, whose manifest has these ``definitions``, with the ``old`` state of the copy.

    The methods raise :class:`RefusedError`, and so does the constructor.
    """

    def __init__(
        self, old: State, source: UpdateSource, definitions: Sequence[TopicDefinition]
    ) -> None:
        self._old, self._source, self._facts = old, source, source.facts
        self._definitions = {it.name: it for it in definitions}
        self.topics = {it.name: self._describe_topic(it) for it in definitions}
        self._is_same_run = old.run_id == source.facts.run_id
        #: The topics that were deleted, truncated or created again.
        self._removed_topics = set(filter(self._is_removed, old.topics))

    def _describe_topic(self, topic: TopicDefinition) -> CopiedTopic:
        if (directory := self._source.directories.get(topic.name)) is None:
            raise RefusedError(f"the directory of the topic {topic.name} is gone")
        return CopiedTopic(identify(directory), topic.lifecycle_epoch, topic.revision)

    def _is_removed(self, topic: str) -> bool:
        before, now = self._old.topics[topic], self.topics.get(topic)
        source = self._source
        old_stamp = self._old.files[layout.MANIFEST].stamp
        stamp = take_stamp(source.files[layout.MANIFEST])
        if now is None:
            is_put_back = not self._is_same_run and stamp.mtime_ns < old_stamp.mtime_ns
            has_logs = topic in source.directories and (topic, 0) in _group_logs(source.files)
            if is_put_back or has_logs:
                raise RefusedError(f"{layout.MANIFEST} has lost the topic {topic}")
            return True
        if now.directory != before.directory:
            return stamp != old_stamp  # a broker that creates a topic writes the manifest
        if now.revision < before.revision or now.lifecycle_epoch < before.lifecycle_epoch:
            raise RefusedError(f"{layout.MANIFEST} has gone back to an earlier state of {topic}")
        return now.lifecycle_epoch > before.lifecycle_epoch

    def _must_continue(self, path: str) -> bool:
        name = classify(path)
        return name.kind in layout.APPENDED_KINDS and name.topic not in self._removed_topics

    # -- files that are gone -------------------------------------------------------------

    def check_listing(self) -> None:
        """Refuse unless a broker's work explains each file that the cut lacks."""
        gone = set(filter(self._must_continue, self._old.files.keys() - self._source.files.keys()))
        lost = {it for it in gone if classify(it).kind is not FileKind.SEGMENT_LOG}
        # A first update has no better state to keep.
        if self._old.files:
            lost |= self._facts.missing_logs.difference(self._old.missing_logs)
        # This broker knows of every other segment that it has had.
        if not self._is_same_run and (earlier := gone - lost - self._facts.logs_at_start):
            lost.update(self._find_unexplained(earlier))
        refuse_files(dict.fromkeys(lost, _GONE))

    def _find_unexplained(self, gone: set[str]) -> Iterator[str]:
        """Yield those logs that no earlier run of the broker can have removed."""
        files = self._source.files
        old_logs, new_logs = _group_logs(self._old.files), _group_logs(files)
        for key in _group_logs(gone):
            left = new_logs[key]
            expired = self._find_expired(key[0], old_logs[key], left)
            topic = self._definitions.get(key[0])
            is_compacted = topic is not None and COMPACT in topic.policy.cleanup_policy
            for path in gone.intersection(old_logs[key]):
                # Compaction removes an emptied segment, but only behind a compacted one.
                may_be_emptied = is_compacted and any(
                    it < path and layout.compaction_marker(it, files[it].size) in files
                    for it in left
                )
                is_closed = bool(left) and path < left[-1]
                index = layout.segment_index(key[1], classify(path).base or 0)
                has_index = layout.topic_file(key[0], index) in files
                if has_index or not is_closed or not (path in expired or may_be_emptied):
                    yield path

    def _find_expired(self, topic: str, copied: list[str], left: list[str]) -> list[str]:
        """Return the oldest logs of a partition's copy that retention can have removed by now."""
        if topic not in self._definitions or not left:
            return []
        defaults = LogSettings(
            log_retention_hours=self._facts.log_retention_hours,
            log_retention_bytes=self._facts.log_retention_bytes,
        )
        settings = topic_settings(defaults, self._definitions[topic])
        oldest = [path for path in copied if path < left[0]]
        # The copy's active segment can have grown beyond any limit.
        growth = {copied[-1]: max(settings.log_retention_bytes, 0) + 1}
        stamps = {path: self._old.files[path].stamp for path in oldest}
        segments = [
            Segment(it.size + growth.get(path, 0), it.mtime_ns) for path, it in stamps.items()
        ]
        segments += (
            Segment(it.size, it.mtime_ns) for it in map(self._source.files.__getitem__, left)
        )
        return oldest[: count_expired(settings, topic, segments, time.time_ns())]

    # -- files that are not continued ----------------------------------------------------

    def check_replaced(self, backup: Path, replaced: Mapping[str, Path]) -> None:
        """Refuse unless a broker has rewritten these files, whose old copies are in ``backup``."""
        paths = list(filter(self._must_continue, replaced))
        active = {logs[-1] for logs in _group_logs(self._old.files).values()} if paths else set()
        reasons: dict[str, str | None] = {}
        for path in paths:
            kind, old, new = classify(path).kind, backup / path, replaced[path]
            status = self._source.files[path]
            if kind is FileKind.JOURNAL:
                reasons[path] = self._compare_journals(old, new)
            elif kind is FileKind.AGGREGATE_SNAPSHOTS:
                is_rewritten = identify(status) != self._old.files[path].stamp.identity
                is_whole = is_rewritten and _read_snapshot_keys(old) <= _read_snapshot_keys(new)
                reasons[path] = None if is_whole else "has lost or changed snapshots of the copy"
            elif layout.compaction_marker(path, status.size) not in self._source.files:
                reasons[path] = _CHANGED
            elif not _keeps_records(old, new, may_have_grown=path in active):
                reasons[path] = "was compacted, but one of its records differs from the copy"
        refuse_files(reasons)

    def _compare_journals(self, old_path: Path, new_path: Path) -> str | None:
        """A rewrite drops only expired transactional IDs, and never lowers a revision."""
        with open_file(str(old_path)) as old_file, open_file(str(new_path)) as new_file:
            old, new = (
                scan_journal(it, it.size, summarize_finished=True) for it in (old_file, new_file)
            )
        now = timestamps.from_unix_ns(time.time_ns())
        period_ms = self._facts.transactional_id_expiration_ms
        for name, before in old.latest.items():
            if before.expired or expires_at(before, period_ms) <= now:
                continue
            # A broker starts without its journal, and producers then use their IDs again.
            was_lost = (
                not self._is_same_run and before.updated_at > self._facts.journal_time_at_start
            )
            if was_lost or name not in new.latest or new.latest[name].revision < before.revision:
                return "has lost transactions that the copy has"
        return _CHANGED if new.problem else None


def _group_logs(paths: Iterable[str]) -> dict[tuple[str, int], list[str]]:
    """Return the logs of each partition, from the oldest. Their names sort like their offsets."""
    logs: dict[tuple[str, int], list[str]] = defaultdict(list)
    for path in sorted(filter(layout.is_log_name, paths)):
        if (name := classify(path)).kind is FileKind.SEGMENT_LOG:
            logs[name.topic or "", name.partition or 0].append(path)
    return logs


def _keeps_records(old: Path, new: Path, *, may_have_grown: bool) -> bool:
    """Is each record of a compacted log as in the old copy, or newer than that?

    Compaction keeps a changed record. This finds one even if it has no checksum.
    """
    originals, original = _read_records(old), None
    for data in _read_records(new):
        for original in originals:
            if original == data:
                break
        else:
            try:
                return may_have_grown and (
                    original is None or record.decode(data).offset > record.decode(original).offset
                )
            except FormatError:
                return False
    return True


def _read_records(log: Path) -> Iterator[bytes]:
    with log.open("rb") as file:
        while length := file.read(_LENGTH_BYTES):
            yield file.read(min(int.from_bytes(length), record.MAX_RECORD_BYTES))


def _read_snapshot_keys(path: Path) -> set[bytes]:
    with open_file(str(path)) as file:
        return {key for key, *_ in iter_snapshot_headers(file.pread, file.size)}
