"""Compaction releases the last record of a forgotten producer, and a restart keeps it forgotten."""

from contextlib import contextmanager

import pytest
from support.store_help import OperationRecorder, files, plan_of

from cursus.broker.blocking import BlockingRuntime
from cursus.broker.machine import this_machine
from cursus.broker.settings import Settings
from cursus.formats.record import Record
from cursus.storage.errors import WriteRefusedError
from cursus.storage.log_settings import LogSettings

#: Each record gets a segment of its own.
SETTINGS = Settings(
    log=LogSettings(
        log_segment_bytes=1024, log_index_size_bytes=4096, log_min_cleanable_dirty_ratio=0.01
    )
)


@contextmanager
def started(place, machine=None):
    machine = machine or this_machine(files(OperationRecorder()))
    with BlockingRuntime.start(str(place), SETTINGS, machine) as runtime:
        assert runtime.plan.verdict == "starts_clean", runtime.plan.first_cause
        yield runtime.storage


def send(storage, key, producer="", sequence=0):
    record = Record(key=key, payload=b"v" * 600, producer_id=producer.encode(), sequence=sequence)
    return list(storage.publish("prices", 0, [record]))


def offsets(storage):
    return [record.offset for record in storage.partition("prices", 0).records()]


def fill(storage):
    """Offset 0 of ``p`` has a key of its own. Its last record, at offset 1, is superseded."""
    given = {"partitions": 1, "cleanup_policy": "compact", "idempotent": True}
    storage.create_topic("prices", given)
    send(storage, b"once", "p", 1)
    send(storage, b"often", "p", 2)
    send(storage, b"often")
    send(storage, b"active")


@pytest.mark.slow
@pytest.mark.parametrize("in_a_child", [False, True])
def test_the_last_record_stays_until_its_producer_is_forgotten(tmp_path, in_a_child):
    with started(tmp_path, this_machine() if in_a_child else None) as storage:
        fill(storage)
        assert storage.compact("prices", 0).skipped_reason == "no_superseded_records"
        assert storage.forget_producers("prices", 0, ttl_ns=-1) == 1
        assert storage.compact("prices", 0).records_removed == 1
        assert offsets(storage) == [0, 2, 3]


def test_an_earlier_record_does_not_bring_the_producer_back(tmp_path):
    with started(tmp_path) as storage:
        fill(storage)
        storage.forget_producers("prices", 0, ttl_ns=-1)
        storage.compact("prices", 0)
    with started(tmp_path) as storage:
        assert offsets(storage) == [0, 2, 3]
        with pytest.raises(WriteRefusedError, match="must have seqNum 1"):
            send(storage, b"often", "p", 2)  # a late retry must not overwrite the newer value
        assert send(storage, b"anew", "p", 1) == [4]  # and a new beginning is no duplicate
    with started(tmp_path) as storage:
        assert send(storage, b"anew", "p", 1) == []
        assert send(storage, b"anew", "p", 2) == [5]


def test_a_producer_that_only_the_log_knows_is_saved_before_compaction(tmp_path):
    with started(tmp_path) as storage:
        fill(storage)
        storage.forget_producers("prices", 0, ttl_ns=-1)
        send(storage, b"active")
        send(storage, b"active")
    with started(tmp_path) as storage:  # nothing was compacted, so the log brings `p` back
        assert storage.compact("prices", 0).records_removed == 1
    with started(tmp_path) as storage:
        assert offsets(storage) == [0, 1, 2, 4, 5]
        assert send(storage, b"often", "p", 2) == []


def test_without_a_checkpoint_the_log_alone_counts(tmp_path):
    with started(tmp_path) as storage:
        fill(storage)
        send(storage, b"active")
        send(storage, b"active")
        assert storage.compact("prices", 0).records_removed == 1
    (tmp_path / "prices" / "partition_0.producers").unlink()
    assert plan_of(tmp_path).partitions["prices", 0].producers.effective["p"].sequence == 2
