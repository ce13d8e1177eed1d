"""List a log directory as it was at one moment, even while a broker writes to it.

Files can appear, move or disappear between the listing of a directory and the reading of its
entries. Every directory is therefore listed again after its entries were read, until two lists
agree.

If a broker may be running, the files are opened immediately and remain open (*held*), so that
retention and compaction cannot remove their data. Each log is read only up to its size in the
listing. If a file refers to data in another file, the order of reading ensures that this data is
also read::

    journal, manifest        before every log, so that the logs contain all records of the
                             transactions that are committed in the journal
    __consumer_offsets       before the topics whose offsets were committed
    checkpoints, indexes     before the logs of the same directory
    start records            after these logs, so that they explain what retention has removed
    journal again            after every log, to check that no transaction was decided meanwhile

If the limit of open files is too low, the remaining files are read later by their names. But a
high-watermark checkpoint is then read at once, because a newer one would look like a loss.

A busy broker decides several transactions during a walk through all files, so a second walk would
fail that check too. Instead, the listing *catches up*. It takes only the sizes of the journal and
the active segments again, which fits between two writes to the journal. It reads a topic again only
if that has a new segment. Checkpoints may then be behind their logs, as they are after a crash.

If the listing cannot catch up in time, it may show a fault that does not exist. ``confirm`` deals
with that.

Source: docs/spec/README.md, decision 38.
"""

import errno
import os
import stat
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import filterfalse
from typing import Final

from cursus import layout
from cursus.catalogue.findings import Finding, finding
from cursus.evidence.fs.entry_findings import report_concurrent_change, report_unreadable
from cursus.evidence.fs.files import (
    DIRECTORY_FLAGS,
    FILE_FLAGS,
    entry_type,
    names_at,
    open_preserving_atime,
    status_of,
)
from cursus.formats.metadata.checkpoints import MAX_NUMBER_BYTES
from cursus.host.system import raise_descriptor_limit
from cursus.layout import FileKind, ParsedName
from cursus.replay.interfaces import Entry

#: Maximum depth of the listing. A broker creates nothing below depth 3.
MAX_DEPTH: Final = 16
#: Maximum time, in seconds, to catch up with a directory that keeps changing.
RETRY_SECONDS: Final = 2.0
#: Maximum number of times that one directory is listed again because it changes.
_MAX_RELISTINGS: Final = 20
#: Maximum number of tries in a row to measure all sizes between two writes to the journal.
_MAX_MEASUREMENTS: Final = 200
#: File descriptors that are reserved for other purposes, and the maximum number of files that are
#: held open.
_RESERVED_DESCRIPTORS: Final = 256
_MAX_HELD_FILES: Final = 1 << 18
#: These come and go several times a second, and nothing depends on them.
_CHECKPOINT_TEMPS: Final = {FileKind.HWM_TEMP, FileKind.PRODUCERS_TEMP, FileKind.START_RECORD_TEMP}


@dataclass(slots=True)
class Listing:
    """The result of a walk. :meth:`release` closes the descriptors that it holds.

    ``children`` contains the entries of each directory that could be listed. ``outdated`` has the
    names in the log directory at or below which something has changed during the walk. If it is
    empty, all entries show the directory at the same moment. ``contents`` has the bytes of the
    high-watermark checkpoints that could not be held.
    """

    entries: dict[str, Entry] = field(default_factory=dict)
    children: dict[str, list[Entry]] = field(default_factory=dict)
    findings: list[Finding] = field(default_factory=list)
    held_fds: dict[str, int] = field(default_factory=dict)
    outdated: set[str] = field(default_factory=set)
    contents: dict[str, bytes] = field(default_factory=dict)

    def add(self, other: Listing) -> None:
        """Add the results of a subdirectory."""
        self.entries.update(other.entries)
        self.children.update(other.children)
        self.findings += other.findings
        self.held_fds.update(other.held_fds)
        self.contents.update(other.contents)
        self.outdated |= other.outdated

    def remove_outdated(self) -> int:
        """Remove all that is at or below the outdated names. Return how many files were held."""
        outdated, self.outdated = self.outdated, set()

        def is_current(path: str) -> bool:
            return path.partition("/")[0] not in outdated

        self.entries = {path: it for path, it in self.entries.items() if is_current(path)}
        self.children = {path: it for path, it in self.children.items() if is_current(path)}
        self.findings = [it for it in self.findings if is_current(it.path)]
        self.contents = {path: it for path, it in self.contents.items() if is_current(path)}
        released = list(filterfalse(is_current, self.held_fds))
        for path in released:
            os.close(self.held_fds.pop(path))
        return len(released)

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
    walk = _Walk(hold)
    if topic is not None:
        return walk.list_single_topic(log_dir, topic)
    listing = walk.list_log_directory(log_dir)
    deadline = time.monotonic() + RETRY_SECONDS
    while listing.outdated:
        if time.monotonic() > deadline:
            # A listing that has not caught up can lack a segment. A walk at least keeps the order.
            listing.release()
            return _Walk(hold).list_log_directory(log_dir)
        walk.catch_up(log_dir, listing)
    return listing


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
        links=status.st_nlink,
    )


class _Walk:
    """A walk through the whole directory.

    ``free_slots`` is the number of additional files that can be held open. ``top`` is the path of
    the directory at which the walk begins.
    """

    def __init__(self, hold: bool) -> None:
        self._may_change = hold
        self.free_slots = _count_free_slots() if hold else 0
        self.top: tuple[str, ...] = ()

    def list_log_directory(self, log_dir: int) -> Listing:
        """List a whole log directory."""
        listing = self._read_entries(log_dir, (), names_at(log_dir))
        listing.outdated |= _find_changes_in_root(log_dir, listing)
        if _has_changed(log_dir, listing.entries.get(layout.JOURNAL)):
            listing.outdated.add(layout.JOURNAL)
        return listing

    def catch_up(self, log_dir: int, listing: Listing) -> None:
        """Bring ``listing`` to the present moment. It stays ``outdated`` if that has failed."""
        names = list(listing.outdated)
        self.free_slots += listing.remove_outdated()
        listing.add(self._read_entries(log_dir, (), names))
        listing.outdated |= _update_sizes(log_dir, listing)
        # What is absent now was also absent at the moment of the sizes.
        listing.outdated |= _find_changes_in_root(log_dir, listing)
        listing.outdated.update(_find_topics_with_new_logs(log_dir, listing))
        listing.children = {path: [] for path in listing.children}
        for path, entry in listing.entries.items():
            listing.children.setdefault(path.rpartition("/")[0], []).append(entry)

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
            return Listing(findings=[changed], outdated={parts[0]})
        except OSError as error:
            return Listing(findings=[_report_unlistable(parts, error)])
        try:
            names = names_at(fd)
            for _ in range(_MAX_RELISTINGS):
                listing = self._read_entries(fd, parts, names)
                before, names = names, names_at(fd)
                differing = set(before).symmetric_difference(names)
                kinds = {layout.classify((*parts, it), directory=False).kind for it in differing}
                if kinds <= _CHECKPOINT_TEMPS:
                    return listing
                self.free_slots += len(listing.held_fds)
                listing.release()
            listing = self._read_entries(fd, parts, names)
            listing.outdated.add(parts[0])
        except OSError as error:
            self.free_slots += len(listing.held_fds)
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
        if self._may_change:
            entries.sort(key=_reading_order)
        children = listing.children[path] = []
        for entry in entries:
            if entry.type == "directory":
                inner = (*parts, entry.path.removeprefix(prefix))
                if len(inner) < MAX_DEPTH:
                    listing.add(self._list_directory(fd, inner))
                    # In a copy, a directory that is older than its files looks like a race.
                    if status := _stat_again(fd, entry, inner[-1]):
                        entry = _make_entry(entry.path, entry, status)
                else:
                    text = f"directory at depth {MAX_DEPTH}; not examined further"
                    listing.findings.append(finding("unknown_file", entry.path, message=text))
            elif self._may_change and entry.type == "file":
                try:
                    if self.free_slots:
                        entry = self._hold_open(fd, entry, prefix, listing)
                    if entry.path not in listing.held_fds:
                        entry = _take_without_holding(fd, entry, prefix, listing)
                except FileNotFoundError:
                    continue  # removed after it was listed; the next listing will show this
            listing.entries[entry.path] = entry
            children.append(entry)
        return listing

    def _hold_open(self, directory: int, entry: Entry, prefix: str, listing: Listing) -> Entry:
        """Open a file and keep it open. Return its entry. Raises ``FileNotFoundError``."""
        try:
            fd = open_preserving_atime(entry.path.removeprefix(prefix), FILE_FLAGS, directory)
        except FileNotFoundError:
            raise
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


def _take_without_holding(directory: int, entry: Entry, prefix: str, listing: Listing) -> Entry:
    """Read a high watermark, or measure a log, at its turn in the order. Return its entry."""
    name = entry.path.removeprefix(prefix)
    if entry.kind is FileKind.SEGMENT_LOG and (status := _stat_again(directory, entry, name)):
        return _make_entry(entry.path, entry, status)
    if entry.kind is FileKind.HWM:
        with suppress(OSError):  # the error is reported when the file is read
            fd = open_preserving_atime(name, FILE_FLAGS, directory)
            try:
                listing.contents[entry.path] = os.pread(fd, MAX_NUMBER_BYTES + 1, 0)
            finally:
                os.close(fd)
    return entry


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
    # Within a topic: directories, then other files, then logs, then start records.
    if entry.type == "directory":
        return 0
    return {FileKind.SEGMENT_LOG: 2, FileKind.START_RECORD: 3}.get(entry.kind, 1)


def _stat_again(directory: int, entry: Entry, path: str) -> os.stat_result | None:
    """Return the present status of the ``entry`` at ``path``, unless it was removed or replaced."""
    try:
        status = status_of(path, dir_fd=directory)
    except OSError:
        return None
    return status if (status.st_dev, status.st_ino) == (entry.dev, entry.ino) else None


def _has_changed(log_dir: int, entry: Entry | None) -> bool:
    """Was a listed file replaced, or has it another size?"""
    if entry is None:
        return False
    status = _stat_again(log_dir, entry, entry.path)
    return status is None or status.st_size != entry.size


def _find_changes_in_root(log_dir: int, listing: Listing) -> set[str]:
    """Return the names that are new or gone, and the manifest if it was replaced."""
    unreadable = (it.path for it in listing.findings if it.code == "file_unreadable")
    listed = {path for path in (*listing.entries, *unreadable) if "/" not in path}
    changed = listed.symmetric_difference(names_at(log_dir))
    if _has_changed(log_dir, listing.entries.get(layout.MANIFEST)):
        changed.add(layout.MANIFEST)
    return changed


def _update_sizes(log_dir: int, listing: Listing) -> set[str]:
    """Give the journal and the active segments their sizes at one moment.

    Return the names in the log directory that must be read again.
    """
    checksums, logs = _select_active_files(listing)
    journal = [it for it in [listing.entries.get(layout.JOURNAL)] if it is not None]
    entries = (*checksums, *journal, *logs)
    held = [it.path for it in entries if it.path in listing.held_fds]
    sizes, is_quiet = _measure_between_writes(held, listing.held_fds)
    outdated = set() if is_quiet else {layout.JOURNAL}
    for entry in entries:
        if (status := _stat_again(log_dir, entry, entry.path)) is None:
            outdated.add(entry.path.partition("/")[0])
        elif (size := sizes.get(entry.path, status.st_size)) != entry.size:
            listing.entries[entry.path] = replace(_make_entry(entry.path, entry, status), size=size)
    return outdated


def _measure_between_writes(
    paths: Sequence[str], held_fds: Mapping[str, int]
) -> tuple[dict[str, int], bool]:
    """Return the sizes of held files, and whether the journal was the same before and after."""
    journal = [held_fds[layout.JOURNAL]] if layout.JOURNAL in held_fds else []
    fds = (*journal, *(held_fds[path] for path in paths), *journal)
    for _ in range(_MAX_MEASUREMENTS):
        try:
            # The pause between two writes is short, and ``lseek`` is much faster than ``fstat``.
            sizes = [os.lseek(fd, 0, os.SEEK_END) for fd in fds]
        except OSError:  # on a network share, another machine has deleted a file
            return {}, False
        if is_quiet := not journal or sizes[0] == sizes[-1]:
            break
    return dict(zip(paths, sizes[len(journal) :], strict=False)), is_quiet


def _select_active_files(listing: Listing) -> tuple[Sequence[Entry], Sequence[Entry]]:
    """Return the checksum files and the logs of the active segments, in the order of reading."""
    active: dict[tuple[str, int], Entry] = {}
    for entry in listing.entries.values():
        if entry.kind is FileKind.SEGMENT_LOG and entry.type == "file":
            key = entry.topic or "", entry.partition or 0
            if key not in active or entry.path > active[key].path:  # base offsets are zero-padded
                active[key] = entry
    paths = (
        layout.topic_file(topic, layout.segment_checksums(partition, log.base or 0))
        for (topic, partition), log in active.items()
    )
    checksums = [listing.entries[path] for path in paths if path in listing.entries]
    return checksums, sorted(active.values(), key=lambda it: it.topic != layout.INTERNAL_TOPIC)


def _find_topics_with_new_logs(log_dir: int, listing: Listing) -> Iterator[str]:
    """Yield the topics that have a log which the listing lacks."""
    for topic in [path for path in listing.children if path and "/" not in path]:
        try:
            fd = open_preserving_atime(topic, DIRECTORY_FLAGS, log_dir)
            try:
                paths = [layout.topic_file(topic, name) for name in names_at(fd)]
            finally:
                os.close(fd)
        except OSError:
            yield topic
        else:
            if any(map(layout.is_log_name, filterfalse(listing.entries.__contains__, paths))):
                yield topic


def _count_free_slots() -> int:
    """Return the number of files that can be held open.

    The function also raises the soft limit of the process for open files.
    """
    return max(raise_descriptor_limit(_MAX_HELD_FILES) - _RESERVED_DESCRIPTORS, 0)
