"""Write the members of an archive into a private temporary directory, within fixed limits.

``archives`` reads the members and calls :func:`unpack`. Other commands also use
:func:`private_folder` for their temporary files.

Nothing is extracted by ``tarfile`` or ``zipfile``: they expand sparse files, and their checks
depend on the Python version. Symbolic links are created last, so no file is ever written through a
link.
"""

import errno
import os
import re
import shutil
import tempfile
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from typing import Final, Literal

from cursus.host.system import UNIX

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
#: An entry of a GNU dumpdir: a letter, a name and a NUL.
_LISTING_ENTRY: Final = re.compile(rb"(?<![^\0])(?P<letter>[ND])(?P<name>[^\0/]+)\0")
_APPLE_DOUBLE: Final = b"\x00\x05\x16\x07"
_UNPACK_YOURSELF: Final = "If you trust the archive, unpack it yourself and name the log directory"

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
    """Information about an unpacked archive that its files do not show. All paths are absolute.

    ``folders`` are the directories that have their own member in the archive. ``skipped`` maps
    each link or device that was not created to the error message for a log directory that contains
    it. ``omitted`` maps each entry that an incremental archive only lists to whether it is a
    directory.
    """

    folders: frozenset[str] = frozenset()
    skipped: dict[str, str] = field(default_factory=dict)
    omitted: dict[str, bool] = field(default_factory=dict)
    archive_mtime_ns: int = 0


class Budget:
    """Compares what an archive announces with the limits, before any data is read."""

    def __init__(self) -> None:
        self._entries = self._bytes = 0

    def count_entry(self, name: str, size: int = 0) -> None:
        """Count one entry. Raises :class:`Refused`."""
        self._entries += 1
        self._bytes += size
        if size < 0:
            raise Refused(f"is damaged: {_shorten(name)} has a negative size")
        if size > MAX_FILE_BYTES:
            excess = f"a file of more than {MAX_FILE_BYTES >> 30} GiB ({_shorten(name)})"
        elif self._bytes > MAX_BYTES:
            excess = f"more than {MAX_BYTES >> 30} GiB"
        elif self._entries > MAX_ENTRIES:
            excess = f"more than {MAX_ENTRIES:,} entries"
        else:
            return
        raise Refused(f"contains {excess}, which is the limit. {_UNPACK_YOURSELF}")


@contextmanager
def private_folder() -> Iterator[str]:
    """Create a temporary directory that only this user can open, and remove it afterwards."""
    _remove_abandoned()
    path = os.path.realpath(tempfile.mkdtemp(prefix=_PREFIX))
    owner_pid = os.getpid()
    lock = None
    try:
        lock = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
        with suppress(OSError):  # without locks, no other process removes the directory either
            fcntl.flock(lock, fcntl.LOCK_EX)
        yield path
    finally:
        if os.getpid() == owner_pid:  # a forked child leaves its parent's directory alone
            shutil.rmtree(path, ignore_errors=True)
        if lock is not None:
            os.close(lock)


def _remove_abandoned() -> None:
    """Remove the private directories of killed commands, which are no longer locked."""
    with suppress(OSError), os.scandir(tempfile.gettempdir()) as entries:
        for entry in entries:
            if not entry.name.startswith(_PREFIX):
                continue
            with suppress(OSError):
                lock = os.open(entry.path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
                try:
                    status = os.fstat(lock)
                    # A new directory is not locked yet.
                    if status.st_uid == os.geteuid() and status.st_mtime < time.time() - 60:
                        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                        shutil.rmtree(entry.path)
                finally:
                    os.close(lock)


def unpack(members: Iterable[Member], root: str, archive_mtime_ns: int) -> Unpacked:
    """Create the directory ``root`` with all members. Raises :class:`Refused` and ``OSError``."""
    os.mkdir(root, 0o700)
    tree = _TreeWriter(root)
    for member in members:
        tree.add(member)
    tree.finish()

    def absolute_path(path: str) -> str:
        return os.path.normpath(os.path.join(root, path))

    return Unpacked(
        frozenset(map(absolute_path, tree.directories)),
        {absolute_path(path): reason for path, reason in tree.skipped.items()},
        {absolute_path(path): directory for path, directory in tree.list_omitted()},
        archive_mtime_ns,
    )


class _TreeWriter:
    """Writes members below ``root``, and tracks the type of each path to detect conflicts."""

    def __init__(self, root: str) -> None:
        self.root = root
        self.directories: dict[str, Member] = {}
        self.skipped: dict[str, str] = {}
        self._listed_is_directory: dict[str, bool] = {}
        self._types: dict[str, MemberType] = {"": "directory"}
        self._symlinks: dict[str, Member] = {}
        self._budget = Budget()
        self._bytes_since_check = 0

    def add(self, member: Member) -> None:
        self._budget.count_entry(member.name, member.size)
        path = _safe_relative_path(member.name)
        if path.partition("/")[0] == "__MACOSX":  # attributes that the Finder adds to a zip
            return
        self._make_parents(path)
        real_path = os.path.join(self.root, path)
        if member.type == "hardlink":
            symlink = self._symlinks.get(_safe_relative_path(member.target))
            if symlink:  # a hard link to a symbolic link becomes a copy of it
                member = replace(symlink, name=member.name)
        kind: MemberType = "file" if member.type == "hardlink" else member.type
        existing_type = self._types.get(path)
        if existing_type not in {None, kind}:
            raise Refused(f"contains {_shorten(member.name)} as a {existing_type} and as a {kind}")
        if member.type == "hardlink":
            original = _safe_relative_path(member.target)
            if self._types.get(original) != "file":
                raise Refused(f"lacks the file to which {_shorten(member.name)} is a hard link")
            if original == path:  # tar was given the same file twice
                return
        if existing_type in {"file", "fifo"}:
            os.unlink(real_path)  # as in tar, an appended member replaces the earlier one
        self._types[path] = kind
        match member.type:
            case "directory":
                self.directories[path] = replace(member, listing=b"")
                self._record_listing(path, member.listing)
                if existing_type is None:
                    os.mkdir(real_path, 0o700)
            case "symlink":
                self._symlinks[path] = member
            case "device":
                self.skipped[path] = (
                    f"contains a device: {_shorten(member.name)}. {_UNPACK_YOURSELF}"
                )
            case "hardlink":
                os.link(os.path.join(self.root, original), real_path)
            case "fifo":
                os.mkfifo(real_path, 0o600)
                _set_attributes(real_path, member)
            case "file":
                self._write(real_path, member)
                if os.path.basename(path).startswith("._") and _is_apple_double(real_path):
                    os.unlink(real_path)  # attributes that the tar of macOS adds to each file
                    del self._types[path]

    def _record_listing(self, path: str, listing: bytes) -> None:
        """Record the names that an incremental archive lists for the directory ``path``."""
        # "N" marks a file that is left out, and "D" a directory. A file with "Y" is only missing
        # if it was removed during the copy, or is a socket.
        for match in _LISTING_ENTRY.finditer(listing):
            if len(self._listed_is_directory) > MAX_ENTRIES:
                raise Refused(f"lists more than {MAX_ENTRIES:,} entries, which is the limit")
            listed_path = os.path.join(path, os.fsdecode(match["name"]))
            self._listed_is_directory[listed_path] = match["letter"] == b"D"

    def list_omitted(self) -> Iterator[tuple[str, bool]]:
        """Yield each path that is listed but has no member, and whether it is a directory."""
        for path, is_directory in self._listed_is_directory.items():
            if path not in self._types:
                yield path, is_directory

    def _make_parents(self, path: str) -> None:
        parent = os.path.dirname(path)
        existing_type = self._types.get(parent)
        if existing_type is None:
            self._make_parents(parent)
            self._budget.count_entry(parent)
            os.mkdir(os.path.join(self.root, parent), 0o700)
            self._types[parent] = "directory"
        elif existing_type != "directory":
            raise Refused(f"contains {_shorten(path)}, but {_shorten(parent)} is a {existing_type}")

    def _write(self, real_path: str, member: Member) -> None:
        with open(real_path, "xb") as file:
            for position, data in member.chunks:
                for start, end in _nonzero_ranges(data):
                    self._check_free_space(end - start)
                    file.seek(position + start)
                    file.write(data[start:end])
            file.truncate(member.size)
        _set_attributes(real_path, member)

    def _check_free_space(self, size: int) -> None:
        """Count bytes that are about to be written, and check the free space at intervals."""
        self._bytes_since_check += size
        if self._bytes_since_check >= RESERVE_BYTES // 4:
            self._bytes_since_check = 0
            if shutil.disk_usage(self.root).free < RESERVE_BYTES:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def finish(self) -> None:
        """Create the symbolic links that stay inside ``root``, and set the remaining attributes."""
        for path, member in list(self._symlinks.items()):
            target = os.path.normpath(os.path.join(os.path.dirname(path), member.target))
            # The target is absolute, or is above the root.
            if target.partition("/")[0] in {"", ".."}:
                self.skipped[path] = _describe_escaping_link(self._symlinks.pop(path))
            else:
                os.symlink(member.target, os.path.join(self.root, path))
        # Each link of a chain can stay inside, while the chain leads out. Without one link, the
        # others can resolve differently, so they are tested again.
        for path in self._find_escaping_links():
            os.unlink(os.path.join(self.root, path))
            self.skipped[path] = _describe_escaping_link(self._symlinks.pop(path))
        if still_escaping := self._find_escaping_links():
            raise Refused(_describe_escaping_link(self._symlinks[still_escaping[0]]))
        for path, member in self._symlinks.items():
            _set_attributes(os.path.join(self.root, path), member)
        for path, member in self.directories.items():
            _set_attributes(os.path.join(self.root, path), member)

    def _find_escaping_links(self) -> list[str]:
        resolved = {
            path: os.path.realpath(os.path.join(self.root, path)) for path in self._symlinks
        }
        return [
            path
            for path in resolved
            if os.path.commonpath([self.root, resolved[path]]) != self.root
        ]


def _safe_relative_path(name: str) -> str:
    """Normalize the path of a member. Raises :class:`Refused` if it leads out of the root."""
    parts = [part for part in name.split("/") if part not in {"", "."}]
    if name.startswith("/") or ".." in parts or "\0" in name:
        raise Refused(f"contains a path that leads out of it: {_shorten(name)}. {_UNPACK_YOURSELF}")
    if len(parts) > MAX_DEPTH:
        raise Refused(f"has more than {MAX_DEPTH} levels of directories, which is the limit")
    return "/".join(parts)


def _describe_escaping_link(link: Member) -> str:
    return (
        f"contains a link that leads out of it: {_shorten(link.name)} -> {_shorten(link.target)}. "
        "Ask for an archive with the files themselves (tar --dereference). "
        f"{_UNPACK_YOURSELF}"
    )


def _nonzero_ranges(data: bytes) -> Iterator[tuple[int, int]]:
    """Yield the ranges of ``data`` that must be written. Blocks of zeros become holes."""
    if _ZEROS.startswith(data):
        return
    zero_block = _ZEROS[:_BLOCK]
    start = 0
    for position in range(0, len(data), _BLOCK):
        if data.startswith(zero_block, position):
            if start < position:
                yield start, position
            start = position + _BLOCK
    if start < len(data):
        yield start, len(data)


def _set_attributes(real_path: str, member: Member) -> None:
    if member.type != "symlink":
        # The copy belongs to this user, who must be able to read and remove it.
        os.chmod(real_path, member.mode & 0o777 | (0o700 if member.type == "directory" else 0o400))
    os.utime(real_path, ns=(member.mtime_ns, member.mtime_ns), follow_symlinks=False)


def _is_apple_double(real_path: str) -> bool:
    with open(real_path, "rb") as file:
        return file.read(4) == _APPLE_DOUBLE


def _shorten(name: str) -> str:
    return name if len(name) <= 200 else f"{name[:200]}…"
