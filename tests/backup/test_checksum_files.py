"""A backup carries the checksum files, and succeeds without those that it cannot read."""

import errno
import os

import pytest
from support.broker_process import BrokerProcess

from cursus.backup.channel import OpenFile
from cursus.backup.replace import replacement
from cursus.backup.staging import back_up
from cursus.broker.blocking import BlockingRuntime
from cursus.cli import storage
from cursus.formats.record import Record
from cursus.layout import segment_checksums

CRC = f"rides/{segment_checksums(0, 0)}"


@pytest.fixture
def logs(tmp_path):
    with BlockingRuntime.start(str(tmp_path / "logs")) as runtime:
        runtime.storage.create_topic("rides", {"partitions": 1})
        runtime.storage.publish("rides", 0, [Record(payload=b"ride")] * 3)
    return tmp_path / "logs"


@pytest.mark.slow
def test_the_checksums_survive_a_live_backup_and_a_replace(logs, tmp_path):
    slots = (logs / CRC).read_bytes()
    with BrokerProcess(logs):
        assert back_up(str(logs), str(tmp_path / "backup"), lambda *_: None).running
    with replacement(str(logs), str(tmp_path / "backup"), str(tmp_path / "archive")) as checked:
        checked.execute()
    assert ((logs / CRC).read_bytes(), len(slots)) == (slots, 36)


@pytest.mark.parametrize("fault", ["at", "pread", os.mkfifo, os.mkdir])
def test_a_faulty_checksum_file_fails_no_backup(logs, tmp_path, monkeypatch, fault):
    def fail_for_checksums(file, *arguments):
        path = file if fault == "at" else os.readlink(f"/proc/self/fd/{file.descriptor}")
        if path.endswith(".crc"):
            raise OSError(errno.EIO, "Input/output error")
        return real(file, *arguments)

    if callable(fault):
        (logs / CRC).unlink()
        fault(logs / CRC)
    else:
        real = getattr(OpenFile, fault)
        monkeypatch.setattr(OpenFile, fault, fail_for_checksums)
    assert not back_up(str(logs), str(tmp_path / "backup"), lambda *_: None).left_out
    assert storage.main(["backup", "validate", "--log-dir", str(tmp_path / "backup")]) == 0


@pytest.mark.slow
def test_a_running_broker_need_not_be_able_to_open_a_checksum_file(logs, tmp_path):
    program = """
import os
from cursus.cli.main import run
def deny_checksums(path, *arguments, real=os.open, **options):
    if str(path).endswith(".crc"):
        raise PermissionError(13, "Permission denied")
    return real(path, *arguments, **options)
os.open = deny_checksums
run()
"""
    broker = BrokerProcess(logs)
    broker.program = ["-c", program]
    with broker:
        assert back_up(str(logs), str(tmp_path / "backup")).running
    assert (tmp_path / "backup" / CRC).read_bytes() == b""
