"""What a live copy remembers between two updates, and between two processes."""

import json
from pathlib import Path
from typing import Literal

import msgspec

from cursus import layout
from cursus.backup.copy_files import BackupError
from cursus.storage.disk.durable import Durable, FileStatus

#: The inode and the birth time. A file system soon uses the inode of a deleted file again. The
#: device is left out, because its number can change at each boot.
Identity = tuple[int, int | None]


class Stamp(msgspec.Struct, frozen=True, array_like=True):
    """The status of a broker's file. While it stays the same, the file is not read again."""

    identity: Identity
    size: int
    mtime_ns: int
    mode: int


class CopiedFile(msgspec.Struct, frozen=True, array_like=True):
    """The copy of a file, which has ``size`` bytes with the SHA-256 ``digest``.

    ``origin`` is a random number of the update that has copied the file as a whole. Later updates
    have only appended, so of two copies with one origin, the longer begins with the shorter.
    """

    stamp: Stamp
    size: int
    mode: int
    digest: str
    origin: int


class CopiedTopic(msgspec.Struct, frozen=True, array_like=True):
    """What shows that a topic was deleted, truncated or created again."""

    directory: Identity
    lifecycle_epoch: int
    revision: int


class State(msgspec.Struct):
    """The content of one side, and those ``BrokerFacts`` that the next update compares."""

    version: Literal[1] = 1
    run_id: str = ""
    missing_logs: list[str] = []
    topics: dict[str, CopiedTopic] = {}
    files: dict[str, CopiedFile] = {}
    id_expiration_ns: int | None = None
    #: False in the copies of releases whose broker wrote no start records.
    has_start_records: bool = False


def identify(status: FileStatus) -> Identity:
    """Return what distinguishes a file from a later one with its name."""
    return status.inode, status.born_ns


def take_stamp(status: FileStatus) -> Stamp:
    """Return the parts of a status that show a change."""
    return Stamp(identify(status), status.size, status.mtime_ns, status.mode)


def classify(path: str) -> layout.ParsedName:
    """Classify the relative path of a file."""
    return layout.classify(tuple(path.split("/")), directory=False)


def write_document(disk: Durable, path: Path, document: object) -> None:
    """Replace a file durably. The standard library encodes it, because names need not be UTF-8."""
    content = json.dumps(msgspec.to_builtins(document), separators=(",", ":")).encode()
    disk.replace_file(str(path), layout.temporary_file_name(str(path)), content)


def read_document[T](path: Path, kind: type[T]) -> T:
    """Read such a file. Raises ``OSError`` and :class:`BackupError`."""
    try:
        return msgspec.convert(json.loads(path.read_bytes()), kind)
    except (ValueError, RecursionError) as error:
        raise BackupError(
            f"{path} is damaged, or from a later version ({error}). Check its disk, and begin a "
            "new copy in an empty directory"
        ) from None
