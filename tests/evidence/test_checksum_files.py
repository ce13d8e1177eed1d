"""Checksum files raise no alarm in any state, and do not show in upstream's inspections."""

import json
import os
import subprocess

import pytest

from cursus import layout
from cursus.backup.staging import back_up
from cursus.broker.blocking import BlockingRuntime
from cursus.cli import storage as storage_cli
from cursus.evidence.ownership import classify_ownership
from cursus.formats.record import Record
from cursus.host.access import Account
from inspect_db.check.judgement import open_and_check
from inspect_db.cli.program import run

STEM = "orders/partition_0_segment_00000000000000000003"


@pytest.fixture
def logs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with BlockingRuntime.start(str(tmp_path / "logs")) as runtime:
        storage = runtime.storage
        for topic in ("orders", "refunds"):
            storage.create_topic(topic, {"partitions": 2})
            for _ in range(2):
                storage.publish(topic, 0, [Record(payload=b"paid")] * 3)
                storage.partition(topic, 0).roll()
            (tmp_path / topic).write_bytes((tmp_path / "logs" / layout.MANIFEST).read_bytes())
        storage.register_group("billing", "orders", 2)
        storage.commit_offsets("billing", "orders", {0: 2})
    return tmp_path / "logs"


def ask(logs, capsys):
    status = run(["verdict", str(logs), "--strict", "--json"])
    return status, json.loads(capsys.readouterr().out)


@pytest.mark.parametrize("is_changed", [False, True])
def test_the_inspections_do_not_depend_on_them(logs, capfdbinary, is_changed):
    (logs / layout.MANIFEST).write_bytes((logs.parent / "orders").read_bytes())  # an orphan
    (logs / "expired").mkdir()
    (logs / "expired" / layout.segment_checksums(0, 0)).write_bytes(bytes(12))
    for log in logs.glob("*/*.log") if is_changed else ():
        data = log.read_bytes().replace(b"paid", b"said")
        log.write_bytes(data.replace(b'"offset":2', b'"offset":1'))

    def inspect():
        return [
            (storage_cli.main([it, "inspect", "--log-dir", str(logs)]), capfdbinary.readouterr())
            for it in ("manifest", "consumer-metadata", "orphan")
        ]

    before = inspect()
    assert b"refunds" in before[2][1].out
    assert len([path.unlink() for path in list(logs.glob("*/*.crc"))]) > 5
    assert inspect() == before


@pytest.mark.parametrize(
    "make", [str, os.mkdir, os.mkfifo, lambda path: path.symlink_to("partition_0.hwm")]
)
def test_nothing_in_their_place_is_an_alarm(logs, capsys, make):
    (logs / f"{STEM}.crc").unlink()
    make(logs / f"{STEM}.crc")
    status, verdict = ask(logs, capsys)
    assert (status, verdict["incidents"], verdict["offers"]) == (0, [], [])
    assert {it["severity"] for it in verdict["findings"]} <= {"info"}
    assert verdict["unchecked_records"] == 3


def test_a_backup_stays_valid_without_them(logs, tmp_path):
    backup = tmp_path / "backup"
    back_up(str(logs), str(backup))
    deleted, damaged, *_ = backup.glob("*/*.crc")
    deleted.unlink()
    damaged.write_bytes(b"x" * 36)
    assert storage_cli.main(["backup", "validate", "--log-dir", str(backup)]) == 0


def test_the_broker_needs_no_access_to_them(logs, capsys, monkeypatch):
    monkeypatch.setattr(Account, "has_access", lambda _, path, __: not path.endswith(".crc"))
    assert ask(logs, capsys)[1]["offers"] == []


@pytest.mark.parametrize("endings", ["log index", "log index crc"])
@pytest.mark.parametrize("other", ["orders/old", STEM[:-1] + "0"])
def test_renamed_segments_get_their_own_checksums_back(logs, capsys, endings, other):
    for ending in endings.split():
        moved = (logs / f"{STEM}.{ending}").rename("aside")
        if (logs / f"{other}.{ending}").exists():
            (logs / f"{other}.{ending}").rename(logs / f"{STEM}.{ending}")
        moved.rename(logs / f"{other}.{ending}")
    with open_and_check(str(logs)) as (evidence, plan):
        assert classify_ownership(evidence, plan).foreign == {}
    _, verdict = ask(logs, capsys)
    assert "record_changed" not in {it["code"] for it in verdict["findings"]}
    (command,) = (it["command"] for it in verdict["way_out"] if "mv " in (it["command"] or ""))
    subprocess.run(["sh", "-c", command], check=True)
    status, verdict = ask(logs, capsys)
    assert (status, verdict["unchecked_records"]) == (0, 0)
