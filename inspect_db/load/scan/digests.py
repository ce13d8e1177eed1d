"""Compute digests of files, block by block, while a scan reads them.

A build stores the digests, so that updates and readers of records can tell whether bytes have
changed. A *hole* is an unallocated range of a sparse file, which is hashed without being read.

Each block is 1 MiB. The digest of a file is computed from the digests of its blocks, so that only
the new part of a growing file has to be read.
"""

import hashlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from cursus.evidence.directory import LogDirectory
from cursus.evidence.fs.files import EvidenceFile
from cursus.evidence.fs.read_buffer import OnBytes, OnHole
from cursus.formats.segment.offset_index import IndexPrefix
from cursus.replay.interfaces import Entry, RecordBatch, SegmentRef, SegmentScan

BLOCK_BYTES: Final = 1 << 20
_ZEROS: Final = bytes(BLOCK_BYTES)
_ZERO_BLOCK_DIGEST: Final = hashlib.sha256(_ZEROS).digest()


@dataclass(slots=True)
class Blocks:
    """The SHA-256 digest of each 1 MiB block of a file.

    ``file_digest`` is the SHA-256 digest of the whole file, if requested.
    """

    size: int
    digests: list[bytes]
    file_digest: bytes | None = None

    @property
    def content(self) -> bytes:
        """A digest of the file that is computed from the digests of its blocks."""
        return hashlib.sha256(b"".join(self.digests)).digest()[:16]

    def rows(self, path: str) -> Iterator[dict[str, object]]:
        """The rows of this file for the table ``_file_blocks``."""
        for block, digest in enumerate(self.digests):
            position = block * BLOCK_BYTES
            yield {
                "file_id": path,
                "block": block,
                "position": position,
                "length": min(BLOCK_BYTES, self.size - position),
                "sha256": digest,
            }


class BlockDigester:
    """Computes the digest of each block while a file is read."""

    def __init__(self, *, whole: bool, known_digests: Sequence[bytes] = ()) -> None:
        """``known_digests`` contains the digests of the first blocks, which need not be read again.

        If ``whole`` is set, ``known_digests`` is ignored, because all bytes must be read.
        """
        self._block = hashlib.sha256()
        self._whole = hashlib.sha256() if whole else None
        self._digests: list[bytes] = [] if whole else list(known_digests)
        self.position = BLOCK_BYTES * len(self._digests)

    @property
    def hashes_whole_file(self) -> bool:
        """Is the SHA-256 of the whole file computed? Then every zero of a hole must be hashed."""
        return self._whole is not None

    def update(self, data: bytes | memoryview) -> None:
        """Add the next bytes."""
        view = memoryview(data)
        if self._whole is not None:
            self._whole.update(view)
        start = 0
        while start < len(view):
            remaining = BLOCK_BYTES - self.position % BLOCK_BYTES
            part = view[start : start + remaining]
            self._block.update(part)
            self.position += len(part)
            start += len(part)
            if self.position % BLOCK_BYTES == 0:
                self._digests.append(self._block.digest())
                self._block = hashlib.sha256()

    def add_zeros(self, length: int) -> None:
        """Add the bytes of a hole, which all have the value 0."""
        if self._whole is None:
            # Complete the current block. Whole blocks of zeros then need no hashing.
            head = min(length, -self.position % BLOCK_BYTES)
            self.update(_ZEROS[:head])
            blocks, length = divmod(length - head, BLOCK_BYTES)
            self._digests += [_ZERO_BLOCK_DIGEST] * blocks
            self.position += blocks * BLOCK_BYTES
        while length:
            part = min(length, BLOCK_BYTES)
            self.update(_ZEROS[:part])
            length -= part

    def prefix_digests(self) -> tuple[bytes, ...]:
        """The digests of all bytes up to ``position``. A later scan compares them with the file."""
        return (*self._digests, self._block.digest())

    def close(self) -> Blocks:
        """Return the digests. Call this method after you have added all bytes."""
        digests = list(self._digests)
        if self.position % BLOCK_BYTES:
            digests.append(self._block.digest())
        return Blocks(self.position, digests, self._whole.digest() if self._whole else None)


class DigestingDirectory(LogDirectory):
    """A log directory whose scans also compute digests.

    Callers of ``scan`` know only the interface of ``LogDirectory``, so digests pass through
    attributes: the loader sets ``known_digests`` before a scan, and reads ``blocks`` after it.

    For example, a segment had 2.5 MiB at the last scan, and has grown. The digests of its first two
    blocks are reused. The half block is read again, because a finished SHA-256 cannot be continued,
    and must match its known digest. The scan then supplies the new bytes.
    """

    # Whether to compute the SHA-256 of each whole file too.
    hashes: bool = False
    #: Digests of the bytes that the next scan skips, if it continues an earlier scan.
    known_digests: Sequence[bytes] = ()
    blocks: Blocks | None = None

    def scan(
        self,
        segment: SegmentRef,
        visit: Callable[[RecordBatch], object] | None = None,
        index: IndexPrefix | None = None,
        *,
        on_bytes: OnBytes | None = None,
        on_hole: OnHole | None = None,
        resume_from: SegmentScan | None = None,
    ) -> SegmentScan:
        """Scan a segment, and store its digests in ``blocks``.

        ``blocks`` is ``None`` if the segment could not be read completely, or if the bytes that
        were read again have changed since the scan ``resume_from``.
        """
        self.blocks = None
        known_digests = self.known_digests if resume_from is not None else ()
        # The last known digest is that of an incomplete block, which is read again.
        digester = BlockDigester(whole=self.hashes, known_digests=known_digests[:-1])
        prefix_matches = resume_from is None or self._hash_prefix(
            segment.path, resume_from.end_position, digester, known_digests
        )

        def hash_bytes(position: int, part: memoryview) -> None:
            digester.update(part)
            if on_bytes is not None:
                on_bytes(position, part)

        def hash_hole(position: int, length: int) -> None:
            digester.add_zeros(length)
            if on_hole is not None:
                on_hole(position, length)

        # Without a hole callback, the scan delivers holes as ordinary bytes.
        caller_accepts_holes = on_bytes is None or on_hole is not None
        hole_callback = hash_hole if caller_accepts_holes and not self.hashes else None
        scan = super().scan(
            segment,
            visit,
            index,
            on_bytes=hash_bytes,
            on_hole=hole_callback,
            resume_from=resume_from,
        )
        if prefix_matches and scan.end != "unreadable" and digester.position == segment.size:
            self.blocks = digester.close()
        return scan

    def _hash_prefix(
        self, path: str, end: int, digester: BlockDigester, known_digests: Sequence[bytes]
    ) -> bool:
        """Compute the digests of the bytes before the start of a scan.

        Return whether the digests match ``known_digests``.
        """
        try:
            with self.open(path) as source:
                was_read = digest_up_to(source, end, digester)
                return was_read and digester.prefix_digests() == tuple(known_digests)
        except OSError:
            return False


def digest_up_to(source: EvidenceFile, end: int, digester: BlockDigester) -> bool:
    """Compute the digests of a file up to byte ``end``. Return False if the file is shorter.

    Raises ``OSError``.
    """
    # Both methods return the end of a hole. The first skips holes only in offset indexes, and the
    # second also very long ones in other files. If every zero must be hashed anyway, reading those
    # holes costs little more.
    skip_hole = source.skip_hole_for_copy if digester.hashes_whole_file else source.data_from
    while digester.position < end:
        hole = min(skip_hole(digester.position), end) - digester.position
        if hole:
            digester.add_zeros(hole)
            continue
        data = source.pread(min(BLOCK_BYTES, end - digester.position), digester.position)
        if not data:
            return False
        digester.update(data)
    return True


def read_blocks(evidence: LogDirectory, entry: Entry, *, whole: bool) -> Blocks | None:
    """Compute the digests of a file. Return ``None`` if the file is unreadable."""
    digester = BlockDigester(whole=whole)
    try:
        with evidence.open(entry.path) as source:
            digest_up_to(source, source.size, digester)
    except OSError:
        return None
    return digester.close()
