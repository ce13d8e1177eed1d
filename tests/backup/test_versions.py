"""A backup of a broker that runs another version, as after an installation without a restart."""

import socket

import pytest
from support.broker_process import BrokerProcess

from cursus.backup import sources
from cursus.backup.copy_files import BackupError
from cursus.backup.live.update import LiveCopy

RESTART = "the broker runs another version. Restart the broker"


@pytest.mark.slow
def test_no_file_is_taken_from_a_broker_of_another_version(tmp_path, monkeypatch):
    log_dir, live = tmp_path / "logs", tmp_path / "live"
    live.mkdir()
    copy = LiveCopy(str(log_dir), str(live))
    with BrokerProcess(log_dir):
        with monkeypatch.context() as patch:
            patch.setattr(sources, "__version__", "99.0.0")
            with pytest.raises(BackupError, match=RESTART), sources.open_source(str(log_dir)):
                pass
            with pytest.raises(BackupError, match=RESTART):
                copy.update()
        assert not copy.backup.exists()
        copy.update()  # the refusal is not remembered
    assert (copy.backup / "__consumer_offsets").is_dir()


@pytest.mark.parametrize(
    "packet",
    [b'{"type":"Begun","size":0,"others":0,"reserve":0}', b'{"type":"Unknown"}'],
    ids=["without a version", "of an unknown type"],
)
def test_a_message_that_cannot_be_decoded_asks_for_a_restart(packet):
    broker, command = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with broker, command:
        broker.send(packet)
        with pytest.raises(BackupError, match=RESTART):
            sources.RunningBrokerSource(command, lock=None)
