"""The broker says what retention has deleted, why, and who had not read it."""

import logging

import pytest
from support.upkeep_help import DELETES, HOUR, MINUTE, ManualMachine, store

from cursus import layout
from cursus.formats.record import Record
from cursus.server.monitoring.metrics import _upkeep_metrics


def test_each_deletion_is_logged_and_counted(tmp_path, caplog):
    caplog.set_level(logging.INFO, "cursus.broker.upkeep")
    with store(tmp_path, ManualMachine()) as running:
        storage = running.storage
        storage.create_topic("capped", DELETES)
        storage.create_topic("hourly", {"partitions": 1, "retention_hours": 1})
        for topic, segments in [("capped", 1), ("hourly", 2)]:
            for _ in range(segments):
                storage.publish(topic, 0, [Record(payload=b"x")] * 3)
                storage.partition(topic, 0).roll()
        for group, topic, offset in [
            ("done", "hourly", 6),
            ("a\nb", "hourly", 4),
            ("all", "h*", 0),
        ]:
            storage.register_group(group, topic, 1)
            storage.commit_offsets(group, "hourly", {0: offset})
        storage.register_group("default-group", "capped", 1)
        capped, hourly = (
            sum(path.stat().st_size for path in tmp_path.glob(f"{topic}/*.log"))
            for topic in ("capped", "hourly")
        )
        running.after(HOUR + 5 * MINUTE)
        totals = {it.name: it.samples[0].value for it in _upkeep_metrics(running.upkeep)}
    assert [(it.levelname, it.message) for it in caplog.records if "deleted" in it.message] == [
        (
            "INFO",
            f"retention deleted offsets 0 to 2 of topic capped, partition 0 (1 segment, {capped} "
            "bytes) because of retention_bytes=1; groups that had not read that far: "
            "default-group (at 0)",
        ),
        (
            "WARNING",
            f"retention deleted offsets 0 to 5 of topic hourly, partition 0 (2 segments, {hourly} "
            "bytes) because of retention_hours=1; groups that had not read that far: "
            r"a\nb (at 4), all (at 0)",
        ),
    ]
    assert totals["cursus_storage_retention_deleted_segments"] == 3
    assert totals["cursus_storage_retention_deleted_bytes"] == capped + hourly


@pytest.mark.parametrize(
    ("lost", "offsets"),
    [([0], "3 to 8"), ([3], "0 to 2 and 6 to 8"), ([6], "0 to 5"), ([0, 3, 6], None)],
)
def test_a_lost_segment_is_neither_logged_nor_counted_as_deleted(tmp_path, caplog, lost, offsets):
    caplog.set_level(logging.INFO, "cursus.broker.upkeep")
    with store(tmp_path, ManualMachine()) as running:
        running.storage.create_topic("t", {"partitions": 1, "retention_hours": 1})
        for _ in range(3):
            running.storage.publish("t", 0, [Record(payload=b"x")] * 3)
            running.storage.partition("t", 0).roll()
        running.after(30 * MINUTE)
        for base in lost:
            (tmp_path / "t" / layout.segment_log(0, base)).unlink()
        running.after(2 * HOUR)
        assert running.storage.inner.topics.offsets(("t", 0))[0] == 9
        assert running.upkeep.deleted_segments == 3 - len(lost)
    lines = [it.message for it in caplog.records if "retention deleted" in it.message]
    expected = f"retention deleted offsets {offsets} of topic t, partition 0 (2 segments"
    assert [it[: len(expected)] for it in lines] == [expected] * bool(offsets)
