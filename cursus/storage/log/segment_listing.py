"""Find the files of a segment whose names do not follow from its base offset alone.

All partitions of a topic share one directory, and writes wait while segments are removed. So a pass
over many segments lists the directory once, and parses only the names that it may remove. A base
offset has a fixed width in a name, which lets a binary search find them.
"""

from bisect import bisect_left
from collections.abc import Iterable

from cursus import layout
from cursus.layout import FileKind, ParsedName
from cursus.storage.disk.durable import FileSystem
from cursus.storage.log.segment_files import PartitionPaths


class SegmentListing:
    """The files of a partition at the time of the first search, which can raise ``OSError``."""

    def __init__(self, fs: FileSystem, paths: PartitionPaths) -> None:
        self._fs = fs
        self._paths = paths
        self._names: list[str] | None = None

    def find_markers(self, base: int) -> dict[str, int | None]:
        """Return the path of each compaction marker of a segment, with the size in its name."""
        log = layout.segment_log(self._paths.partition, base)
        return {
            self._paths.file(name): file.number
            for name in self._find_with_suffix(log)
            if (file := self._classify(name)).kind is FileKind.COMPACTION_MARKER
        }

    def find_temporaries(self, base: int) -> list[str]:
        """Return the paths that an unfinished compaction of a segment has left."""
        log = layout.segment_log(self._paths.partition, base)
        names = self._find_with_suffix(log.rpartition(".")[0])
        suffix = layout.compacting_file_name("")
        return [self._paths.file(name) for name in names if name.endswith(suffix)]

    def find_index_bases(self, start: int, end: int, known: Iterable[int] = ()) -> list[int]:
        """Return the bases of the indexes from ``start`` to before ``end``, if not ``known``."""
        low, high = (layout.segment_index(self._paths.partition, base) for base in (start, end))
        skipped = {layout.segment_index(self._paths.partition, base) for base in known}
        suffix = low[low.rindex(".") :]
        names = (it for it in self._find_between(low, high) if it.endswith(suffix))
        files = (self._classify(it) for it in names if it not in skipped)
        return [it.base or 0 for it in files if it.kind is FileKind.SEGMENT_INDEX]

    def find_lost_bases(self, start: int, end: int) -> set[int]:
        """Return the bases that have an index or had records, in a range without any segment."""
        low, high = (layout.segment_index(self._paths.partition, base) for base in (start, end))
        files = [self._classify(name) for name in self._find_between(low, high)]
        markers = [it for it in files if it.kind is FileKind.COMPACTION_MARKER]
        emptied = {it.base for it in markers if it.number == 0}
        bases = {it.base or 0 for it in markers if it.base not in emptied}
        return bases.union(self.find_index_bases(start, end))

    def _find_with_suffix(self, name: str) -> list[str]:
        return self._find_between(f"{name}.", f"{name}/")  # "/" is the character after "."

    def _find_between(self, low: str, high: str) -> list[str]:
        if self._names is None:
            self._names = sorted(self._fs.list_directory(self._paths.directory))
        return self._names[bisect_left(self._names, low) : bisect_left(self._names, high)]

    def _classify(self, name: str) -> ParsedName:
        return layout.classify((self._paths.topic, name), directory=False)
