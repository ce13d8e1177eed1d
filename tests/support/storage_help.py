"""Check, repair and snapshot a single partition log, for the tests in tests/storage."""

import hashlib
from collections.abc import Iterable
from pathlib import Path

from cursus.broker.startup_repairs import StartupRepairer
from cursus.catalogue.findings import Finding
from cursus.evidence.directory import LogDirectory
from cursus.replay.changes.planner import Planner
from cursus.replay.changes.storage_state import JournalState, LogState, StorageState
from cursus.replay.checks.segments import CheckedLog
from cursus.replay.survey.manifest import replay_manifest
from cursus.replay.survey.topics import check_topics
from cursus.storage.disk.durable import FileSystem, real_file_system
from cursus.storage.errors import RefusedError
from support.plan_help import scanned_log

#: Files that an opening adds beside those of the vectors.
LOCKS = (".lock",)


def check_partition_log(
    log_dir: Path, topic: str, partition: int
) -> tuple[list[Finding], CheckedLog | None]:
    """Run the startup check on one partition. Its result is ``None`` if it has no files."""
    with LogDirectory.at(str(log_dir)) as evidence:
        topics = check_topics(evidence, replay_manifest(evidence))
        storage = topics.topics.get(topic)
        files = storage.partitions.get(partition) if storage else None
        if files is None:
            return list(topics.findings), None
        return list(topics.findings), scanned_log(evidence, topic, partition, files)


def apply_startup_repairs(
    log_dir: Path, found: CheckedLog | None, index_bytes: int, files: FileSystem | None = None
) -> LogState | None:
    """Apply the startup repairs to one log, and return the state from which it is opened.

    Raises ``RefusedError`` with the code of what refuses.
    """
    if found is None or not found.segments:
        return None
    for item in found.findings:
        if item.effect in {"refuses", "unknown"}:
            raise RefusedError(item.code, item.message, path=item.path)
    nothing = StorageState({}, {}, {}, {}, JournalState())
    with LogDirectory.at(str(log_dir)) as evidence:
        start = Planner(evidence, nothing, index_bytes, 0)
        start.repair_log(found)
    StartupRepairer(real_file_system() if files is None else files, str(log_dir)).apply_changes(
        start.openings
    )
    return LogState.of(found, None, {})


def tree(log_dir: Path, *, without: Iterable[str] = LOCKS) -> dict[str, str]:
    """SHA-256 of every file, by its relative path; lock files aside."""
    return {
        str(path.relative_to(log_dir)): hashlib.sha256(path.read_bytes()).hexdigest()
        for path in sorted(log_dir.rglob("*"))
        if path.is_file() and not path.name.endswith(tuple(without))
    }
