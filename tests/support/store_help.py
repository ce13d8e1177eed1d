"""Open the manifest and journal stores on disk, with injected I/O errors.

The storage and coordinator tests use :class:`OperationRecorder` to record file operations and to
fail one of them.
"""

import errno
from collections.abc import Callable
from pathlib import Path

from cursus import layout
from cursus.evidence.directory import LogDirectory
from cursus.formats import timestamps
from cursus.formats.metadata import manifest
from cursus.formats.metadata.journal import Transaction
from cursus.formats.metadata.manifest import TopicDefinition
from cursus.replay.plan import Plan
from cursus.replay.startup import plan
from cursus.storage.disk.durable import Durable, Operation
from cursus.storage.metadata.journal_store import (
    JournalStore,
    encode_checked,
    refuse_reverted_commit,
)
from cursus.storage.metadata.manifest_store import ManifestStore

NOW = timestamps.parse("2026-09-02T00:00:00Z")


class OperationRecorder:
    """Records each file operation before it runs, and fails number ``fail_at`` (from 0)."""

    def __init__(self, fail_at: int | None = None, *, dead: bool = False) -> None:
        self.operations: list[Operation] = []
        self.fail_at = fail_at
        #: Nothing works any more after the failure: the process has crashed.
        self.dead = dead
        self.failed = False

    def __call__(self, operation: Operation) -> None:
        if self.failed and self.dead:
            raise OSError(errno.EIO, "crashed")
        number = len(self.operations)
        self.operations.append(operation)
        if number == self.fail_at:
            self.failed = True
            raise OSError(errno.EIO, "injected")

    def kinds(self) -> list[str]:
        """Operations in short: kind and last component of the path."""
        return [f"{item.kind} {Path(item.target or item.path).name}" for item in self.operations]


def files(tape: OperationRecorder | None = None) -> Durable:
    return Durable(tape or OperationRecorder())


def plan_of(directory: Path, as_of: int = NOW) -> Plan:
    with LogDirectory.at(str(directory)) as evidence:
        return plan(evidence, as_of=as_of)


def write_empty_manifest(directory: Path) -> None:
    """No broker starts on a journal that has no manifest beside it."""
    if not (directory / layout.MANIFEST).exists():
        (directory / layout.MANIFEST).write_bytes(manifest.encode([]))


def append(journal: JournalStore, state: Transaction) -> None:
    """Make one state durable, as the journal on the loop does (``journal_log``)."""
    frame = encode_checked(state)
    refuse_reverted_commit(journal.transactions.get(state.id), state)
    journal.append_all([(state, frame)])


class Topics(ManifestStore):
    """The registry with the steps of ``cursus.broker.lifecycle``, where nobody uses a topic."""

    @classmethod
    def opened(cls, directory: Path, tape: OperationRecorder | None = None) -> Topics:
        """As a plan finds it, unfinished truncations included."""
        found = plan_of(directory)
        assert found.verdict != "refuses", found.first_refusal
        pending = [name for name, t in found.topics.topics.items() if t.state == "resumable"]
        return cls(files(tape), str(directory), found.manifest.definitions or (), pending=pending)

    def delete(self, name: str) -> bool:
        return self.undeclare(name) and self.remove_leftover(name)

    def truncate(self, name: str, expected_revision: int) -> TopicDefinition:
        self.decide_truncation(name, expected_revision)
        return self.resume_truncation(name)

    def resume_truncation(self, name: str) -> TopicDefinition:
        self.empty_truncating_topic(name)
        return self.finish_truncation(name)


def refusal_of(directory: Path) -> str | None:
    """Return the code with which startup would refuse ``directory``, or ``None``."""
    found = plan_of(directory).first_refusal
    return found.code if found else None


def tree_of(directory: Path) -> dict[str, bytes]:
    """Map each relative path below ``directory`` to its bytes, which are empty for a directory."""
    return {
        str(path.relative_to(directory)): path.read_bytes() if path.is_file() else b""
        for path in sorted(directory.rglob("*"))
    }


def steps_of(run: Callable[[OperationRecorder], object]) -> int:
    """Count the operations of ``run`` when nothing fails."""
    tape = OperationRecorder()
    run(tape)
    return len(tape.operations)
