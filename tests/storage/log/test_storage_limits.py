"""Where storage ends: the last offset, a disk that takes half a frame, a directory just made."""

import os
import subprocess
import sys
from collections.abc import Callable
from itertools import cycle
from pathlib import Path

import pytest

from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.broker.machine import this_machine
from cursus.broker.settings import Settings
from cursus.evidence.directory import LogDirectory
from cursus.formats.metadata import manifest as topic_manifest
from cursus.formats.record import Record
from cursus.replay.startup import plan
from cursus.storage.blocking_log import BlockingLog
from cursus.storage.errors import WriteRefusedError
from cursus.storage.log_settings import LogSettings

SETTINGS = Settings(log=LogSettings(log_segment_bytes=200, log_index_size_bytes=4096))
LAST = 2**64 - 1


def topic_at(log_dir: Path, base: int) -> None:
    """A topic ``t`` whose only log is empty and begins at ``base``."""
    definition, _ = topic_manifest.patch(None, "t", {"partitions": 1})
    (log_dir / layout.MANIFEST).write_bytes(topic_manifest.encode([definition]))
    (log_dir / "t").mkdir()
    (log_dir / "t" / layout.segment_log(0, base)).write_bytes(b"")


def append_one(log: BlockingLog, records: list[Record]) -> list[int]:
    (record,) = records
    return [log.append(record)]


WRITE_METHODS = (append_one, BlockingLog.append_batch, BlockingLog.enqueue)


@pytest.mark.parametrize(
    ("base", "end", "refused_methods"),
    [
        (2**63 - 2, 2**63 + 4, ()),
        (2**63, 2**63 + 6, ()),
        (LAST - 3, LAST, WRITE_METHODS),
        (LAST - 1, LAST, WRITE_METHODS),
        (LAST, LAST, WRITE_METHODS),
    ],
)
def test_offsets_end_with_a_refusal_and_never_wrap(
    tmp_path: Path, base: int, end: int, refused_methods: tuple[Callable[..., object], ...]
) -> None:
    """docs/spec/segments.md, section 6: an append that fails uses no offset; a base is an
    offset too."""
    topic_at(tmp_path, base)
    with BlockingRuntime.start(str(tmp_path), SETTINGS) as runtime:
        assert runtime.storage is not None
        log = runtime.storage.partition("t", 0)
        for offset, write in zip(range(base, end), cycle(WRITE_METHODS)):
            assert list(write(log, [Record(payload=bytes(90))])) == [offset]
        for write in refused_methods:
            with pytest.raises(WriteRefusedError) as refused:
                write(log, [Record(payload=b"x")])
            assert refused.value.code == "offset_space_exhausted"
        log.flush()
        log.roll()
        assert log.writable
        assert log.hwm == log.leo == end
    with LogDirectory.at(str(tmp_path)) as evidence:
        assert plan(evidence).verdict == "starts_clean"
    with BlockingRuntime.start(str(tmp_path), SETTINGS) as runtime:
        assert runtime.storage is not None
        log = runtime.storage.partition("t", 0)
        offsets = [record.offset for record in log.records()]
        assert offsets == list(range(base, end))
        assert log.leo == end


HALF_A_FRAME = """
import os, resource, sys
from cursus.broker.blocking import BlockingRuntime
from cursus.storage.errors import StoreError
runtime = BlockingRuntime.start(sys.argv[1])
storage = runtime.storage
storage.register_group("g", "t", 1)
storage.commit_offsets("g", "t", {0: 1})
largest = max(
    log.active_bytes for key, log in storage.partitions.items() if key[0].startswith("__")
)
resource.setrlimit(resource.RLIMIT_FSIZE, (largest + int(sys.argv[2]),) * 2)
try:
    for offset in range(2, 9):
        storage.commit_offsets("g", "t", {0: offset})
        print(offset, flush=True)
except StoreError as error:
    print(error.code, flush=True)
os._exit(0)
"""


@pytest.mark.slow
@pytest.mark.parametrize("free_bytes", [1, 3, 4, 40, 200])
def test_half_a_commit_on_a_full_disk_does_not_refuse_the_next_start(
    tmp_path: Path, free_bytes: int
) -> None:
    """The process was there to cut off what it could not finish
    (docs/spec/README.md, decision 13)."""
    with BlockingRuntime.start(str(tmp_path)) as runtime:
        assert runtime.storage is not None
        runtime.storage.create_topic("t", {"partitions": 1})
    command = [sys.executable, "-c", HALF_A_FRAME, str(tmp_path), str(free_bytes)]
    printed = subprocess.run(command, check=True, capture_output=True, text=True).stdout.split()
    assert printed == ["append_failed"]
    with BlockingRuntime.start(str(tmp_path)) as runtime:
        assert runtime.storage is not None, runtime.diagnostics
        assert runtime.storage.groups["g"].offsets == {"t": {0: 1}}


def test_the_name_of_a_new_log_directory_is_synced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    synced: list[str] = []
    fsync = os.fsync

    def note(descriptor: int) -> None:
        synced.append(os.readlink(f"/proc/self/fd/{descriptor}"))
        fsync(descriptor)

    monkeypatch.setattr(os, "fsync", note)
    this_machine().make_log_dir(str(tmp_path / "a" / "b"))
    assert synced == [str(tmp_path), str(tmp_path / "a")]
    this_machine().make_log_dir(str(tmp_path / "a" / "b"))
    assert len(synced) == 2
