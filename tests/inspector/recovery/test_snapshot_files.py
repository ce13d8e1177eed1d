"""A translation compares the snapshots of the new directory in their files."""

import os
from pathlib import Path

import pytest

from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.formats.metadata.aggregate_files import encode_snapshot
from cursus.formats.record import Record
from inspect_db.cli.program import run
from inspect_db.recovery import finalise

FILE = layout.aggregate_path("carts", 0, layout.FileKind.AGGREGATE_SNAPSHOTS)
FIRST = encode_snapshot(b"cart", 1, b"one")
SECOND = encode_snapshot(b"cart", 2, b"two")


@pytest.mark.slow
@pytest.mark.parametrize(
    "stored",
    [
        FIRST + encode_snapshot(b"cart", 2, b"twp"),
        pytest.param(FIRST + encode_snapshot(b"cart", 1, b"two"), marks=pytest.mark.full_size),
        pytest.param(SECOND + FIRST, marks=pytest.mark.full_size),
        pytest.param(b"", marks=pytest.mark.full_size),
    ],
    ids=["changed byte", "changed version", "reordered", "lost"],
)
def test_a_wrong_snapshot_fails_the_recovery(stored, tmp_path, monkeypatch, capsys):
    with BlockingRuntime.start(str(tmp_path / "logs")) as runtime:
        runtime.storage.create_topic("carts", {"partitions": 1, "event_sourcing": True})
        for version in (1, 2):
            event = Record(key=b"cart", payload=b"added", aggregate_version=version)
            runtime.storage.append_event("carts", 0, event)
    (tmp_path / "logs" / FILE).parent.mkdir(exist_ok=True)
    (tmp_path / "logs" / FILE).write_bytes(FIRST + SECOND)
    (tmp_path / "logs" / layout.MANIFEST).unlink()

    def change_and_seal(log_dir, seal=finalise.seal):
        assert Path(log_dir, FILE).read_bytes() == FIRST + SECOND
        Path(log_dir, FILE).write_bytes(stored)
        seal(log_dir)

    monkeypatch.setattr(finalise, "seal", change_and_seal)
    assert run(["recover", str(tmp_path / "logs"), "-o", str(tmp_path / "new")]) == 1
    assert "does not have the snapshots that were sent" in capsys.readouterr().err
    assert os.listdir(tmp_path) == ["logs"]
