"""Show a log directory as it would be if some bytes of its logs were replaced. Nothing is written.

The startup check of such a view tells what a change would cure, before anybody makes it.
"""

import os
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from typing import NamedTuple, Self

from cursus.catalogue.findings import Finding
from cursus.evidence.scan.vectorized import scan_segment
from cursus.formats.segment.offset_index import IndexPrefix
from cursus.replay.interfaces import Entry, Evidence, OpenSource, SegmentRef, SegmentScan, Visit


class Patch(NamedTuple):
    """The log has at ``position`` the ``length`` bytes that ``source`` has at ``start``.

    ``source`` is either these bytes, or another directory with a log of the same path.
    """

    position: int
    length: int
    source: Evidence | bytes
    start: int = 0

    @property
    def end(self) -> int:
        """The position after the last new byte."""
        return self.position + self.length


class PatchedLog(NamedTuple):
    """A log as it would be listed, and its ``patches`` by position. It need not exist yet."""

    entry: Entry
    patches: Sequence[Patch]


class PatchedView:
    """An ``Evidence`` that shows the patched logs in place of the real ones."""

    def __init__(self, real: Evidence, logs: Iterable[PatchedLog]) -> None:
        self._real, self._logs = real, {it.entry.path: it for it in logs}
        self.log_dir, self.in_use = real.log_dir, real.in_use
        self.entries = self._merge(real.entries, self._logs.values())
        self._children = {
            topic: self._merge(
                real.children(topic), (it for it in self._logs.values() if it.entry.topic == topic)
            )
            for topic in {it.entry.topic or "" for it in self._logs.values()}
        }

    @staticmethod
    def _merge(entries: Iterable[Entry], logs: Iterable[PatchedLog]) -> list[Entry]:
        by_path = {it.path: it for it in (*entries, *(log.entry for log in logs))}
        return sorted(by_path.values(), key=lambda it: os.fsencode(it.path))

    @property
    def walk_findings(self) -> Sequence[Finding]:
        """Those of the real directory."""
        return self._real.walk_findings

    def get(self, path: str) -> Entry | None:
        """Return the entry at this path, or ``None``."""
        return self._logs[path].entry if path in self._logs else self._real.get(path)

    def children(self, directory: str) -> Sequence[Entry]:
        """Return the entries directly below ``directory``."""
        return self._children.get(directory) or self._real.children(directory)

    def open(self, path: str) -> OpenSource:
        """Open a file. Raises ``UnreadableError``."""
        if path in self._logs:
            return _PatchedFile(self._real, self._logs[path])
        return self._real.open(path)

    def read(self, path: str, limit: int) -> bytes:
        """Return at most ``limit`` + 1 bytes of a file. Raises ``OSError``."""
        if path not in self._logs:
            return self._real.read(path, limit)
        with self.open(path) as source:
            return source.pread(limit + 1, 0)

    def prefetch(self, segments: Iterable[Entry]) -> None:
        """Announce the segments that are scanned next."""
        self._real.prefetch([it for it in segments if it.path not in self._logs])

    def scan(
        self,
        segment: SegmentRef,
        visit: Visit | None = None,
        index: IndexPrefix | None = None,
        *,
        resume_from: SegmentScan | None = None,
    ) -> SegmentScan:
        """Scan one segment. Raises ``UnreadableError`` if a patched one cannot be opened."""
        if segment.path not in self._logs:
            return self._real.scan(segment, visit, index, resume_from=resume_from)
        with self.open(segment.path) as source:
            return scan_segment(source, segment, visit, index, resume_from=resume_from)


class _PatchedFile:
    """Reads a patched log. The replaced bytes are never read, so they can be in a bad block."""

    def __init__(self, real: Evidence, log: PatchedLog) -> None:
        self.size, self._patches, self._real = log.entry.size, log.patches, real
        path = log.entry.path
        sources = {real, *(it.source for it in log.patches)}
        with ExitStack() as stack:
            self._files = {
                it: stack.enter_context(it.open(path))
                for it in sources
                if not isinstance(it, bytes) and it.get(path)
            }
            self._stack = stack.pop_all()

    def _find_piece(self, position: int) -> Patch:
        """Return the patch at ``position``, or else the real bytes up to the next one."""
        following = bisect_right(self._patches, position, key=lambda it: it.position)
        if following and position < self._patches[following - 1].end:
            return self._patches[following - 1]
        end = self._patches[following].position if following < len(self._patches) else self.size
        return Patch(position, end - position, self._real, position)

    def pread_into(self, buffer: memoryview, position: int) -> int:
        filled, wanted = 0, min(len(buffer), self.size - position)
        while filled < wanted:
            piece = self._find_piece(position + filled)
            start = piece.start + position + filled - piece.position
            part = buffer[filled : min(wanted, piece.end - position)]
            if isinstance(piece.source, bytes):
                part[:], count = piece.source[start : start + len(part)], len(part)
            else:
                try:
                    count = self._files[piece.source].pread_into(part, start)
                except OSError:
                    if not filled:
                        raise
                    break  # as the kernel does, return the bytes before the error
            if not count:
                break
            filled += count
        return filled

    def pread(self, length: int, position: int) -> bytes:
        buffer = memoryview(bytearray(max(min(length, self.size - position), 0)))
        return bytes(buffer[: self.pread_into(buffer, position)])

    def data_from(self, position: int) -> int:
        piece = self._find_piece(position)
        if piece.source is not self._real or self._real not in self._files:
            return position
        return min(self._files[self._real].data_from(position), piece.end)

    def written_size(self) -> int:
        measure = getattr(self._files.get(self._real), "written_size", lambda: self.size)
        return min(max(int(measure()), self._patches[-1].end), self.size)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        self._stack.close()
