"""Compute the SHA-256 of the files of a log directory in several threads, for checksum lists.

``evidence`` gives read-only access to the log directory. A *hole* is a part of a sparse file that
reads as zeros and is not stored.
"""

import hashlib
import os
from collections import deque
from collections.abc import Generator, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from functools import lru_cache
from threading import Event
from typing import Final

from cursus import layout
from cursus.console import progress
from cursus.replay.interfaces import ByteSource, Evidence, OpenSource

_CHUNK_BYTES: Final = 1 << 20
_ZEROS: Final = memoryview(bytes(_CHUNK_BYTES))
#: Hashing a smaller file takes less time than waking a thread.
_MIN_THREAD_BYTES: Final = 1 << 18
_THREADS: Final = min(os.process_cpu_count() or 1, 4)

#: A digest, or why the file could not be read.
Digest = bytes | OSError


def zeros(count: int) -> Iterator[memoryview]:
    """Yield ``count`` zero bytes in pieces."""
    return (_ZEROS[: count - start] for start in range(0, count, _CHUNK_BYTES))


@lru_cache(maxsize=8)
def digest_of_hole(size: int) -> bytes:
    """Return the digest of ``size`` zero bytes.

    The result is cached, because most indexes of an idle broker are empty sparse files of one size.
    """
    digest = hashlib.sha256()
    for piece in zeros(size):
        digest.update(piece)
    return digest.digest()


def hash_files(evidence: Evidence, paths: Iterable[str]) -> Generator[tuple[str, Digest]]:
    """Yield each path with its digest, in order. Only a few files are read ahead.

    Close the generator, because a scan cannot fork while its threads exist.
    """
    pending: deque[tuple[str, Future[Digest]]] = deque()
    stop = Event()
    with ThreadPoolExecutor(_THREADS) as pool:
        try:
            for path in paths:
                pending.append((path, _start_hashing(pool, evidence, path, stop)))
                # Yield the oldest result if it is ready, or wait for it if too many are pending.
                while pending:
                    _, oldest = pending[0]
                    if not oldest.done() and len(pending) <= 8 * _THREADS:
                        break
                    yield _wait_for_digest(*pending.popleft())
            while pending:
                yield _wait_for_digest(*pending.popleft())
        finally:
            stop.set()


def _start_hashing(
    pool: ThreadPoolExecutor, evidence: Evidence, path: str, stop: Event
) -> Future[Digest]:
    future: Future[Digest] = Future()
    try:
        source = evidence.open(path)  # only one thread may open files of the evidence
    except OSError as error:
        future.set_result(error)
        return future
    sparse = layout.may_skip_holes(path)
    if source.size >= _MIN_THREAD_BYTES:
        return pool.submit(_hash_file, source, stop, sparse=sparse)
    future.set_result(_hash_file(source, stop, sparse=sparse))
    return future


def _wait_for_digest(path: str, future: Future[Digest]) -> tuple[str, Digest]:
    while not wait([future], progress.INTERVAL).done:
        progress.tick()
    return path, future.result()


def _hash_file(source: OpenSource, stop: Event, *, sparse: bool) -> Digest:
    digest = hashlib.sha256()
    try:
        with source:
            # Is the whole file one hole?
            if sparse and source.data_from(0) >= source.size > 0:
                progress.count_bytes(source.size)
                return digest_of_hole(source.size)
            for piece in _read_chunks(source, sparse=sparse):
                if stop.is_set():
                    break
                digest.update(piece)
    except OSError as error:
        return error
    return digest.digest()


def _read_chunks(source: ByteSource, *, sparse: bool) -> Iterator[bytes | memoryview]:
    """Yield the content of a file. With ``sparse``, holes are yielded as zeros without a read."""
    position = 0
    while True:
        hole = max(source.data_from(position) - position, 0) if sparse else 0
        progress.count_bytes(hole)
        yield from zeros(hole)
        if not (piece := source.pread(_CHUNK_BYTES, position + hole)):
            return
        yield piece
        position += hole + len(piece)
