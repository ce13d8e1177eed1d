"""Let the crash harness run the real startup check on an in-memory directory tree.

Names are classified by ``cursus.layout``, entries and what their names say come
from ``cursus.evidence.directory``, segments are scanned by the one scan. Only the
system calls are missing: no entry is unreadable here and nothing changes while
it is read. ``test_memory_file_system.py`` compares the plan over a tree in
memory with the plan over the same tree on disk.
"""

import errno
import os
from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache
from typing import Self

from support.sources import ByteSourceBase

from campaigns.crash.memory import ROOT, Leaf, Tree
from cursus import layout
from cursus.catalogue.findings import Finding
from cursus.evidence.fs.entry_findings import report_unreadable, report_unusual_entries
from cursus.evidence.scan.vectorized import scan_segment
from cursus.formats.segment.offset_index import IndexPrefix
from cursus.replay.interfaces import (
    Entry,
    RecordBatch,
    SegmentRef,
    SegmentScan,
    UnreadableError,
)
from cursus.storage.disk.durable import DIRECTORY_MODE


@lru_cache(maxsize=65536)
def _name(path: str, directory: bool) -> layout.ParsedName:
    return layout.classify(tuple(path.split("/")), directory=directory)


class Bytes(ByteSourceBase):
    """Bytes as an open file."""

    __slots__ = ("_data", "size")

    def __init__(self, data: bytes) -> None:
        self._data = data
        self.size = len(data)

    def pread(self, length: int, position: int) -> bytes:
        return self._data[position : position + length]

    def close(self) -> None:
        """Nothing is held."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()


class MemoryEvidence:
    """A tree in memory (fits ``cursus.replay.interfaces.Evidence``)."""

    def __init__(self, tree: Tree, *, log_dir: str = ROOT, in_use: bool | None = False) -> None:
        self.log_dir = log_dir
        self.in_use = in_use
        self._tree = tree
        self._by_path: dict[str, Entry] = {}
        self._children: dict[str, list[Entry]] = {"": []}
        for path in sorted(tree, key=os.fsencode):
            leaf = tree[path]
            name = _name(path, leaf is None)
            self._by_path[path] = entry = Entry(
                path,
                name.kind,
                type="directory" if leaf is None else "file",
                size=0 if leaf is None else len(leaf.data),
                mtime_ns=0 if leaf is None else leaf.mtime_ns,
                ctime_ns=0,
                mode=DIRECTORY_MODE if leaf is None else leaf.mode,
                dev=0,
                ino=0,
                topic=name.topic,
                partition=name.partition,
                base=name.base,
                number=name.number,
            )
            if leaf is None:
                self._children.setdefault(path, [])
            self._children[path.rpartition("/")[0]].append(entry)
        self.entries: Sequence[Entry] = list(self._by_path.values())
        self.walk_findings: Sequence[Finding] = tuple(report_unusual_entries(self._by_path, in_use))

    def get(self, path: str) -> Entry | None:
        return self._by_path.get(path)

    def children(self, directory: str) -> Sequence[Entry]:
        return self._children.get(directory, [])

    def open(self, path: str) -> Bytes:
        leaf = self._tree.get(path)
        if not isinstance(leaf, Leaf):
            code = errno.ENOENT if path not in self._tree else errno.EINVAL
            error = OSError(code, os.strerror(code))
            raise UnreadableError(str(error), report_unreadable(path, error))
        return Bytes(leaf.data)

    def read(self, path: str, limit: int) -> bytes:
        return self.open(path).pread(limit + 1, 0)

    def prefetch(self, segments: Iterable[Entry]) -> None:
        """Everything is in memory."""

    def scan(
        self,
        segment: SegmentRef,
        visit: Callable[[RecordBatch], None] | None = None,
        index: IndexPrefix | None = None,
        *,
        resume_from: SegmentScan | None = None,
    ) -> SegmentScan:
        return scan_segment(self.open(segment.path), segment, visit, index, resume_from=resume_from)

    def close(self) -> None:
        """Nothing is held."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()
