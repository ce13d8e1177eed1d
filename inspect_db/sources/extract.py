"""Write the members of an archive into a private folder.

Nothing is extracted by ``tarfile`` or ``zipfile``: they fill holes, and their checks depend on the
Python version. Symbolic links are created last, so no file is ever written through a link.
"""

from __future__ import annotations

import os
import re
import shutil
import tempfile
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from typing import Final, Literal

from cursus.system import UNIX

if UNIX:
    import fcntl

#: Limits of one archive. Sizes include holes: each active partition has an index of 10 MiB.
MAX_ENTRIES: Final = 250_000
MAX_FILE_BYTES: Final = 16 << 30
MAX_BYTES: Final = 256 << 30
MAX_DEPTH: Final = 64
#: Unpacking stops before it fills the disk, because a broker may use the same disk.
RESERVE_BYTES: Final = 64 << 20
CHUNK_BYTES: Final = 1 << 20

_PREFIX: Final = "inspect-db-private-"
_BLOCK: Final = 4096
_ZEROS: Final = bytes(CHUNK_BYTES)
_APPLE_DOUBLE: Final = b"\x00\x05\x16\x07"
_YOURSELF: Final = "If you trust the archive, unpack it yourself and name the log directory"

MemberType = Literal["file", "directory", "symlink", "hardlink", "fifo", "device"]


class Refused(Exception):
    """The archive is not unpacked. The message continues a sentence that names the archive."""


@dataclass(frozen=True, slots=True)
class Member:
    """An entry of an archive.

    ``chunks`` yields a position and at most :data:`CHUNK_BYTES` bytes. It must be read before the
    next member. ``target`` belongs to links. ``listing`` belongs to the directories of an
    incremental archive, and is a "dumpdir" of GNU tar.
    """

    name: str
    type: MemberType
    mode: int
    mtime_ns: int
    size: int = 0
    target: str = ""
    chunks: Iterable[tuple[int, bytes]] = ()
    listing: bytes = b""


@dataclass(frozen=True, slots=True)
class Unpacked:
    """What the files of an unpacked archive do not show. All paths are absolute.

    ``folders`` are members themselves, and not only a part of other names. ``left_out`` has the
    links and devices that were not created, each with a refusal for a log directory that contains
    it. ``omitted`` has the entries that an incremental archive only lists, and whether each is a
    directory. ``ended`` is the modification time of the archive, in nanoseconds.
    """

    folders: frozenset[str] = frozenset()
    left_out: dict[str, str] = field(default_factory=dict)
    omitted: dict[str, bool] = field(default_factory=dict)
    ended: int = 0


class Budget:
    """Compares what an archive announces with the limits, before any data is read."""

    def __init__(self) -> None:
        self._entries = self._bytes = 0

    def spend(self, name: str, size: int = 0) -> None:
        """Count one entry. Raises :class:`Refused`."""
        self._entries += 1
        self._bytes += size
        if size < 0:
            raise Refused(f"is damaged: {_short(name)} has a negative size")
        if size > MAX_FILE_BYTES:
            what = f"a file of more than {MAX_FILE_BYTES >> 30} GiB ({_short(name)})"
        elif self._bytes > MAX_BYTES:
            what = f"more than {MAX_BYTES >> 30} GiB"
        elif self._entries > MAX_ENTRIES:
            what = f"more than {MAX_ENTRIES:,} entries"
        else:
            return
        raise Refused(f"contains {what}, which is the limit. {_YOURSELF}")


@contextmanager
def private_folder() -> Iterator[str]:
    """Create a temporary folder that only this user can open, and remove it afterwards."""
    _remove_abandoned()
    path = os.path.realpath(tempfile.mkdtemp(prefix=_PREFIX))
    owner, lock = os.getpid(), -1
    try:
        lock = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
        with suppress(OSError):  # without locks, no other process removes the folder either
            fcntl.flock(lock, fcntl.LOCK_EX)
        yield path
    finally:
        if os.getpid() == owner:  # a forked child leaves the folder of its parent alone
            shutil.rmtree(path, ignore_errors=True)
        if lock >= 0:
            os.close(lock)


def _remove_abandoned() -> None:
    """Remove the folders of killed commands. Such a folder is no longer locked."""
    with suppress(OSError), os.scandir(tempfile.gettempdir()) as entries:
        for entry in entries:
            if not entry.name.startswith(_PREFIX):
                continue
            with suppress(OSError):
                lock = os.open(entry.path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
                try:
                    found = os.fstat(lock)
                    # A new folder is not locked yet.
                    if found.st_uid == os.geteuid() and found.st_mtime < time.time() - 60:
                        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                        shutil.rmtree(entry.path)
                finally:
                    os.close(lock)


def unpack(members: Iterable[Member], root: str, ended: int) -> Unpacked:
    """Create the folder ``root`` with all members. Raises :class:`Refused` and ``OSError``."""
    os.mkdir(root, 0o700)
    tree = _Tree(root)
    for member in members:
        tree.add(member)
    tree.finish()

    def place(path: str) -> str:
        return os.path.normpath(os.path.join(root, path))

    return Unpacked(
        frozenset(map(place, tree.directories)),
        {place(path): reason for path, reason in tree.left_out.items()},
        {place(path): directory for path, directory in tree.omitted()},
        ended,
    )


class _Tree:
    def __init__(self, root: str) -> None:
        self.root = root
        self.directories: dict[str, Member] = {}
        self.left_out: dict[str, str] = {}
        self._listed: dict[str, bool] = {}
        self._types: dict[str, MemberType] = {"": "directory"}
        self._links: dict[str, Member] = {}
        self._budget = Budget()
        self._unchecked = 0

    def add(self, member: Member) -> None:
        self._budget.spend(member.name, member.size)
        path = _below(member.name)
        if path.partition("/")[0] == "__MACOSX":  # attributes that the Finder adds to a zip
            return
        self._make_parents(path)
        place = os.path.join(self.root, path)
        if member.type == "hardlink" and (link := self._links.get(_below(member.target))):
            member = replace(link, name=member.name)
        kind: MemberType = "file" if member.type == "hardlink" else member.type
        known = self._types.get(path)
        if known not in {None, kind}:
            raise Refused(f"contains {_short(member.name)} as a {known} and as a {kind}")
        if member.type == "hardlink":
            original = _below(member.target)
            if self._types.get(original) != "file":
                raise Refused(f"lacks the file to which {_short(member.name)} is a hard link")
            if original == path:  # tar was given the same file twice
                return
        if known in {"file", "fifo"}:
            os.unlink(place)  # as in tar, an appended member replaces the earlier one
        self._types[path] = kind
        match member.type:
            case "directory":
                self.directories[path] = replace(member, listing=b"")
                self._list(path, member.listing)
                if known is None:
                    os.mkdir(place, 0o700)
            case "symlink":
                self._links[path] = member
            case "device":
                self.left_out[path] = f"contains a device: {_short(member.name)}. {_YOURSELF}"
            case "hardlink":
                os.link(os.path.join(self.root, original), place)
            case "fifo":
                os.mkfifo(place, 0o600)
                _set_attributes(place, member)
            case "file":
                self._write(place, member)
                if os.path.basename(path).startswith("._") and _is_apple_double(place):
                    os.unlink(place)  # attributes that the tar of macOS adds to each file
                    del self._types[path]

    def _list(self, path: str, listing: bytes) -> None:
        # "N" marks a file that is left out, and "D" a directory. A file with "Y" is only missing
        # if it was removed during the copy, or is a socket.
        for found in re.finditer(rb"(?<![^\0])([ND])([^\0/]+)\0", listing):
            if len(self._listed) > MAX_ENTRIES:
                raise Refused(f"lists more than {MAX_ENTRIES:,} entries, which is the limit")
            self._listed[os.path.join(path, os.fsdecode(found[2]))] = found[1] == b"D"

    def omitted(self) -> Iterator[tuple[str, bool]]:
        return (item for item in self._listed.items() if item[0] not in self._types)

    def _make_parents(self, path: str) -> None:
        above = os.path.dirname(path)
        known = self._types.get(above)
        if known is None:
            self._make_parents(above)
            self._budget.spend(above)
            os.mkdir(os.path.join(self.root, above), 0o700)
            self._types[above] = "directory"
        elif known != "directory":
            raise Refused(f"contains {_short(path)}, but {_short(above)} is a {known}")

    def _write(self, place: str, member: Member) -> None:
        with open(place, "xb") as file:
            for position, data in member.chunks:
                for start, end in _without_zeros(data):
                    self._need(end - start)
                    file.seek(position + start)
                    file.write(data[start:end])
            file.truncate(member.size)
        _set_attributes(place, member)

    def _need(self, size: int) -> None:
        self._unchecked += size
        if self._unchecked >= RESERVE_BYTES // 4:
            self._unchecked = 0
            if shutil.disk_usage(self.root).free < RESERVE_BYTES:
                raise Refused(NO_SPACE)

    def finish(self) -> None:
        for path, member in list(self._links.items()):
            target = os.path.normpath(os.path.join(os.path.dirname(path), member.target))
            if target.partition("/")[0] in {"", ".."}:
                self.left_out[path] = _leads_out(self._links.pop(path))
            else:
                os.symlink(member.target, os.path.join(self.root, path))
        # Each link of a chain can stay inside, while the chain leads out. Without one link, the
        # others can lead to new places, so they are tested again.
        for path in self._leading_out():
            os.unlink(os.path.join(self.root, path))
            self.left_out[path] = _leads_out(self._links.pop(path))
        for path in self._leading_out():
            raise Refused(_leads_out(self._links[path]))
        for path, member in self._links.items():
            _set_attributes(os.path.join(self.root, path), member)
        for path, member in self.directories.items():
            _set_attributes(os.path.join(self.root, path), member)

    def _leading_out(self) -> list[str]:
        ends = {path: os.path.realpath(os.path.join(self.root, path)) for path in self._links}
        return [path for path in ends if os.path.commonpath([self.root, ends[path]]) != self.root]


NO_SPACE: Final = "does not fit into the temporary folder. Set TMPDIR to a place with more space"


def _below(name: str) -> str:
    """The path of a member below the root. Raises :class:`Refused` if it is anywhere else."""
    parts = [part for part in name.split("/") if part not in {"", "."}]
    if name.startswith("/") or ".." in parts or "\0" in name:
        raise Refused(f"contains a path that leads out of it: {_short(name)}. {_YOURSELF}")
    if len(parts) > MAX_DEPTH:
        raise Refused(f"has more than {MAX_DEPTH} levels of folders, which is the limit")
    return "/".join(parts)


def _leads_out(link: Member) -> str:
    return (
        f"contains a link that leads out of it: {_short(link.name)} -> {_short(link.target)}. "
        "Ask for an archive with the files themselves (tar --dereference). "
        f"{_YOURSELF}"
    )


def _without_zeros(data: bytes) -> Iterator[tuple[int, int]]:
    """The ranges of ``data`` that must be written. Blocks of zeros become holes."""
    if _ZEROS.startswith(data):
        return
    start, empty = 0, _ZEROS[:_BLOCK]
    for at in range(0, len(data), _BLOCK):
        if data.startswith(empty, at):
            if start < at:
                yield start, at
            start = at + _BLOCK
    if start < len(data):
        yield start, len(data)


def _set_attributes(place: str, member: Member) -> None:
    if member.type != "symlink":
        # The copy belongs to this user, who must be able to read and remove it.
        os.chmod(place, member.mode & 0o777 | (0o700 if member.type == "directory" else 0o400))
    os.utime(place, ns=(member.mtime_ns, member.mtime_ns), follow_symlinks=False)


def _is_apple_double(place: str) -> bool:
    with open(place, "rb") as file:
        return file.read(4) == _APPLE_DOUBLE


def _short(name: str) -> str:
    return name if len(name) <= 200 else f"{name[:200]}…"
