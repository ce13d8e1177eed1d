"""Run the copying step of a compaction in a child process, so that the event loop is not delayed.

Python code in a thread of the broker can block the event loop for milliseconds. Closed segments
never change, so another process can copy them. The broker then replaces the segments.

    parent   one JSON object on stdin: the partition, its segments, settings and known producers
    child    one JSON object on stdout: the result and the copies, or the error

The child inherits only stdin and stdout. It ends when its parent ends. Otherwise it could still
write copies during the next startup of the broker.

The child runs the installed version of Cursus. If that is no longer the version of its parent, it
writes nothing and responds with an error, because it could misread the request.

An ``Extent`` lists the segments by their base offsets (``bases``). The last record of each producer
that the broker still knows is kept. In the response, the key ``read`` stands for a damaged record,
and ``system`` for an ``OSError``.

Source: docs/spec/segments.md, section 13.
"""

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

from cursus import __version__
from cursus.storage.disk.durable import FileSystem, real_file_system
from cursus.storage.errors import DamagedRecordError, make_damage_error
from cursus.storage.log.compaction import (
    CompactionResult,
    CompactionStoppedError,
    KnownProducers,
    RewrittenSegment,
    ShouldStop,
    compact_copies,
    remove_copies,
)
from cursus.storage.log.read import Extent, SegmentEnd
from cursus.storage.log.segment_files import PartitionPaths
from cursus.storage.log_settings import LogSettings

#: Interval between checks whether the child must stop, in milliseconds.
_POLL_MS: Final = 50
_PR_SET_PDEATHSIG: Final = 1  # linux/prctl.h
_COMMAND: Final = (sys.executable, "-P", "-m", "cursus.storage.compaction_child")
_OTHER_VERSION: Final = (
    f"Cursus {__version__} was installed while another version was running; restart the broker, "
    "or the program that embeds the engine"
)


def compact_in_a_child(
    fs: FileSystem,
    paths: PartitionPaths,
    extent: Extent,
    settings: LogSettings,
    should_stop: ShouldStop = lambda: False,
    known_producers: KnownProducers = None,
) -> tuple[CompactionResult, list[RewrittenSegment]]:
    """Run :func:`compact_copies` in a child process. ``fs`` removes the files of a killed child."""
    request = {
        "version": __version__,
        "parent": os.getpid(),
        "place": [paths.log_dir, paths.topic, paths.partition],
        "bases": extent.bases,
        "gaps": sorted(extent.compacted_bases),
        "active_bytes": extent.active_bytes,
        "ends": list(extent.ends.items()),
        "settings": asdict(settings),
        "known": None if known_producers is None else [name.hex() for name in known_producers],
    }
    with subprocess.Popen(
        _COMMAND, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
    ) as child:
        assert child.stdin is not None
        assert child.stdout is not None
        try:
            child.stdin.write(json.dumps(request).encode() + b"\n")
            child.stdin.flush()
            response = _read_output(child.stdout.fileno(), should_stop)
            if not response:
                raise OSError(f"the process that compacts ended with status {child.wait()}")
        except BaseException:
            child.kill()
            child.wait()
            remove_copies(fs, paths, extent.bases[:-1])
            raise
    return _parse_response(json.loads(response))


def _read_output(descriptor: int, should_stop: ShouldStop) -> bytes:
    """Read the whole output of the child."""
    poller = select.poll()
    output = b""
    poller.register(descriptor, select.POLLIN)
    while True:
        if poller.poll(_POLL_MS):
            chunk = os.read(descriptor, 1 << 16)
            if not chunk:
                return output
            output += chunk
        elif should_stop():
            raise CompactionStoppedError


def _parse_response(response: dict[str, Any]) -> tuple[CompactionResult, list[RewrittenSegment]]:
    """Return the result and the copies in the child's response, or raise its error."""
    if "read" in response:
        raise make_damage_error(**response["read"])
    if "system" in response:
        raise OSError(*response["system"])
    copies = [RewrittenSegment(**fields) for fields in response["copies"]]
    return CompactionResult(**response["result"]), copies


def main() -> None:
    """Run the child process."""
    request = json.loads(sys.stdin.buffer.readline())
    _exit_with_parent(request["parent"])
    if request.get("version") == __version__:
        response = _compact(request)
    else:
        response = {"system": [_OTHER_VERSION]}
    sys.stdout.write(json.dumps(response))
    sys.stdout.flush()


def _compact(request: dict[str, Any]) -> dict[str, Any]:
    """Write the compacted copies, and return the response."""
    extent = Extent(
        tuple(request["bases"]),
        frozenset(request["gaps"]),
        request["active_bytes"],
        ends={base: SegmentEnd(*end) for base, end in request["ends"]},
    )
    paths = PartitionPaths(*request["place"])
    settings = LogSettings(**request["settings"])
    names = request.pop("known")
    known_producers = None if names is None else frozenset(map(bytes.fromhex, names))
    try:
        fs = real_file_system()
        result, copies = compact_copies(fs, paths, extent, settings, lambda: False, known_producers)
    except DamagedRecordError as error:
        location = {"path": error.path, "position": error.position, **error.detail}
        return {"read": {"code": error.code, "message": error.message, **location}}
    except OSError as error:
        return {"system": [error.errno, error.strerror, error.filename]}
    return {"result": asdict(result), "copies": [asdict(copy) for copy in copies]}


def _exit_with_parent(parent: int) -> None:
    """End this process when its parent ends.

    Linux kills the child immediately. On other systems, a thread ends the process when stdin
    closes.
    """
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
        if os.getppid() != parent:  # the parent ended before this call
            os._exit(1)
    else:
        Thread(target=_exit_when_stdin_closes, daemon=True).start()


def _exit_when_stdin_closes() -> None:
    sys.stdin.buffer.read()
    os._exit(1)


if __name__ == "__main__":
    main()
