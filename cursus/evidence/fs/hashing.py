"""The SHA-256 of the files of a log directory, on several cores."""

from __future__ import annotations

import hashlib
from collections import deque
from collections.abc import Generator, Iterable, Iterator
from concurrent.futures import Future, wait
from functools import lru_cache
from threading import Event
from typing import Final

from cursus import layout
from cursus.console import progress
from cursus.host.processes import count_cores
from cursus.host.threads import FileThreads
from cursus.replay.interfaces import ByteSource, Evidence, OpenSource

_PIECE: Final = 1 << 20
_ZEROS: Final = memoryview(bytes(_PIECE))
#: A smaller file is hashed sooner than a thread has woken.
_WORTH_A_THREAD: Final = 1 << 18
_THREADS: Final = min(count_cores(), 4)

#: A digest, or why the file could not be read.
Digest = bytes | OSError


def zeros(count: int) -> Iterator[memoryview]:
    """Yield ``count`` zero bytes in pieces."""
    return (_ZEROS[: count - start] for start in range(0, count, _PIECE))


@lru_cache(maxsize=8)
def digest_of_hole(size: int) -> bytes:
    """Most indexes of a quiet broker are one hole of the same size."""
    digest = hashlib.sha256()
    for piece in zeros(size):
        digest.update(piece)
    return digest.digest()


def digests(evidence: Evidence, paths: Iterable[str]) -> Generator[tuple[str, Digest]]:
    """Yield each path with its digest, in order. Only a few files are read ahead.

    Close the generator, because a scan cannot fork while its threads exist.
    """
    begun: deque[tuple[str, Future[Digest]]] = deque()
    stop = Event()
    with FileThreads(_THREADS) as pool:
        try:
            for path in paths:
                begun.append((path, _begin(pool, evidence, path, stop)))
                while begun and (begun[0][1].done() or len(begun) > 8 * _THREADS):
                    yield _result(*begun.popleft())
            while begun:
                yield _result(*begun.popleft())
        finally:
            stop.set()


def _begin(pool: FileThreads, evidence: Evidence, path: str, stop: Event) -> Future[Digest]:
    found: Future[Digest] = Future()
    try:
        source = evidence.open(path)  # only one thread may open files of the evidence
    except OSError as error:
        found.set_result(error)
        return found
    sparse = layout.may_skip_holes(path)
    if source.size >= _WORTH_A_THREAD:
        return pool.submit(_digest, source, stop, sparse=sparse)
    found.set_result(_digest(source, stop, sparse=sparse))
    return found


def _result(path: str, found: Future[Digest]) -> tuple[str, Digest]:
    while not wait([found], progress.INTERVAL).done:
        progress.tick()
    return path, found.result()


def _digest(source: OpenSource, stop: Event, *, sparse: bool) -> Digest:
    digest = hashlib.sha256()
    try:
        with source:
            if sparse and source.data_from(0) >= source.size > 0:
                progress.count(source.size)
                return digest_of_hole(source.size)
            for piece in _content(source, sparse=sparse):
                if stop.is_set():
                    break
                digest.update(piece)
    except OSError as error:
        return error
    return digest.digest()


def _content(source: ByteSource, *, sparse: bool) -> Iterator[bytes | memoryview]:
    position = 0
    while True:
        hole = max(source.data_from(position) - position, 0) if sparse else 0
        progress.count(hole)
        yield from zeros(hole)
        if not (piece := source.pread(_PIECE, position + hole)):
            return
        yield piece
        position += hole + len(piece)
