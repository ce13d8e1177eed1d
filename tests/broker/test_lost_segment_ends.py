"""A running broker lets no reader pass a segment that has lost its end."""

import asyncio
import os
from functools import partial
from unittest import mock

import pytest
from click.testing import CliRunner
from server.running import RunningBroker
from support.four_segments import (
    BASES,
    COMPACT,
    count_damage,
    fetch_page,
    fill,
    locate,
    read_event,
    search_time,
    start,
)

from cursus.backup.staging import back_up
from cursus.cli.main import main
from cursus.client import BrokerFailed
from cursus.client.sync import Client, Consumer
from cursus.formats.record import Record
from cursus.storage.compaction_child import compact_in_a_child
from cursus.storage.errors import DamagedRecordError, WriteFailedError
from cursus.storage.log.compaction import compact_copies


@pytest.fixture(autouse=True)
def _skip_syncs(monkeypatch):
    monkeypatch.setattr(os, "fsync", lambda _: None)


def repeat_last_five(offset):
    """Make keys with which compaction keeps the first five records of each closed segment."""
    return b"%02d" % offset if offset % 10 < 5 or offset == 29 else b"xx"


def cut(path, base, kept):
    log = locate(path, base)
    log.chmod(0o600)
    os.truncate(log, kept * (4 + int.from_bytes(log.read_bytes()[:4])))


def read_offsets(storage):
    return [record.offset for record in storage.partition("t", 0).records()]


def fails_at(offset):
    return pytest.raises(DamagedRecordError, match=f"record at offset {offset} of topic t")


@pytest.mark.parametrize("checksums", [True, False])
@pytest.mark.parametrize("kept", [0, 7])
@pytest.mark.parametrize("base", BASES[:-1])
def test_reads_stop_at_the_first_lost_record(tmp_path, caplog, base, kept, checksums):
    with start(tmp_path, log_record_checksums=checksums) as runtime:
        storage, lost = runtime.storage, base + kept
        fill(storage)
        cut(tmp_path, base, kept)
        log = storage.partition("t", 0)
        reads = [partial(fetch_page, storage, committed=it) for it in (True, False)]
        if lost:
            assert len(log.read(0)) == len(log.read(0, end=lost)) == lost
            assert [read(0) for read in reads] == [(lost, lost)] * 2
        assert [read(base + 10) for read in reads] == [(30 - base, 40)] * 2
        assert not caplog.messages
        for read in (*reads, log.read):
            for offset in (lost, base + 9):
                with fails_at(offset):
                    read(offset)
        assert count_damage(storage) == 1
        (line,) = caplog.messages
    assert f"has lost offsets {lost} to {base + 9} ({locate(tmp_path, base)})" in line
    assert "groups would skip the lost records" in line


@pytest.mark.parametrize("kept", [0, 7])
def test_an_active_segment_that_has_lost_its_end_stops_reads_too(tmp_path, caplog, kept):
    with start(tmp_path) as runtime:
        storage = runtime.storage
        fill(storage)
        cut(tmp_path, 30, kept)
        assert fetch_page(storage, 0, committed=True) == (30 + kept, 30 + kept)
        for offset in (30 + kept, 39):
            with fails_at(offset):
                fetch_page(storage, offset, committed=True)
        assert count_damage(storage) == len(caplog.messages) == 1


@pytest.mark.parametrize("kept", [0, 7])
@pytest.mark.parametrize(
    "write",
    [lambda it: it.partition("t", 0).roll(), lambda it: it.publish("t", 0, [Record(payload=b"x")])],
    ids=["roll", "append"],
)
def test_nothing_follows_the_lost_end_of_an_active_segment(tmp_path, kept, write):
    with start(tmp_path) as runtime:
        storage = runtime.storage
        fill(storage)
        cut(tmp_path, 30, kept)
        with pytest.raises(WriteFailedError, match="resized"):
            write(storage)
        assert fetch_page(storage, 0, committed=True) == (30 + kept, 30 + kept)
        with fails_at(30 + kept):
            fetch_page(storage, 30 + kept, committed=True)


@pytest.mark.parametrize("kept", [0, 7])
@pytest.mark.parametrize(
    ("read", "topic"),
    [
        (search_time, {}),
        (read_event, {"event_sourcing": True, "version": 1}),
        (lambda it: it.compact("t", 0), COMPACT),
    ],
)
def test_each_kind_of_read_knows_the_ends_from_the_start(tmp_path, read, topic, kept):
    with start(tmp_path) as runtime:
        fill(runtime.storage, **topic)
    with start(tmp_path) as runtime:
        cut(tmp_path, 10, kept)  # before the first use of the partition
        with pytest.raises(DamagedRecordError, match=f"has lost offsets {10 + kept} to 19"):
            read(runtime.storage)


@pytest.mark.parametrize(
    "compact", [compact_copies, pytest.param(compact_in_a_child, marks=pytest.mark.slow)]
)
@pytest.mark.parametrize("kept", [0, 3])
def test_compaction_hides_no_loss_in_a_compacted_segment(tmp_path, kept, compact):
    with start(tmp_path, compact) as runtime:
        storage = runtime.storage
        fill(storage, repeat_last_five, **COMPACT)
        storage.compact("t", 0)
        assert read_offsets(storage)[:11] == [*range(5), *range(10, 15), 20]
        cut(tmp_path, 10, kept)
        files = set(tmp_path.glob("t/*segment*"))
        storage.run(storage.partition("t", 0).inner.remove_empty_segments())
        assert set(tmp_path.glob("t/*segment*")) == files
        storage.publish("t", 0, [Record(key=b"11")])
        storage.partition("t", 0).roll()
        with fails_at(10 + kept):
            storage.compact("t", 0)
        assert count_damage(storage) == 1
        with fails_at(10 + kept):
            fetch_page(storage, 10 + kept, committed=True)
        assert fetch_page(storage, 15, committed=True)[1] == 41


def test_an_older_copy_can_be_longer_than_the_compacted_segment_and_still_end_early(tmp_path):
    with start(tmp_path) as runtime:
        fill(runtime.storage, lambda it: b"xx" if it < 8 else b"%02d" % it, **COMPACT)
        older = locate(tmp_path, 0).read_bytes()
        runtime.storage.compact("t", 0)
        locate(tmp_path, 0).write_bytes(older[: len(older) // 2])
        with fails_at(5):
            read_offsets(runtime.storage)


def test_retention_reports_an_older_copy_and_does_not_believe_its_time(tmp_path, caplog):
    with start(tmp_path) as runtime:
        storage = runtime.storage
        fill(storage, retention_hours=1)
        cut(tmp_path, 0, 7)
        os.utime(locate(tmp_path, 0), (1, 1))
        for _ in range(2):
            assert storage.retain("t", 0).removed == ()
        assert count_damage(storage) == len(caplog.messages) == 1
        with mock.patch.object(storage.partition("t", 0).inner, "require_readable") as read_again:
            storage.retain("t", 0)
        read_again.assert_not_called()
        os.utime(locate(tmp_path, 10), (1, 1))
        assert storage.retain("t", 0).removed == (0, 10)
        assert count_damage(storage) == 0


def test_the_brokers_own_work_and_the_gaps_of_the_start_raise_no_alarm(tmp_path, caplog):
    def check(storage):
        caplog.clear()
        offsets = read_offsets(storage)
        log = storage.partition("t", 0)
        for offset in range(log.log_start, log.hwm):
            expected = sum(it >= offset for it in offsets)
            assert fetch_page(storage, offset, committed=True)[0] == expected
        search_time(storage)
        storage.retain("t", 0)
        assert (count_damage(storage), caplog.messages) == (0, [])
        return offsets

    with start(tmp_path) as runtime:
        fill(runtime.storage, repeat_last_five, **COMPACT)
    cut(tmp_path, 20, 7)
    cut(tmp_path, 30, 2)
    with start(tmp_path) as runtime:
        storage, log = runtime.storage, runtime.storage.partition("t", 0)
        assert check(storage) == [*range(27), 30, 31]
        # The first pass leaves a gap at the end of a segment, and the second one empties it.
        for keys in (range(14, 15), range(10, 14)):
            storage.publish("t", 0, [Record(key=b"%02d" % it) for it in keys])
            log.roll()
            storage.compact("t", 0)
            check(storage)
        storage.run(log.inner.remove_empty_segments())
        assert 10 not in log.segments
        log.truncate(43)
        check(storage)
        log.roll()
        offsets = check(storage)
    with start(tmp_path) as runtime:
        runtime.storage.alter_topic("t", {"partitions": 1, "cleanup_policy": "delete"})
        assert check(runtime.storage) == offsets
        cut(tmp_path, 20, 3)  # a gap that the start found excuses no further loss
        with pytest.raises(DamagedRecordError, match="has lost offsets 23 to 26"):
            read_offsets(runtime.storage)


def test_a_new_topic_does_not_inherit_the_ends_of_a_deleted_one(tmp_path):
    with start(tmp_path) as runtime:
        fill(runtime.storage)
    with start(tmp_path) as runtime:
        storage = runtime.storage
        storage.delete_topic("t")  # before the first use of the partition
        storage.create_topic("t", {"partitions": 1})
        storage.publish("t", 0, [Record(payload=b"new")])
        assert fetch_page(storage, 0, committed=True) == (1, 1)
        assert (storage.partition("t", 0).inner.extent.ends, count_damage(storage)) == ({}, 0)


def test_a_read_that_meets_a_second_compaction_reports_nothing(tmp_path, caplog):
    with start(tmp_path) as runtime:
        storage = runtime.storage
        fill(storage, repeat_last_five, **COMPACT)
        storage.partition("t", 0).roll()
        storage.publish("t", 0, [Record(key=b"30")])
        storage.partition("t", 0).roll()
        storage.compact("t", 0)
        log = storage.partition("t", 0).inner
        log.add([Record(key=b"04")])
        storage.partition("t", 0).roll()

        async def read_during_compaction():
            async def run_after_compaction(job):
                patch.stop()
                await asyncio.create_task(log.compact())
                return job()

            patch = mock.patch.object(log, "run_concurrently", run_after_compaction)
            patch.start()
            return await log.read(4, max_records=1)

        (record,) = storage.run(read_during_compaction())
        assert (record.offset, count_damage(storage), caplog.text) == (10, 0, "")


def test_a_truncation_can_remove_a_loss_but_not_end_within_one(tmp_path):
    with start(tmp_path) as runtime:
        fill(runtime.storage)
        cut(tmp_path, 10, 7)
        runtime.storage.partition("t", 0).truncate(17)
        assert read_offsets(runtime.storage) == [*range(17)]
        cut(tmp_path, 0, 7)
        with pytest.raises(WriteFailedError, match="has lost offset 7"):
            runtime.storage.partition("t", 0).truncate(8)


def consume(broker, offsets):
    with (
        Client(f"127.0.0.1:{broker.port}") as client,
        Consumer(client, "t", group="billing", until="end") as consumer,
    ):
        for record in consumer:
            offsets.append(record.offset)
            consumer.commit()


@pytest.mark.slow
@pytest.mark.parametrize("has_backup", [True, False])
@pytest.mark.parametrize(("base", "kept"), [(0, 0), (20, 7)])
def test_a_group_waits_for_the_repair_or_passes_after_a_restart(tmp_path, base, kept, has_backup):
    logs, offsets, lost = tmp_path / "logs", [], base + kept
    with start(logs) as runtime:
        fill(runtime.storage)
    back_up(str(logs), str(tmp_path / "backup"))
    repair = ["repair", "--log-dir", str(logs), "--from", str(tmp_path / "backup")]
    with RunningBroker(logs) as broker:
        cut(logs, base, kept)
        for _ in range(2):
            with pytest.raises(BrokerFailed) as raised:
                consume(broker, offsets)
            fields = raised.value.fields
            assert (fields["cause"], fields["offset"]) == ("record_unreadable", str(lost))
        assert offsets == [*range(lost)]
        assert "CAN BE REPAIRED" in CliRunner().invoke(main, repair).output
    if has_backup:
        done = CliRunner().invoke(main, [*repair, "--archive", str(tmp_path / "old"), "--execute"])
        assert done.exit_code == 0, done.output
    with RunningBroker(logs) as broker:
        consume(broker, offsets)
        assert broker.storage.topics.count_changed_records(("t", 0)) == 0
    assert offsets == [it for it in range(40) if has_backup or not lost <= it < base + 10]
