"""Checkpoints of a partition, byte for byte."""

from pathlib import Path

import pytest
from support.checkpoint_vectors import VECTORS, log_of
from support.store_help import OperationRecorder, files, tree_of

from cursus import layout
from cursus.evidence.directory import LogDirectory
from cursus.formats.metadata.checkpoints import ProducerEntry
from cursus.replay.checks.checkpoints import check_hwm
from cursus.replay.checks.producers import ProducerIndex
from cursus.storage.checkpoint_store import write_hwm, write_producers

HWM = f"t/{layout.hwm_file_name(0)}"


@pytest.mark.parametrize("offset", [0, 42, 2**64 - 1])
def test_what_is_written_is_what_a_start_reads(offset: int, tmp_path: Path) -> None:
    tape = OperationRecorder()
    (tmp_path / "t").mkdir()
    write_hwm(files(tape), str(tmp_path), "t", 0, offset)
    assert tape.kinds() == [
        "create partition_0.hwm.tmp",
        "write partition_0.hwm.tmp",
        "fsync partition_0.hwm.tmp",
        "rename partition_0.hwm",
        "sync_directory t",
    ]
    assert (tmp_path / HWM).stat().st_mode & 0o777 == 0o600
    with LogDirectory.at(str(tmp_path)) as evidence:
        found = check_hwm(evidence, log_of(offset), openable=True)
    assert (found.stored, found.findings) == (offset, ())


def test_producers_are_written_byte_for_byte(tmp_path: Path) -> None:
    vector = VECTORS["producer_checkpoints"][0]
    known = vector["unversioned_reader"]["producers"]
    given = {name: ProducerEntry(item["epoch"], item["seq"]) for name, item in known.items()}
    (tmp_path / "t").mkdir()
    unsent = {"without a sequence": ProducerEntry(3, 0)}
    write_producers(files(), str(tmp_path), "t", 0, {**given, **unsent})
    assert tree_of(tmp_path / "t") == {layout.producers_file_name(0): vector["data"].encode()}
    with LogDirectory.at(str(tmp_path)) as evidence:
        found = ProducerIndex("t", 0).finish(evidence, log_of(0), openable=True)
    assert found.checkpoint is not None
    assert found.checkpoint.producers == given
