"""Mutants of the engine, with which ``test_mutants.py`` proves that the harness finds bugs.

A mutant is an engine with one deliberate bug: it omits a step, reorders two steps or acknowledges
too early. It is made by wrapping the file system so that it drops an operation, or by patching a
method during the test. The same mutant records the workload and starts on its crash states, as a
broker with this bug would.
"""

import os
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, replace
from itertools import count
from typing import Any, Final
from unittest.mock import patch

from msgspec import structs

from campaigns.crash.memory import ROOT
from campaigns.crash.model import is_checksum_file
from campaigns.crash.recording import Wrap
from cursus import layout
from cursus.broker.coordinator.group_offsets import Groups
from cursus.broker.coordinator.transaction_state import Transactions
from cursus.broker.partition.partition import Partition
from cursus.broker.startup_repairs import StartupRepairer
from cursus.formats.metadata.journal import Transaction
from cursus.formats.segment.record_checksums import encode
from cursus.replay.openings import Sync
from cursus.storage.checkpoint_store import write_hwm
from cursus.storage.disk.durable import FileSystem, WritableFile
from cursus.storage.disk.write_queue import LogQueue
from cursus.storage.log import compaction, retention
from cursus.storage.log.partition_log import PartitionLog
from cursus.storage.log.start_file import StartFile
from cursus.storage.metadata.aggregate_store import AggregateFiles
from cursus.storage.metadata.journal_log import Journal
from cursus.storage.metadata.manifest_store import ManifestStore
from cursus.storage.metadata.topic_directories import TopicDirectories

Forgets = Callable[[str, str], bool]
"""(kind, path) of an operation that this file system forgets."""


class SkippingFileSystem:
    """A file system wrapper that silently skips some operations."""

    def __init__(self, inner: FileSystem, forgets: Forgets) -> None:
        self._inner = inner
        self._forgets = forgets

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)

    def create(self, path: str) -> WritableFile:
        return self._file(self._inner.create(path))

    def open(self, path: str) -> WritableFile:
        return self._file(self._inner.open(path))

    def replace_file(self, path: str, temporary: str, content: bytes) -> None:
        if self._inner.status(temporary) is not None:
            self._inner.unlink(temporary)
        with self.create(temporary) as file:
            file.append(content)
            file.fsync()
        self._inner.rename(temporary, path)
        self.sync_directory(os.path.dirname(path))

    def sync_directory(self, path: str) -> None:
        if not self._forgets("sync_directory", path):
            self._inner.sync_directory(path)

    def _file(self, file: WritableFile) -> WritableFile:
        if self._forgets("fsync", file.path):
            file.fsync = lambda: None  # type: ignore[method-assign]
        return file


def forgets(kind: str, matches: Callable[[str], bool]) -> Wrap:
    """A wrapper that forgets one kind of operation on the paths that match."""

    def wrap(inner: FileSystem) -> FileSystem:
        return SkippingFileSystem(inner, lambda k, path: k == kind and matches(path))  # type: ignore[return-value]

    return wrap


@dataclass(frozen=True, slots=True)
class Mutant:
    """A deliberate bug. ``broken`` describes it, ``workload`` triggers it, and ``invariant`` names
    the invariant that must catch it.
    """

    broken: str
    workload: str
    invariant: frozenset[str]
    wrap: Wrap = lambda system: system
    patched: Callable[[], AbstractContextManager[Any]] = nullcontext
    killed: bool = False


#: The invariants that no acknowledged data is lost, and that no operation is half applied. Others
#: are "starts" (a broker starts after the crash) and "settled" (startup leaves nothing to repair).
DATA_INVARIANTS: Final = frozenset({"acknowledged", "whole"})


def invariants(*names: str) -> frozenset[str]:
    return frozenset(names)


def _patch_method(
    owner: Any, name: str, replacement: Any
) -> Callable[[], AbstractContextManager[Any]]:
    return lambda: patch.object(owner, name, replacement)


# -- replaced steps ------------------------------------------------------------------------


def _acknowledge_early(queue: LogQueue[Any], _end: int, callback: Any) -> None:
    """Acknowledge a write without waiting for its fsync."""
    queue._loop.call_soon(callback, None)


def _write_later(queue: LogQueue[Any]) -> None:
    """Delay a single caller's write until the next write."""
    waiting = queue._entries[0] if queue._entries else None
    is_single_write = len(queue._entries) == 1 and len(getattr(waiting, "items", ())) == 1
    if not is_single_write:
        _REAL_START_NEXT_JOB(queue)


def _put(queue: LogQueue[Any], entry: Any) -> None:
    """Flush the delayed write together with this one."""
    queue._entries.append(entry)
    queue._loop.call_soon(queue._start_next_job)


@contextmanager
def _manifest_first(
    directories: TopicDirectories, name: str, partitions: range, *, new: bool
) -> Iterator[None]:
    """The manifest is saved before the logs that it declares are there."""
    yield
    directories._create_logs(name, partitions, [], new=new)


def _directory_first(store: ManifestStore, name: str) -> bool:
    """Deleting a topic, its directory goes before the manifest is saved."""
    store._remove_leftover(name)
    return _REAL_UNDECLARE(store, name)


def _intent_late(store: ManifestStore, name: str, revision: int) -> None:
    """Truncating a topic, the intent is written after the manifest and not before it."""
    current = store._definitions[name]
    store._require_revision(name, current.revision, revision)
    definition = replace(
        current, revision=current.revision + 1, lifecycle_epoch=current.lifecycle_epoch + 1
    )
    store._save({**store._definitions, name: definition})
    store._pending.add(name)


async def _committed_first(transactions: Transactions, name: str) -> Transaction:
    """A commit is journaled as carried out before its records are written."""
    state = await transactions.journal.wait_for_latest_state(name)
    done = structs.replace(state, state="committed", revision=state.revision + 1)
    await transactions.journal.until_durable(transactions.journal.add(done))
    for accepted in transactions._append_commit(state):
        await accepted.durable()
    return done


def _newest_first(
    fs: Any, paths: Any, bases: Any, settings: Any, now_ns: int, removed: Any, **_: Any
) -> Any:
    """Retention takes the newest closed segment first."""
    for base in reversed(bases[:-1]):
        if (
            settings.log_retention_hours * 3600 * 10**9
            < now_ns - fs.status(paths.log(base)).mtime_ns
        ):
            retention.remove_segment(fs, paths, base, removed)
    return retention.RetentionResult()


def _advance_in_memory(file: StartFile, removals: Any) -> None:
    """Leave the write to the check that follows a pass."""
    file.record = file.record.extend(removals)


class _MarkerLate:
    """A file system on which a compaction marker is renamed after its log."""

    def __init__(self, inner: FileSystem) -> None:
        self._inner = inner
        self._held: list[tuple[str, str]] = []

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)

    def rename(self, path: str, target: str) -> None:
        if ".compacted-" in path:
            self._held.append((path, target))
            return
        self._inner.rename(path, target)
        if self._held:
            self._inner.sync_directory(os.path.dirname(path))
            self._inner.rename(*self._held.pop())


def _marker_late(fs: Any, *rest: Any) -> Any:
    """Compaction renames the log before its marker is in place."""
    return _REAL_REPLACE_SEGMENT(_MarkerLate(fs), *rest)


def _marker_unsynced(fs: Any, *rest: Any) -> Any:
    """Compaction omits its first directory sync, which follows the rename of the marker."""
    syncs = count()
    skipping = SkippingFileSystem(fs, lambda kind, _: kind == "sync_directory" and next(syncs) == 0)
    return _REAL_REPLACE_SEGMENT(skipping, *rest)


def _written_ahead(*arguments: Any) -> None:
    """The high watermark is written one record above what is durable."""
    *where, offset = arguments
    write_hwm(*where, offset + 1)


async def _remember_only(groups: Groups, record: Any) -> None:
    """A registration of a group is in memory and never in the log."""
    with ExitStack() as stack:
        if record.type == "group_registration":
            stack.enter_context(patch.object(PartitionLog, "add", lambda *_, **__: 0))
        await _REAL_WRITE_LIFECYCLE_RECORD(groups, record)


def _same_revision(groups: Groups, group: Any, topic: str, offsets: Any) -> Any:
    """Each snapshot of offsets has the revision of the one before."""
    accepted = _REAL_ADD_SNAPSHOT(groups, group, topic, offsets)
    if topic in group.latest:
        group.latest[topic].revision = 0
    return accepted


async def _forget_in_memory(partition: Partition, since: int, in_transaction: set[str]) -> int:
    """Silent producers are forgotten; the checkpoint that knows them stays."""
    inactive = partition.producers.inactive_since(since) - in_transaction
    partition.producers.forget(inactive)
    return len(inactive)


async def _compact_without_checkpoint(partition: Partition, below: int | None) -> Any:
    return await partition.log.compact(partition.producers.known_ids(), below)


def _rename_unsynced(files: AggregateFiles) -> None:
    """Treat the rename of a rewritten snapshot file as durable without a directory sync."""
    with patch.object(
        files, "_fs", SkippingFileSystem(files._fs, lambda kind, _: kind == "sync_directory")
    ):
        _REAL_REWRITE(files)


def _skip_startup_sync(repairer: StartupRepairer, startup_changes: Any) -> None:
    """At startup, treat the writes of a killed process as durable without an fsync."""
    _REAL_APPLY_CHANGES(
        repairer,
        [
            replace(item, changes=tuple(c for c in item.changes if not isinstance(c, Sync)))
            for item in startup_changes
        ],
    )


def _keep_torn_tail(repairer: StartupRepairer, startup_changes: Any) -> None:
    """At startup, do not truncate a torn tail."""
    _REAL_APPLY_CHANGES(
        repairer, [item for item in startup_changes if item.action.kind != "cut_log"]
    )


def _patch_early_acknowledgement() -> AbstractContextManager[Any]:
    stack = ExitStack()
    stack.enter_context(patch.object(LogQueue, "when_durable", _acknowledge_early))
    stack.enter_context(patch.object(LogQueue, "_start_next_job", _write_later))
    stack.enter_context(patch.object(LogQueue, "_put", _put))
    return stack


_REAL_START_NEXT_JOB = LogQueue._start_next_job
_REAL_UNDECLARE = ManifestStore.undeclare
_REAL_APPLY_CHANGES = StartupRepairer.apply_changes
_REAL_REPLACE_SEGMENT = compaction.replace_segment
_REAL_WRITE_LIFECYCLE_RECORD = Groups.write_lifecycle_record
_REAL_ADD_SNAPSHOT = Groups._add_snapshot
_REAL_REWRITE = AggregateFiles._rewrite


def _is_topic(path: str) -> bool:
    return os.path.basename(path) in {"orders", "prices"}


def _is_root(path: str) -> bool:
    return path == ROOT


_BUILD_GROWTH = Groups.build_growth


async def build_growth_without_offsets(groups: Groups, group: str, partition_count: int) -> Any:
    return replace(await _BUILD_GROWTH(groups, group, partition_count), initial_offsets=())


MUTANTS: Final = {
    "log-not-synced": Mutant(
        "the engine acknowledges an append without an fsync of the log",
        "produce",
        DATA_INVARIANTS | invariants("starts"),
        wrap=forgets("fsync", lambda path: "/orders/" in path and path.endswith(".log")),
    ),
    "acknowledged-early": Mutant(
        "the engine acknowledges an append before the fsync",
        "produce",
        DATA_INVARIANTS | invariants("starts"),
        patched=_patch_early_acknowledgement,
    ),
    "roll-directory-not-synced": Mutant(
        "the engine does not sync the directory after it creates a segment",
        "produce",
        DATA_INVARIANTS | invariants("starts", "explained"),
        wrap=forgets("sync_directory", _is_topic),
    ),
    "internal-log-not-synced": Mutant(
        "the engine acknowledges a commit without an fsync of `__consumer_offsets`",
        "groups",
        DATA_INVARIANTS | invariants("starts"),
        wrap=forgets("fsync", lambda p: f"/{layout.INTERNAL_TOPIC}/" in p and p.endswith(".log")),
    ),
    "registration-in-memory": Mutant(
        "the engine registers a group only in memory",
        "groups",
        DATA_INVARIANTS,
        patched=_patch_method(Groups, "write_lifecycle_record", _remember_only),
    ),
    "revision-repeated": Mutant(
        "two snapshots of a group have the same revision",
        "groups",
        invariants("starts"),
        patched=_patch_method(Groups, "_add_snapshot", _same_revision),
    ),
    "manifest-not-synced": Mutant(
        "the engine renames a new manifest without an fsync of the file",
        "topics",
        invariants("starts"),
        wrap=forgets("fsync", lambda path: path.endswith(layout.MANIFEST_TEMP)),
    ),
    "manifest-directory-not-synced": Mutant(
        "the engine does not sync `log_dir` after it renames the manifest",
        "topics",
        DATA_INVARIANTS | invariants("starts"),
        wrap=forgets("sync_directory", _is_root),
    ),
    "manifest-before-logs": Mutant(
        "the manifest declares a topic before its logs exist",
        "topics",
        invariants("starts"),
        patched=_patch_method(TopicDirectories, "creating_logs", _manifest_first),
    ),
    "directory-before-manifest": Mutant(
        "the engine removes the directory of a topic before it changes the manifest",
        "topics",
        invariants("starts"),
        patched=_patch_method(ManifestStore, "undeclare", _directory_first),
    ),
    "truncation-intent-late": Mutant(
        "the engine changes the manifest for a truncation before it writes the `.tmp` marker",
        "truncation",
        invariants("starts"),
        patched=_patch_method(ManifestStore, "decide_truncation", _intent_late),
    ),
    "retention-newest-first": Mutant(
        "retention removes the newest closed segment first",
        "retention",
        DATA_INVARIANTS | {"starts", "explained"},  # the start reports the gap
        patched=lambda: patch("cursus.storage.log.partition_files.retain", _newest_first),
    ),
    "start-recorded-late": Mutant(
        "the engine records the new start of a log after retention has deleted its segments",
        "retention",
        invariants("starts", "explained"),
        patched=_patch_method(StartFile, "advance", _advance_in_memory),
    ),
    "start-record-not-synced": Mutant(
        "the engine does not sync a start record before it renames it",
        "retention",
        invariants("explained"),
        wrap=forgets("fsync", lambda path: path.endswith(".start.tmp")),
    ),
    "start-record-stays-ahead": Mutant(
        "at startup, the engine keeps a start record that is ahead of its log",
        "retention",
        invariants("explained"),
        patched=lambda: patch("cursus.broker.storage.adopt_log_starts"),
    ),
    "compacted-log-not-synced": Mutant(
        "a compacted log replaces the old log without an fsync of the file",
        "compaction",
        DATA_INVARIANTS | invariants("starts"),
        wrap=forgets("fsync", lambda path: path.endswith(".log.compacting")),
    ),
    "marker-late": Mutant(
        "a compacted log replaces the old log before the compaction marker exists",
        "compaction",
        invariants("starts"),
        patched=lambda: patch("cursus.storage.log.partition_files.replace_segment", _marker_late),
    ),
    "marker-directory-not-synced": Mutant(
        "the engine replaces a log before it syncs the directory entry of the compaction marker",
        "compaction",
        invariants("starts"),
        patched=lambda: patch(
            "cursus.storage.log.partition_files.replace_segment", _marker_unsynced
        ),
    ),
    "journal-not-synced": Mutant(
        "the engine acknowledges the state of a transaction without an fsync",
        "transactions",
        DATA_INVARIANTS | {"starts"},  # a marker can outlive the decision in the journal
        wrap=forgets("fsync", lambda path: path.endswith(layout.JOURNAL)),
    ),
    "journal-compaction-not-synced": Mutant(
        "a compacted journal replaces the old journal without an fsync of the file",
        "transactions",
        DATA_INVARIANTS | invariants("starts"),
        wrap=forgets("fsync", lambda path: ".journal.compact-" in path),
    ),
    "journal-directory-not-synced": Mutant(
        "the engine does not sync the directory after it compacts the journal",
        "journal-threshold",
        DATA_INVARIANTS,
        wrap=forgets("sync_directory", _is_root),
    ),
    "committed-first": Mutant(
        "the engine marks a commit as complete in the journal before it writes the records of the "
        "transaction",
        "transactions",
        DATA_INVARIANTS | {"starts"},  # the start reports the missing records
        patched=_patch_method(Transactions, "_finish", _committed_first),
    ),
    "snapshot-not-synced": Mutant(
        "the engine acknowledges a snapshot of an aggregate without an fsync",
        "event-streams",
        DATA_INVARIANTS,
        wrap=forgets("fsync", lambda path: path.endswith("_snapshots.dat")),
    ),
    "snapshot-rewrite-not-synced": Mutant(
        "a rewritten snapshot file replaces the old one without an fsync of the file",
        "snapshot-rewrites",
        DATA_INVARIANTS,
        wrap=forgets("fsync", lambda path: path.endswith("_snapshots.dat.tmp")),
    ),
    "snapshot-rename-not-synced": Mutant(
        "the engine does not sync the directory after it rewrites the snapshot file",
        "snapshot-rewrites",
        DATA_INVARIANTS,
        patched=_patch_method(AggregateFiles, "_rewrite", _rename_unsynced),
    ),
    "watermark-ahead": Mutant(
        "the engine stores a high watermark above the end of the durable records",
        "groups",
        invariants("starts", "settled"),
        patched=lambda: patch("cursus.broker.partition.partition.write_hwm", _written_ahead),
    ),
    "forgotten-in-memory": Mutant(
        "the engine forgets a producer before it removes the producer from the checkpoint",
        "silent-producers",
        DATA_INVARIANTS,
        patched=_patch_method(Partition, "forget_producers", _forget_in_memory),
    ),
    "compacted-before-checkpoint": Mutant(
        "the engine compacts a log before it writes the producer checkpoint",
        "released-producers",
        DATA_INVARIANTS,
        patched=_patch_method(Partition, "compact", _compact_without_checkpoint),
    ),
    "forgotten-producer-returns": Mutant(
        "at startup, an earlier record gives a forgotten producer a sequence that is too low",
        "released-producers",
        DATA_INVARIANTS,
        patched=lambda: patch("cursus.replay.checks.producers._compacted_end", lambda _: 0),
    ),
    "checksums-not-cut": Mutant(
        "the engine drops the tail of a log, and keeps its checksums",
        "reused-offsets",
        invariants("starts"),
        patched=lambda: patch("cursus.storage.log.partition_files.cut_slots"),
    ),
    "cut-of-checksums-not-synced": Mutant(
        "the engine reuses offsets before the removal of their checksums is durable",
        "reused-offsets",
        invariants("starts"),
        wrap=forgets("fsync", is_checksum_file),
    ),
    "time-is-late": Mutant(
        "the engine gives a record the second after its append",
        "produce",
        invariants("timed"),
        patched=lambda: patch(
            "cursus.storage.log.checksum_file.encode", lambda *it: encode(*it[:3], it[3] + 1)
        ),
    ),
    "growth-drops-offsets": Mutant(
        "a group that grows leaves its offsets in the old epoch",
        "growing-groups",
        DATA_INVARIANTS,
        patched=lambda: patch.object(Groups, "build_growth", build_growth_without_offsets),
    ),
    "growth-overtakes-commit": Mutant(
        "a group grows while a commit for its old epoch is decided",
        "growing-groups",
        DATA_INVARIANTS | invariants("starts"),
        patched=lambda: patch.object(Journal, "find_committing_ids", lambda *_: []),
    ),
    "tail-not-cut": Mutant(
        "the engine does not remove a torn tail at startup",
        "produce",
        invariants("settled"),
        patched=_patch_method(StartupRepairer, "apply_changes", _keep_torn_tail),
    ),
    "opening-not-synced": Mutant(
        "at startup, the engine treats the unsynced writes of a killed process as durable",
        "produce",
        DATA_INVARIANTS | invariants("starts"),
        patched=_patch_method(StartupRepairer, "apply_changes", _skip_startup_sync),
        killed=True,
    ),
    "inherited-directory-not-synced": Mutant(
        "at startup, the engine writes to a segment whose name a killed process has not synced",
        "transactions",
        DATA_INVARIANTS | invariants("starts"),
        patched=_patch_method(StartupRepairer, "_sync_inherited_directory", lambda *_: None),
        killed=True,
    ),
    "deleted-group-not-synced": Mutant(
        "at startup, the engine finishes a truncation although the deletion of a group is unsynced",
        "truncation",
        DATA_INVARIANTS,
        patched=lambda: patch("cursus.replay.changes.planner._sync_internal_logs", lambda *_: ()),
        killed=True,
    ),
}
