"""Compaction in a child process, so that it does not delay the event loop.

Python code in a thread of the broker can block the event loop for milliseconds. Closed segments
never change, so another process can copy them. The broker then replaces the segments.

    parent   one JSON object on stdin: the partition, its segments, settings and known producers
    child    one JSON object on stdout: the result and the copies, or the error

The child inherits only stdin and stdout. It ends when its parent ends. Otherwise it could still
write copies during the next startup of the broker.

Source: docs/spec/segments.md, section 13.
"""

from __future__ import annotations

import ctypes
import json
import os
import select
import signal
import subprocess
import sys
from dataclasses import asdict
from threading import Thread
from typing import Any, Final

from cursus.storage.disk.durable import FileSystem, real_file_system
from cursus.storage.errors import ReadError
from cursus.storage.log.compaction import (
    CompactionResult,
    CompactionStoppedError,
    Known,
    Rewritten,
    Stopped,
    compact_copies,
    remove_copies,
)
from cursus.storage.log.read import Extent
from cursus.storage.log.segment_files import PartitionPaths
from cursus.storage.log_settings import LogSettings

#: Interval between checks whether the child must stop, in milliseconds.
_PATIENCE_MS: Final = 50
_PR_SET_PDEATHSIG: Final = 1  # linux/prctl.h
_COMMAND: Final = (sys.executable, "-P", "-m", "cursus.storage.compaction_child")


def compact_in_a_child(
    fs: FileSystem,
    paths: PartitionPaths,
    extent: Extent,
    settings: LogSettings,
    stopped: Stopped = lambda: False,
    known: Known = None,
) -> tuple[CompactionResult, list[Rewritten]]:
    """Run :func:`compact_copies` in a child process. ``fs`` removes the files of a killed child."""
    request = {
        "parent": os.getpid(),
        "place": [paths.log_dir, paths.topic, paths.partition],
        "bases": extent.bases,
        "gaps": sorted(extent.gaps),
        "active_bytes": extent.active_bytes,
        "settings": asdict(settings),
        "known": None if known is None else [name.hex() for name in known],
    }
    with subprocess.Popen(
        _COMMAND, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
    ) as child:
        assert child.stdin is not None
        assert child.stdout is not None
        try:
            child.stdin.write(json.dumps(request).encode() + b"\n")
            child.stdin.flush()
            answer = _read(child.stdout.fileno(), stopped)
            if not answer:
                raise OSError(f"the process that compacts ended with status {child.wait()}")
        except BaseException:
            child.kill()
            child.wait()
            remove_copies(fs, paths, extent.bases[:-1])
            raise
    return _answered(json.loads(answer))


def _read(descriptor: int, stopped: Stopped) -> bytes:
    """Read the whole output of the child."""
    waiting, found = select.poll(), b""
    waiting.register(descriptor, select.POLLIN)
    while True:
        if waiting.poll(_PATIENCE_MS):
            piece = os.read(descriptor, 1 << 16)
            if not piece:
                return found
            found += piece
        elif stopped():
            raise CompactionStoppedError


def _answered(answer: dict[str, Any]) -> tuple[CompactionResult, list[Rewritten]]:
    if "read" in answer:
        raise ReadError(**answer["read"])
    if "system" in answer:
        raise OSError(*answer["system"])
    return CompactionResult(**answer["result"]), [Rewritten(**item) for item in answer["copies"]]


def main() -> None:
    """Run the child process."""
    request = json.loads(sys.stdin.buffer.readline())
    _end_with(request["parent"])
    extent = Extent(tuple(request["bases"]), frozenset(request["gaps"]), request["active_bytes"])
    paths, settings = PartitionPaths(*request["place"]), LogSettings(**request["settings"])
    names = request.pop("known")
    known = None if names is None else frozenset(map(bytes.fromhex, names))
    answer: dict[str, Any]
    try:
        fs = real_file_system()
        result, copies = compact_copies(fs, paths, extent, settings, lambda: False, known)
        answer = {"result": asdict(result), "copies": [asdict(copy) for copy in copies]}
    except ReadError as error:
        place = {"path": error.path, "position": error.position}
        answer = {"read": {"code": error.code, "message": error.message, **place}}
    except OSError as error:
        answer = {"system": [error.errno, error.strerror, error.filename]}
    sys.stdout.write(json.dumps(answer))
    sys.stdout.flush()


def _end_with(parent: int) -> None:
    """End this process when its parent ends.

    Linux kills the child immediately. On other systems, a thread ends the process when stdin
    closes.
    """
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
        if os.getppid() != parent:  # the parent ended before this call
            os._exit(1)
    else:
        Thread(target=_end_at_the_end_of_stdin, daemon=True).start()


def _end_at_the_end_of_stdin() -> None:
    sys.stdin.buffer.read()
    os._exit(1)


if __name__ == "__main__":
    main()
