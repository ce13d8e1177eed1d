"""A read that the disk fails is damage, but a shortage of the broker is not."""

import errno
import os
import sys
from functools import partial

import pytest
from server.running import RunningBroker
from support.four_segments import (
    COMPACT,
    count_damage,
    fetch_page,
    fill,
    locate,
    read_event,
    search_time,
    start,
)

from cursus.broker.machine import this_machine
from cursus.client import BrokerFailed
from cursus.client.sync import Client, Consumer
from cursus.storage import compaction_child
from cursus.storage.disk.durable import DescriptorReader, Durable
from cursus.storage.errors import DamagedRecordError


class BadReader(DescriptorReader):
    bad = range(0)
    number = errno.EIO

    def pread(self, length, position):
        if position in self.bad:
            raise OSError(self.number, os.strerror(self.number))
        if position < self.bad.start:  # Linux returns the bytes before a bad block
            length = min(length, self.bad.start - position)
        return super().pread(length, position)


class BadDisk(Durable):
    """After :meth:`fail`, reads of the record at offset 18 fail, or the opening of its log."""

    path = None

    def fail(self, log_dir, number=errno.EIO, at_open=False):
        self.path, self.number, self.at_open = str(locate(log_dir, 10)), number, at_open

    def open_read(self, path):
        if path != self.path:
            return super().open_read(path)
        if self.at_open:
            raise OSError(self.number, os.strerror(self.number), path)
        file = BadReader(os.open(path, os.O_RDONLY))
        file.bad, file.number = range(file.size * 8 // 10, file.size * 9 // 10), self.number
        return file


@pytest.mark.parametrize("checksums", [True, False])
@pytest.mark.parametrize(("at_open", "bad"), [(False, 18), (True, 10)])
def test_reads_end_at_the_bad_record_which_is_logged_once(
    tmp_path, caplog, at_open, bad, checksums
):
    with start(tmp_path, disk=(disk := BadDisk()), log_record_checksums=checksums) as runtime:
        storage = runtime.storage
        fill(storage)
        disk.fail(tmp_path, at_open=at_open)
        read = partial(fetch_page, storage, committed=True)
        assert (read(0), read(20), caplog.text) == ((bad, bad), (20, 40), "")
        for offset in (bad, 18):
            # Programs that embed the engine catch an OSError.
            with pytest.raises(OSError, match=f"^the record at offset {offset} of") as raised:
                read(offset)
            assert raised.value.errno == errno.EIO
        assert count_damage(storage) == 1
        (line,) = caplog.messages
        disk.path = None
        assert read(0) == (40, 40)
    assert f"{os.strerror(errno.EIO)} ({locate(tmp_path, 10)})" in line


@pytest.mark.parametrize("at_open", [False, True])
@pytest.mark.parametrize(
    ("read", "topic"),
    [
        (search_time, {}),
        (read_event, {"event_sourcing": True, "version": 1}),
        (lambda it: it.compact("t", 0), COMPACT),
    ],
)
def test_each_kind_of_read_reports_the_disk(tmp_path, caplog, read, topic, at_open):
    with start(tmp_path, disk=(disk := BadDisk())) as runtime:
        fill(runtime.storage, **topic)
        disk.fail(tmp_path, errno.EBADMSG, at_open)
        with pytest.raises(DamagedRecordError, match=os.strerror(errno.EBADMSG)):
            read(runtime.storage)
        assert count_damage(runtime.storage) == len(caplog.messages) == 1


@pytest.mark.slow
def test_the_process_that_compacts_reports_the_disk(tmp_path, monkeypatch):
    failing = (
        "import os\nfrom cursus.storage import compaction_child\n"
        "def fail(*_): raise OSError(5, 'bad block')\nos.pread = fail\ncompaction_child.main()"
    )
    monkeypatch.setattr(compaction_child, "_COMMAND", (sys.executable, "-P", "-c", failing))
    with start(tmp_path, compaction_child.compact_in_a_child) as runtime:
        fill(runtime.storage, **COMPACT)
        with pytest.raises(OSError, match="bad block"):
            runtime.storage.compact("t", 0)
        assert count_damage(runtime.storage) == 1


@pytest.mark.parametrize(
    ("number", "at_open"),
    [(errno.EMFILE, True), (errno.EACCES, True), (errno.ENOMEM, True), (errno.ENOMEM, False)],
)
def test_a_shortage_or_a_denied_permission_is_no_damage(tmp_path, caplog, number, at_open):
    with start(tmp_path, disk=(disk := BadDisk())) as runtime:
        fill(runtime.storage)
        disk.fail(tmp_path, number, at_open)
        log = runtime.storage.partition("t", 0)
        for read in (log.read, partial(fetch_page, runtime.storage, committed=True)):
            with pytest.raises(OSError, match=os.strerror(number)):
                read(18)
        assert (count_damage(runtime.storage), caplog.text) == (0, "")


def test_a_client_learns_the_place_and_the_cause(tmp_path):
    with start(tmp_path, disk=(disk := BadDisk())) as runtime:
        fill(runtime.storage)
    with (
        RunningBroker(tmp_path, this_machine(disk)) as broker,
        Client(f"127.0.0.1:{broker.port}") as client,
        Consumer(client, "t", until="end") as consumer,
    ):
        disk.fail(tmp_path)
        with pytest.raises(BrokerFailed, match=os.strerror(errno.EIO)) as raised:
            list(consumer)
    fields = raised.value.fields
    assert (fields["cause"], fields["offset"]) == ("record_unreadable", "18")
