"""A broker on real files whose log has lost its end. ``campaigns/crash`` has the rule of proof."""

import os
import tempfile
from pathlib import Path

import pytest
from support.broker_process import BrokerProcess
from support.forks import Child
from support.store_help import plan_of

from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.broker.settings import Settings
from cursus.client.sync import Client, Consumer, Producer
from cursus.formats.record import Record
from cursus.replay.losses import select_faults

NOBODY = 65534
FIRST, LAST = (f"orders/{layout.segment_log(0, base)}" for base in (0, 2))


def write_two_segments(logs, committed=0):
    """The first segment has the offsets 0 and 1, and is read-only. The last has 2 and 3."""
    with BlockingRuntime.start(str(logs)) as runtime:
        storage = runtime.storage
        storage.create_topic("orders", {"partitions": 1})
        storage.publish("orders", 0, [Record(payload=b"old")] * 2)
        storage.partition("orders", 0).roll()
        storage.publish("orders", 0, [Record(payload=b"lost")] * 2)
        storage.retain("orders", 0)
        storage.register_group("billing", "orders", 1)
        storage.commit_offsets("billing", "orders", {0: committed})
    assert (logs / FIRST).stat().st_mode & 0o777 == 0o400


@pytest.mark.parametrize(("committed", "first_new"), [(4, 4), (0, 2)], ids=["proven", "unproven"])
def test_another_account_than_root_starts_on_a_read_only_segment(committed, first_new):
    with tempfile.TemporaryDirectory() as folder:  # another account cannot reach tmp_path
        logs = Path(folder)
        write_two_segments(logs, committed)
        for path in (logs / LAST, (logs / LAST).with_suffix(".index")):
            path.unlink()
        for path in (logs, *logs.rglob("*")) if os.geteuid() == 0 else ():
            os.chown(path, NOBODY, NOBODY)

        def publish():
            if os.geteuid() == 0:
                os.setuid(NOBODY)
            with BlockingRuntime.start(folder) as runtime:
                return runtime.diagnostics or [*runtime.storage.publish("orders", 0, [Record()])]

        with Child(publish) as child:
            assert child() == [first_new]


@pytest.mark.parametrize(("committed", "certainty"), [(4, "is"), (0, "may be")])
def test_the_log_calls_only_a_proven_loss_certain(tmp_path, caplog, committed, certainty):
    write_two_segments(tmp_path, committed)
    os.truncate(tmp_path / LAST, 0)
    BlockingRuntime.start(str(tmp_path)).close()
    assert f'but data {certainty} missing in topic "orders"' in caplog.text
    assert ("continued a log after its lost offsets" in caplog.text) == (certainty == "is")


@pytest.mark.parametrize(("hwm", "first_new"), [(2 + 2**32, 2 + 2**32), (3 + 2**32, 2)])
def test_a_checkpoint_far_beyond_the_log_proves_no_loss(tmp_path, hwm, first_new):
    write_two_segments(tmp_path)
    os.truncate(tmp_path / LAST, 10)
    (tmp_path / "orders/partition_0.hwm").write_bytes(b"%d" % hwm)
    with BlockingRuntime.start(str(tmp_path)) as runtime:
        assert list(runtime.storage.publish("orders", 0, [Record()])) == [first_new]


def test_the_index_of_a_lost_segment_expires_but_the_loss_stays(tmp_path):
    write_two_segments(tmp_path)
    (tmp_path / LAST).unlink()

    def expire(name):
        os.utime(tmp_path / name, (0, 0))
        settings = Settings.from_settings({"log_retention_hours": 168})
        with BlockingRuntime.start(str(tmp_path), settings) as runtime:
            runtime.storage.publish("orders", 0, [Record(payload=b"new")])
            runtime.storage.partition("orders", 0).roll()
            runtime.storage.retain("orders", 0)
        return [item.code for item in select_faults(plan_of(tmp_path).findings)]

    assert expire(FIRST) == ["index_without_log", "log_head_missing"]
    assert expire(f"orders/{layout.segment_log(0, 4)}") == ["log_head_missing"]


@pytest.mark.slow
@pytest.mark.parametrize(("committed", "old"), [(1, [b"old"]), (3, []), (4, [])])
def test_a_group_reads_to_the_end_of_the_gap_and_gets_every_new_record(tmp_path, committed, old):
    write_two_segments(tmp_path, committed)
    os.truncate(tmp_path / LAST, 10)
    with BrokerProcess(tmp_path) as broker, Client(broker.address) as client:

        def read():
            with Consumer(client, "orders", group="billing", until="end") as consumer:
                return [record.value for record in consumer]

        assert read() == old
        with Producer(client) as producer:
            producer.put("orders", "new")
        assert read() == [b"new"]
