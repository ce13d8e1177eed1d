"""Mutants of the engine that mishandle disk errors. ``test_faults.py`` must detect each.

A mutant is an engine with one deliberate bug (see ``mutants.py``). These behave correctly until a
disk operation fails, so crash states alone cannot reveal them.
"""

from collections import deque
from contextlib import AbstractContextManager, ExitStack, suppress
from typing import Any, Final
from unittest.mock import patch

from campaigns.crash.mutants import DATA_INVARIANTS, Mutant, invariants
from cursus.broker.coordinator.group_offsets import Groups
from cursus.broker.topics import Topics
from cursus.storage.disk.durable import FileSystem, WritableFile
from cursus.storage.disk.write_queue import LogQueue
from cursus.storage.log.segment_files import ActiveSegment
from cursus.storage.metadata.journal_store import JournalStore


class _ForgivingFile:
    """A file that accepts further writes after an error, as an ordinary OS file does."""

    def __init__(self, inner: Any) -> None:
        self._inner = inner

    def __getattr__(self, name: str) -> Any:
        attribute = getattr(self._inner, name)
        if not callable(attribute):
            return attribute

        def call(*args: Any) -> Any:
            self._inner._failed = False
            return attribute(*args)

        return call

    def __enter__(self) -> _ForgivingFile:
        return self

    def __exit__(self, *_exception: object) -> None:
        self._inner.close()


class _Forgiving:
    """A file system of such files."""

    def __init__(self, inner: FileSystem) -> None:
        self._inner = inner

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)

    def create(self, path: str) -> WritableFile:
        return _ForgivingFile(self._inner.create(path))  # type: ignore[return-value]

    def open(self, path: str) -> WritableFile:
        return _ForgivingFile(self._inner.open(path))  # type: ignore[return-value]


def _forgiving(inner: FileSystem) -> FileSystem:
    return _Forgiving(inner)  # type: ignore[return-value]


def _nothing(*_: Any, **__: Any) -> None:
    """Replace a required step with a no-op."""


def _continue_after_failure(queue: LogQueue[Any], error: BaseException) -> None:
    """Pass the error to the waiters, but keep accepting writes."""
    queue._after_job()
    waiting, queue._waiting = queue._waiting, deque()
    for _, callback in waiting:
        queue._notify(callback, queue._make_error(error, nothing_written=False))


def _fail_quietly(queue: LogQueue[Any], error: BaseException) -> None:
    """Stop accepting writes, but do not pass the error to the waiters."""
    waiting, queue._waiting = queue._waiting, deque()
    _REAL_FAIL(queue, error)
    for _, callback in waiting:
        queue._notify(callback, None)


def _write_and_forget(segment: ActiveSegment) -> None:
    """Treat a failed write as successful."""
    with suppress(OSError):
        _REAL_WRITE_OUT(segment)


_REAL_FAIL = LogQueue._fail
_REAL_WRITE_OUT = ActiveSegment.write_out


def _patch_methods(*replaced: tuple[Any, str, Any]) -> Any:
    def enter() -> AbstractContextManager[Any]:
        stack = ExitStack()
        for owner, name, replacement in replaced:
            stack.enter_context(patch.object(owner, name, replacement))
        return stack

    return enter


FAULT_MUTANTS: Final = {
    "writes-go-on": Mutant(
        "a log accepts writes after a failed fsync",
        "produce",
        DATA_INVARIANTS | invariants("starts"),
        wrap=_forgiving,
        patched=_patch_methods((LogQueue, "_fail", _continue_after_failure)),
    ),
    "failed-fsync-acknowledged": Mutant(
        "the engine acknowledges an append although the fsync failed",
        "produce",
        DATA_INVARIANTS,
        patched=_patch_methods((LogQueue, "_fail", _fail_quietly)),
    ),
    "failed-write-acknowledged": Mutant(
        "the engine acknowledges an append although the write failed",
        "retention",
        DATA_INVARIANTS | invariants("starts"),
        wrap=_forgiving,
        patched=_patch_methods((ActiveSegment, "write_out", _write_and_forget)),
    ),
    "doubtful-group-goes-on": Mutant(
        "a group accepts commits although the record of its deletion may be on disk",
        "growth",
        DATA_INVARIANTS,
        patched=_patch_methods((Groups, "refuse_if_marked", _nothing)),
    ),
    "pending-truncation-goes-on": Mutant(
        "a group accepts commits while the truncation of its topic is pending",
        "truncation",
        DATA_INVARIANTS,
        patched=_patch_methods(
            (Groups, "refuse_if_marked", _nothing), (Topics, "refuse_if_marked", _nothing)
        ),
    ),
    "refused-frame-left": Mutant(
        "the engine deletes a topic although a failed append to the journal may refer to it",
        "decided-and-deleted",
        DATA_INVARIANTS | invariants("starts"),
        patched=_patch_methods((JournalStore, "make_durable", _nothing)),
    ),
    "journal-not-cut-back": Mutant(
        "the engine writes a journal frame after a frame whose fsync failed",
        "transactions",
        DATA_INVARIANTS | invariants("starts"),
        patched=_patch_methods((JournalStore, "_truncate_failed_append", _nothing)),
    ),
}
