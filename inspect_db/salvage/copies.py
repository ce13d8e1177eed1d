"""The copies from which a salvage can take what its directory has lost."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import cached_property

from cursus import layout
from cursus.evidence.misplaced import topic_in
from cursus.formats import timestamps
from cursus.replay import startup
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.interfaces import Evidence
from cursus.replay.plan import Plan
from cursus.replay.record_counts import find_foreign_folders
from cursus.replay.survey import guard
from inspect_db import sources
from inspect_db.check.judgement import examined
from inspect_db.check.renames import Rename, alone, rotated
from inspect_db.failure import Failure
from inspect_db.salvage.definitions import declared_topics
from inspect_db.salvage.log import Log


@dataclass(frozen=True)
class Copy:
    """A backup of the log directory, or of one of its topics. ``name`` is its absolute path.

    Without a ``source``, it is inside the directory. It is then the left-over ``folder`` under the
    name ``topic`` that its records have, or else the directory itself with rotated files in the
    place of their logs.
    """

    name: str
    evidence: Evidence
    plan: Plan
    source: sources.Source | None = None
    folder: str | None = None
    topic: str | None = None

    @property
    def is_rotated(self) -> bool:
        """Did the broker itself write these files? Then they cannot have another history."""
        return self.source is None and self.folder is None

    def log(self, key: PartitionKey) -> Log:
        """The first pass over one of its partitions."""
        return Log(self.evidence, self.plan, key, self.plan.manifest.by_name.get(key[0]))

    @cached_property
    def changed_ns(self) -> int:
        """The time of the last change to a file. Reading a copy can create its locks."""
        files = (item for item in self.evidence.entries if item.type == "file")
        data = (item for item in files if layout.file_class(item.kind) is not layout.FileClass.LOCK)
        return max((item.mtime_ns for item in data), default=0)

    @property
    def date(self) -> str:
        """The day of that change in UTC, such as ``2026-12-20``."""
        moment = timestamps.from_unix_ns(self.changed_ns)
        return timestamps.canonical(moment)[:10] if timestamps.is_writable(moment) else "undated"

    @property
    def label(self) -> str:
        """The name and the date, for a sentence."""
        return f"{self.name} ({self.date})"


@contextmanager
def opened_copies(
    paths: Sequence[str], evidence: Evidence, plan: Plan
) -> Iterator[tuple[Copy, ...]]:
    """Open the rotated files, the named copies and the copied folders. Raises :class:`Failure`."""
    with ExitStack() as stack:
        found = [Copy(*item) for item in stack.enter_context(rotated(evidence, plan))]
        for path in dict.fromkeys(paths):
            source = stack.enter_context(sources.opened(path))
            found.append(Copy(source.name, *stack.enter_context(examined(source.files())), source))
            require_whole(source.name, found[-1].plan)
        yield (*found, *copied_folders(evidence, plan))


def copied_folders(evidence: Evidence, plan: Plan) -> Iterator[Copy]:
    """The undeclared folders whose records name another topic, as after ``cp -a a a.bak``.

    Each is read without the directory's manifest, which would pass for a proof about the copy.
    """
    named = find_foreign_folders(plan)
    for (folder, _), found in plan.partitions.items():
        # After damage, a scan looks only for records with the name of the folder.
        if found.log.damaged and folder in plan.topics.undeclared and folder not in named:
            named[folder] = topic_in(evidence, folder) or folder
    declared = declared_topics(evidence, plan) if named else None
    for folder, topic in sorted(named.items()):
        if folder in {topic, layout.INTERNAL_TOPIC, *(declared or ())}:
            continue
        # Without a manifest, only the original beside it shows that a folder is a spare one.
        has_original = topic in plan.topics.topics and topic not in named
        if not layout.is_topic_name(topic) or (declared is None and not has_original):
            continue
        view = alone(evidence, Rename(folder, topic))
        theirs = startup.plan(view, None, plan.as_of)
        # A damaged name in a few records does not make a copy.
        if all(it.detail.get("found_topic") != folder for it in theirs.findings):
            yield Copy(os.path.join(evidence.log_dir, folder), view, theirs, None, folder, topic)


def require_whole(name: str, plan: Plan) -> None:
    """The remains of an interrupted replacement would pass for all that is left of the data."""
    for item in plan.manifest.findings:
        if item.code == guard.CODE:
            raise Failure(f"{name}: {guard.refusal(item)}")
