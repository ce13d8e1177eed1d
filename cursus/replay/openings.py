"""Describe the file changes that a broker makes at startup, such as truncating a torn tail.

The planner creates these values and writes nothing. An :class:`Opening` is a group of changes with
one reason. The broker applies the changes in order, and the verdict prints the :class:`Action` that
summarises them. The action is calculated from the changes, so it always agrees with them.

Most changes carry the :class:`Stamp` that its file had during the startup check. The broker uses it
to detect that the file has changed since.

Source: docs/spec/segments.md, section 9; docs/spec/README.md, decisions 23 and 63.
"""

import hashlib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from cursus.catalogue.findings import Step
from cursus.formats.metadata.journal_compaction import JournalCopy
from cursus.replay.interfaces import Entry


@dataclass(frozen=True, slots=True)
class Stamp:
    """The size and identity of a file at the time when it was checked."""

    size: int
    device: int
    inode: int

    @classmethod
    def of(cls, entry: Entry | None) -> Stamp | None:
        """Return the size and identity of an entry, or ``None`` if there is no entry."""
        return None if entry is None else cls(entry.size, entry.dev, entry.ino)


@dataclass(frozen=True, slots=True)
class Write:
    """Keep the first ``keeps`` bytes, write ``data`` after them, and add zeros up to ``size``.

    ``checked_stamp`` is ``None`` if the file did not exist when it was checked. In that case, this
    change or an earlier one creates the file.
    """

    path: str
    checked_stamp: Stamp | None
    keeps: int
    data: bytes
    size: int

    @classmethod
    def create(cls, path: str, *, size: int, data: bytes = b"") -> Write:
        """Describe a new file that has ``data``, and then zeros up to ``size``."""
        return cls(path, None, keeps=0, data=data, size=size)

    @classmethod
    def truncate(cls, path: str, stamp: Stamp | None, size: int) -> Write:
        """Describe the truncation of a file to ``size`` bytes."""
        return cls(path, stamp, keeps=size, data=b"", size=size)


@dataclass(frozen=True, slots=True)
class Replace:
    """Replace the whole file atomically.

    The new content is written to the file ``temporary``, which is then renamed. If a file with the
    temporary name already exists, ``leftover`` describes it, and it is removed before the new
    content is written.
    """

    path: str
    checked_stamp: Stamp | None
    data: bytes
    temporary: str
    leftover: Stamp | None = None


@dataclass(frozen=True, slots=True)
class ReplaceJournal:
    """Replace the journal atomically, like :class:`Replace`, without holding it in memory.

    ``copy`` refers to the file as it was checked, even if an earlier change has replaced that file.
    ``size`` and ``sha256`` describe the result.
    """

    path: str
    checked_stamp: Stamp | None
    copy: JournalCopy
    temporary: str
    size: int
    sha256: str


@dataclass(frozen=True, slots=True)
class Rename:
    """Rename the file ``source``, which contains ``data``, to ``path``."""

    path: str
    source: str
    checked_stamp: Stamp | None
    data: bytes


@dataclass(frozen=True, slots=True)
class Remove:
    """Remove a file."""

    path: str
    checked_stamp: Stamp | None


@dataclass(frozen=True, slots=True)
class MakeDirectory:
    """Create a directory."""

    path: str


@dataclass(frozen=True, slots=True)
class RemoveDirectory:
    """Remove an empty directory."""

    path: str


@dataclass(frozen=True, slots=True)
class Sync:
    """Sync a file, without changing it.

    If a broker process was killed, its last writes may not be on disk yet.
    """

    path: str
    checked_stamp: Stamp | None


Change = Write | Replace | ReplaceJournal | Rename | Remove | MakeDirectory | RemoveDirectory | Sync


@dataclass(frozen=True, slots=True)
class FileOutcome:
    """The state of a file after an action.

    The first ``keeps`` bytes do not change. ``written`` is the number of new bytes after them, and
    ``sha256`` is the digest of these new bytes. The rest of the file, up to ``size``, is zeros.
    ``size`` is ``None`` if the file is removed.
    """

    path: str
    keeps: int
    written: int
    sha256: str
    size: int | None


@dataclass(frozen=True, slots=True)
class Action:
    """The description of an opening, for the verdict."""

    step: Step
    kind: str
    path: str
    position: int | None
    message: str
    files: tuple[FileOutcome, ...] = ()


@dataclass(frozen=True, slots=True)
class Opening:
    """One or more changes that the broker makes at startup for the same reason."""

    action: Action
    changes: tuple[Change, ...]


def make_opening(
    step: Step, kind: str, path: str, position: int | None, message: str, changes: Iterable[Change]
) -> Opening:
    """Create an opening, and calculate its action from ``changes``."""
    all_changes = tuple(changes)
    files = tuple(outcome for change in all_changes for outcome in _predict_outcomes(change))
    return Opening(
        Action(step=step, kind=kind, path=path, position=position, message=message, files=files),
        all_changes,
    )


def _predict_outcomes(change: Change) -> Iterator[FileOutcome]:
    match change:
        case Write(path, _, keeps, data, size):
            yield _make_outcome(path, keeps, data, size)
        case Replace(path, _, data, temporary, leftover):
            yield _make_outcome(path, keeps=0, data=data, size=len(data))
            if leftover is not None:
                yield _make_outcome(temporary, keeps=0, data=b"", size=None)
        case ReplaceJournal(path, size=size, sha256=sha256):
            yield FileOutcome(path, keeps=0, written=size, sha256=sha256, size=size)
        case Rename(path, source, _, data):
            yield _make_outcome(path, keeps=0, data=data, size=len(data))
            yield _make_outcome(source, keeps=0, data=b"", size=None)
        case Remove(path, _):
            yield _make_outcome(path, keeps=0, data=b"", size=None)
        case _:
            return


def _make_outcome(path: str, keeps: int, data: bytes, size: int | None) -> FileOutcome:
    return FileOutcome(path, keeps, len(data), hashlib.sha256(data).hexdigest(), size)
