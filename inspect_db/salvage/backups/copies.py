"""Open the backups from which a salvage or a verdict can take what a log directory has lost.

Most are configured or passed. Two kinds lie inside the log directory itself: files that a
log rotation tool has renamed or a broker has rescued, and a topic directory that somebody has
copied under another name.
"""

import os
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Final

from cursus import layout
from cursus.evidence.last_write import LastWrite, find_last_write
from cursus.evidence.misplaced import read_topic_name
from cursus.formats import timestamps
from cursus.replay import startup
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.interfaces import Evidence
from cursus.replay.plan import Plan
from cursus.replay.record_counts import find_foreign_folders
from cursus.replay.survey import guard
from inspect_db import sources
from inspect_db.check.judgement import open_and_check
from inspect_db.check.renames import Rename, view_of_one_folder
from inspect_db.failure import Failure
from inspect_db.salvage.backups.shared_records import SharedRecords
from inspect_db.salvage.metadata.definitions import read_declared_topics
from inspect_db.salvage.reading.log import Log

_kept: Final[ContextVar[tuple[ExitStack, dict[str, Backup]]]] = ContextVar("kept_backups")


@dataclass(frozen=True)
class Backup:
    """A backup of the log directory, or of one of its topics. ``name`` is its absolute path.

    ``evidence`` reads its files, and ``plan`` is the result of the startup check on them. There are
    three kinds:

    * one that the user has passed, which has a ``source``;
    * a subdirectory ``folder`` of the log directory, which is a copy of ``topic``;
    * the log directory itself, with rotated or rescued files in place of their logs, which has
      neither.
    """

    name: str
    evidence: Evidence
    plan: Plan
    source: sources.Source | None = None
    folder: str | None = None
    topic: str | None = None
    #: The topics that nobody has deleted since this backup, according to ``--same-topic``.
    confirmed_topics: frozenset[str] = frozenset()
    #: It is a nightly backup or a live copy, so it counts as a copy of this broker.
    is_of_series: bool = False
    #: The directories that it was compared with, and the results; see :func:`keep_backups_open`.
    compared: list[tuple[Evidence, Plan, dict[PartitionKey, SharedRecords]]] | None = field(
        default=None, compare=False, repr=False
    )

    def recall_comparison(
        self, evidence: Evidence, plan: Plan
    ) -> dict[PartitionKey, SharedRecords]:
        """Return the results for a directory so far. The caller adds its own."""
        if self.compared is None:
            return {}
        for known_evidence, known_plan, results in self.compared:
            if known_evidence is evidence and known_plan is plan:
                return results
        self.compared.append((evidence, plan, results := {}))
        return results

    @property
    def is_rotated(self) -> bool:
        """Is this a view of rotated files? The broker wrote them, so they share its history."""
        return self.source is None and self.folder is None

    def read_log(self, key: PartitionKey) -> Log:
        """Locate the records of one of the backup's partitions."""
        return Log(self.evidence, self.plan, key, self.plan.manifest.by_name.get(key[0]))

    @cached_property
    def changed_ns(self) -> int:
        """The Unix time of the last change to a file, which copying can have made later.

        Locks do not count, because reading a backup can create them.
        """
        files = (item for item in self.evidence.entries if item.type == "file")
        data = (item for item in files if layout.file_class(item.kind) is not layout.FileClass.LOCK)
        return max((item.mtime_ns for item in data), default=0)

    @cached_property
    def last_write(self) -> LastWrite:
        """The last record or commit."""
        return find_last_write(self.evidence, self.plan)

    @property
    def recency(self) -> tuple[int, int]:
        """A key that sorts backups from the oldest.

        Original file times count too, because a deletion or a truncation can have removed the
        last record. Other file times decide only a tie.
        """
        time, has_original_times = self.last_write
        changed_at = timestamps.from_unix_ns(self.changed_ns) if has_original_times else 0
        return max(time or 0, changed_at), self.changed_ns

    @property
    def date(self) -> str:
        """The day of the last record or commit in UTC, such as ``2026-12-20``."""
        time = self.last_write.time
        if time and timestamps.is_writable(time):
            return timestamps.format_rfc3339(time)[:10]
        return "undated"

    @property
    def label(self) -> str:
        """The name and the date, for a sentence."""
        return f"{self.name} ({self.date})"


@contextmanager
def keep_backups_open() -> Iterator[Mapping[str, Backup]]:
    """Let this thread unpack, check and compare each backup only once until the block ends.

    Yields the backups that have been opened so far, by path.
    """
    backups: dict[str, Backup] = {}
    with ExitStack() as stack, _kept.set((stack, backups)):
        yield backups


@contextmanager
def open_backup(path: str) -> Iterator[Backup]:
    """Open a backup or an archive. Raises :class:`Failure`."""
    if (kept := _kept.get(None)) is None:
        with _open_and_check_backup(path) as backup:
            yield backup
        return
    stack, backups = kept
    if path not in backups:
        backups[path] = replace(stack.enter_context(_open_and_check_backup(path)), compared=[])
    yield backups[path]


@contextmanager
def _open_and_check_backup(path: str) -> Iterator[Backup]:
    with (
        sources.open_source(path) as source,
        open_and_check(source.require_files()) as (evidence, plan),
    ):
        reject_interrupted_replace(source.name, plan)
        yield Backup(source.name, evidence, plan, source)


def find_copied_topics(evidence: Evidence, plan: Plan) -> Iterator[Backup]:
    """Yield a backup for each undeclared directory whose records name another topic.

    After ``cp -a orders orders.bak``, the records in ``orders.bak`` still name ``orders``. The
    backup is a view that shows only this directory, under the name ``orders``. It omits the
    manifest, which describes the live topic and proves nothing about the copy.
    """
    topic_by_folder = find_foreign_folders(plan)
    for (folder, _), partition in plan.partitions.items():
        # The scan can miss a copy that is damaged: after damage, it looks only for records that
        # name their own directory. So read the topic name from such a log directly.
        if (
            partition.log.damaged
            and folder in plan.topics.undeclared
            and folder not in topic_by_folder
        ):
            topic_by_folder[folder] = read_topic_name(evidence, folder) or folder
    declared = read_declared_topics(evidence, plan) if topic_by_folder else None
    for folder, topic in sorted(topic_by_folder.items()):
        if folder in {topic, layout.INTERNAL_TOPIC, *(declared or ())}:
            continue
        # Without a manifest, only the original beside it shows that a directory is a spare one.
        has_original = topic in plan.topics.topics and topic not in topic_by_folder
        if not layout.is_topic_name(topic) or (declared is None and not has_original):
            continue
        view = view_of_one_folder(evidence, Rename(folder, topic))
        view_plan = startup.replan(view, plan)
        # The view reports each record that names ``folder`` as a mismatch. If there is one, this is
        # no copy, but a topic in which some records have a damaged name.
        if all(it.detail.get("found_topic") != folder for it in view_plan.findings):
            yield Backup(
                os.path.join(evidence.log_dir, folder), view, view_plan, folder=folder, topic=topic
            )


def reject_interrupted_replace(name: str, plan: Plan) -> None:
    """Raise :class:`Failure` if an interrupted ``cursus replace`` has left this directory.

    Its remains would otherwise pass for all that is left of the data.
    """
    for item in plan.manifest.findings:
        if item.code == guard.CODE:
            raise Failure(f"{name}: {guard.format_refusal(item)}")
