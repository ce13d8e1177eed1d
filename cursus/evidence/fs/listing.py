"""List a log directory as it was at one moment, even while a broker writes to it.

Files can appear, move or disappear between the listing of a directory and the reading of its
entries. Every directory is therefore listed again after its entries were read, until two lists
agree. The log directory itself is checked last, so that the manifest, the journal and the topic
names match everything that was read.

If a broker may be running, the files are opened immediately and remain open (*held*), so that
retention and compaction cannot remove their data. Each log is read only up to its size in the
listing. If a file refers to data in another file, the order of reading ensures that this data is
also read::

    journal, manifest        before every log, so that the logs contain all records of the
                             transactions that are committed in the journal
    __consumer_offsets       before the topics whose offsets were committed
    checkpoints, indexes     before the logs of the same directory
    journal again            after every log, to check that no transaction was decided meanwhile

Source: docs/spec/README.md, decision 38.
"""

from __future__ import annotations

import errno
import os
import stat
import time
from dataclasses import dataclass, field
from typing import Final

from cursus import layout
from cursus.evidence.fs.entry_findings import report_concurrent_change, report_unreadable
from cursus.evidence.fs.files import (
    DIRECTORY_FLAGS,
    FILE_FLAGS,
    entry_type,
    names_at,
    open_preserving_atime,
    status_of,
)
from cursus.findings import Finding, finding
from cursus.layout import FileKind, ParsedName
from cursus.replay.interfaces import Entry
from cursus.system import raise_descriptor_limit

#: Maximum depth of the listing. A broker creates nothing below depth 3.
MAX_DEPTH: Final = 16
#: Maximum time, in seconds, to keep repeating the listing while the directory is changing.
RETRY_SECONDS: Final = 1.0
#: Maximum number of times that one directory is listed again because it changes.
_MAX_RELISTINGS: Final = 20
#: File descriptors that are reserved for other purposes, and the maximum number of files that are
#: held open.
_RESERVED_DESCRIPTORS: Final = 256
_MAX_HELD_FILES: Final = 1 << 18


@dataclass(slots=True)
class Listing:
    """The result of a walk. :meth:`release` closes the descriptors that it holds.

    ``children`` contains the entries of each directory that could be listed. It ``is_consistent``
    if all entries show the directory at the same moment.
    """

    entries: dict[str, Entry] = field(default_factory=dict)
    children: dict[str, list[Entry]] = field(default_factory=dict)
    findings: list[Finding] = field(default_factory=list)
    held_fds: dict[str, int] = field(default_factory=dict)
    is_consistent: bool = True

    def add(self, other: Listing) -> None:
        """Add the results of a subdirectory."""
        self.entries.update(other.entries)
        self.children.update(other.children)
        self.findings += other.findings
        self.held_fds.update(other.held_fds)
        self.is_consistent &= other.is_consistent

    def release(self) -> None:
        """Close the held files. You can call this twice."""
        while self.held_fds:
            _, fd = self.held_fds.popitem()
            os.close(fd)


def take_listing(log_dir: int, *, hold: bool, topic: str | None = None) -> Listing:
    """List everything below the open directory ``log_dir``.

    Set ``hold`` if a broker may be writing. The files then remain open. With ``topic``, the open
    directory is listed as the directory of this topic. Raises ``OSError`` if ``log_dir`` itself
    cannot be listed.
    """
    deadline = time.monotonic() + RETRY_SECONDS
    while True:
        walk = _Walk(hold)
        listing = (
            walk.list_log_directory(log_dir)
            if topic is None
            else walk.list_single_topic(log_dir, topic)
        )
        if listing.is_consistent or time.monotonic() > deadline:
            return listing
        listing.release()


def _make_entry(path: str, name: ParsedName | Entry, status: os.stat_result) -> Entry:
    """Create the entry at ``path`` from its ``name`` and its ``lstat`` result."""
    return Entry(
        path=path,
        kind=name.kind,
        type=entry_type(status.st_mode),
        size=status.st_size,
        mtime_ns=status.st_mtime_ns,
        ctime_ns=status.st_ctime_ns,
        mode=stat.S_IMODE(status.st_mode),
        dev=status.st_dev,
        ino=status.st_ino,
        topic=name.topic,
        partition=name.partition,
        base=name.base,
        number=name.number,
    )


class _Walk:
    """A walk through the whole directory.

    ``free_slots`` is the number of additional files that can be held open. ``top`` is the path of
    the directory at which the walk begins.
    """

    def __init__(self, hold: bool) -> None:
        self.free_slots = _count_free_slots() if hold else 0
        self.top: tuple[str, ...] = ()

    def list_log_directory(self, log_dir: int) -> Listing:
        """List a whole log directory. The result is not consistent if it changed meanwhile."""
        names = names_at(log_dir)
        listing = self._read_entries(log_dir, (), names)
        if set(names_at(log_dir)) != set(names) or not _are_root_files_unchanged(log_dir, listing):
            listing.is_consistent = False
        return listing

    def list_single_topic(self, fd: int, name: str) -> Listing:
        """List the directory of one topic, as if it were alone in a log directory."""
        self.top = (name,)
        listing = self._list_directory(fd, self.top)
        entry = _make_entry(name, layout.classify((name,), directory=True), os.fstat(fd))
        listing.entries[name], listing.children[""] = entry, [entry]
        return listing

    def _list_directory(self, parent: int, parts: tuple[str, ...]) -> Listing:
        """List a subdirectory until its names stop changing. ``parts`` is its split path."""
        path = "/".join(parts)
        listing = Listing()
        try:
            fd = open_preserving_atime(
                "." if parts == self.top else parts[-1], DIRECTORY_FLAGS, parent
            )
        except FileNotFoundError:
            changed = report_concurrent_change(path, "removed")
            return Listing(findings=[changed], is_consistent=False)
        except OSError as error:
            return Listing(findings=[_report_unlistable(parts, error)])
        try:
            names = names_at(fd)
            for _ in range(_MAX_RELISTINGS):
                listing = self._read_entries(fd, parts, names)
                before, names = names, names_at(fd)
                if set(before) == set(names):
                    return listing
                listing.release()
            listing = self._read_entries(fd, parts, names)
            listing.is_consistent = False
        except OSError as error:
            listing.release()
            return Listing(findings=[_report_unlistable(parts, error)])
        finally:
            os.close(fd)
        return listing

    def _read_entries(self, fd: int, parts: tuple[str, ...], names: list[str]) -> Listing:
        """Read the entries of a directory and everything below it."""
        path = "/".join(parts)
        prefix = f"{path}/" if path else ""
        listing = Listing()
        entries: list[Entry] = []
        for name in names:
            entry = _stat_entry(fd, prefix + name, (*parts, name), listing)
            if entry is not None:
                entries.append(entry)
        # Only held files are frozen by the walk, so only then does the order matter.
        if self.free_slots:
            entries.sort(key=_reading_order)
        children = listing.children[path] = []
        for entry in entries:
            if entry.type == "directory":
                inner = (*parts, entry.path.removeprefix(prefix))
                if len(inner) < MAX_DEPTH:
                    listing.add(self._list_directory(fd, inner))
                else:
                    text = f"directory at depth {MAX_DEPTH}; not examined further"
                    listing.findings.append(finding("unknown_file", entry.path, message=text))
            elif self.free_slots and entry.type == "file":
                entry = self._hold_open(fd, entry, prefix, listing)
            listing.entries[entry.path] = entry
            children.append(entry)
        return listing

    def _hold_open(self, directory: int, entry: Entry, prefix: str, listing: Listing) -> Entry:
        """Open a file and keep it open. Return its entry."""
        try:
            fd = open_preserving_atime(entry.path.removeprefix(prefix), FILE_FLAGS, directory)
        except OSError as error:
            if error.errno in {errno.EMFILE, errno.ENFILE}:
                self.free_slots = 0
            return entry  # the error is reported when the file is read
        status = os.fstat(fd)
        if not stat.S_ISREG(status.st_mode):
            os.close(fd)
            return entry
        self.free_slots -= 1
        listing.held_fds[entry.path] = fd
        return _make_entry(entry.path, entry, status)


def _stat_entry(
    directory: int, path: str, parts: tuple[str, ...], listing: Listing
) -> Entry | None:
    try:
        status = status_of(parts[-1], dir_fd=directory)
    except FileNotFoundError:
        return None  # removed after it was listed; the next listing will show this
    except OSError as error:
        listing.findings.append(report_unreadable(path, error))
        return None
    return _make_entry(path, layout.classify(parts, directory=stat.S_ISDIR(status.st_mode)), status)


def _report_unlistable(parts: tuple[str, ...], error: OSError) -> Finding:
    return report_unreadable("/".join(parts), error, layout.classify(parts, directory=True).kind)


def _reading_order(entry: Entry) -> int:
    """Return the rank of an entry in the reading order that the module docstring describes."""
    if "/" not in entry.path:  # files, then ``__consumer_offsets``, then the other topics
        if entry.type != "directory":
            return 0
        return 1 if entry.path == layout.INTERNAL_TOPIC else 2
    # Within a topic: directories, then other files, then logs.
    if entry.type == "directory":
        return 0
    return 2 if entry.kind is FileKind.SEGMENT_LOG else 1


def _are_root_files_unchanged(log_dir: int, listing: Listing) -> bool:
    """Are the manifest and the journal unchanged since the walk read them?"""
    for path in (layout.MANIFEST, layout.JOURNAL):
        entry = listing.entries.get(path)
        try:
            status = status_of(path, dir_fd=log_dir)
        except OSError:
            status = None
        if entry is None or status is None:
            if entry is not None or status is not None:
                return False
        elif (status.st_dev, status.st_ino, status.st_size) != (entry.dev, entry.ino, entry.size):
            return False
    return True


def _count_free_slots() -> int:
    """Return the number of files that can be held open.

    The function also raises the soft limit of the process for open files.
    """
    return max(raise_descriptor_limit(_MAX_HELD_FILES) - _RESERVED_DESCRIPTORS, 0)
