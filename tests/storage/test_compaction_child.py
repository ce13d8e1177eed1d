"""Compaction in another process: the same copies, and nothing left of one that was ended."""

import json
import os
import subprocess
import sys
import time
from dataclasses import asdict
from pathlib import Path

import pytest
from support.compactable_logs import TOPIC, write_compactable_log

from cursus import __version__
from cursus.storage import compaction_child
from cursus.storage.compaction_child import compact_in_a_child
from cursus.storage.disk.durable import real_file_system
from cursus.storage.errors import ReadError
from cursus.storage.log.compaction import CompactionStoppedError, compact_copies
from cursus.storage.log.segment_files import PartitionPaths

#: A parent that is about to wait for its child, with the child's process id on stdout.
PARENT = """
import json, os, subprocess, sys
request = {**json.loads(sys.stdin.buffer.readline()), "parent": os.getpid()}
child = subprocess.Popen(
    [sys.executable, "-P", "-c", "from cursus.storage import compaction_child as c; "
     "c.compact_copies = lambda *_: __import__('time').sleep(600); c.main()"],
    stdin=subprocess.PIPE,
)
child.stdin.write(json.dumps(request).encode() + b"\\n")
child.stdin.flush()
print(child.pid, flush=True)
child.wait()
"""
REQUEST = {
    "version": __version__,
    "place": ["d", "t", 0],
    "bases": [0],
    "gaps": [],
    "active_bytes": 0,
    "ends": [],
    "settings": {},
    "known": None,
}


def files_of(place: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in sorted((place / TOPIC).iterdir())}


@pytest.mark.slow
def test_a_child_makes_the_same_copies(tmp_path: Path) -> None:
    made = []
    for name, compact in (("here", compact_copies), ("child", compact_in_a_child)):
        store, _ = write_compactable_log(tmp_path / name)
        for path in (tmp_path / "here" / TOPIC).glob("*.crc"):  # both need the same times
            (tmp_path / name / TOPIC / path.name).write_bytes(path.read_bytes())
        paths = PartitionPaths(str(tmp_path / name), TOPIC, 0)
        log = store.inner
        made.append(compact(real_file_system(), paths, log.extent, log.settings))
        store.close()
    assert made[0] == made[1]
    assert made[0][0].segments_rewritten > 3
    assert files_of(tmp_path / "here") == files_of(tmp_path / "child")


@pytest.mark.slow
def test_damage_is_told_with_its_place(tmp_path: Path) -> None:
    store, _ = write_compactable_log(tmp_path)
    path = tmp_path / TOPIC / f"partition_0_segment_{store.segments[1]:020}.log"
    path.write_bytes(b"\0\0\0\x05nonsense")
    paths = PartitionPaths(str(tmp_path), TOPIC, 0)
    with pytest.raises(ReadError) as error:
        compact_in_a_child(real_file_system(), paths, store.inner.extent, store.inner.settings)
    assert (error.value.code, error.value.path) == ("unsupported_record_format", str(path))
    store.close()


def test_one_that_is_stopped_leaves_nothing(tmp_path: Path) -> None:
    store, _ = write_compactable_log(tmp_path)
    before = files_of(tmp_path)
    paths = PartitionPaths(str(tmp_path), TOPIC, 0)
    with pytest.raises(CompactionStoppedError):
        compact_in_a_child(
            real_file_system(), paths, store.inner.extent, store.inner.settings, lambda: True
        )
    assert files_of(tmp_path) == before
    store.close()


def test_one_that_the_system_kills_leaves_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    killed = (
        "import os; from cursus.storage import compaction_child as c; make = c.compact_copies; "
        "c.compact_copies = lambda *given: (make(*given), os.kill(os.getpid(), 9)); c.main()"
    )
    monkeypatch.setattr(compaction_child, "_COMMAND", (sys.executable, "-P", "-c", killed))
    store, _ = write_compactable_log(tmp_path)
    before = files_of(tmp_path)
    paths = PartitionPaths(str(tmp_path), TOPIC, 0)
    with pytest.raises(OSError, match="ended with status -9"):
        compact_in_a_child(real_file_system(), paths, store.inner.extent, store.inner.settings)
    assert files_of(tmp_path) == before
    store.close()


@pytest.mark.slow
def test_a_child_of_another_version_writes_nothing_and_asks_for_a_restart(tmp_path, monkeypatch):
    monkeypatch.setattr(compaction_child, "__version__", "0.1.0")  # only in the parent
    store, _ = write_compactable_log(tmp_path)
    before = files_of(tmp_path)
    paths = PartitionPaths(str(tmp_path), TOPIC, 0)
    with pytest.raises(OSError, match=r"another version was running; restart the broker"):
        compact_in_a_child(real_file_system(), paths, store.inner.extent, store.inner.settings)
    assert files_of(tmp_path) == before
    store.close()


def test_a_child_ends_with_its_parent() -> None:
    parent = subprocess.Popen(
        [sys.executable, "-c", PARENT], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    )
    assert parent.stdin is not None
    assert parent.stdout is not None
    parent.stdin.write(json.dumps(REQUEST).encode() + b"\n")
    parent.stdin.flush()
    child = int(parent.stdout.readline())
    os.kill(child, 0)
    parent.kill()
    parent.wait()
    for _ in range(6000):
        if not Path(f"/proc/{child}").exists() or "Z" in status_of(child):
            break
        time.sleep(0.01)
    else:
        pytest.fail("the child goes on without its parent")
    parent.stdin.close()
    parent.stdout.close()


def test_a_child_that_starts_after_its_parent_ended_writes_nothing(tmp_path: Path) -> None:
    """Else a copy would appear after the next broker has removed what it found."""
    store, _ = write_compactable_log(tmp_path)
    before, log = files_of(tmp_path), store.inner
    request = REQUEST | {
        "parent": 0,
        "place": [str(tmp_path), TOPIC, 0],
        "bases": log.extent.bases,
        "gaps": sorted(log.extent.compacted_bases),
        "active_bytes": log.extent.active_bytes,
        "settings": asdict(log.settings),
    }
    command = [sys.executable, "-P", "-m", "cursus.storage.compaction_child"]
    child = subprocess.run(
        command, check=False, input=json.dumps(request).encode() + b"\n", capture_output=True
    )
    assert (child.returncode, child.stdout) == (1, b"")
    assert files_of(tmp_path) == before
    store.close()


def status_of(process: int) -> str:
    try:
        return Path(f"/proc/{process}/stat").read_text("utf-8").split(")")[1].split()[0]
    except FileNotFoundError:
        return "Z"
