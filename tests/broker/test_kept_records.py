"""A broker keeps all records unless somebody sets a retention, and says so at startup."""

import logging
import os

import pytest

from cursus.broker.blocking import BlockingRuntime
from cursus.broker.settings import Settings
from cursus.formats.record import Record

TOPICS = {
    "plain": {},
    "clicks": {"retention_hours": 1},
    "traces": {"retention_bytes": 1000},
    "prices": {"cleanup_policy": "compact"},
    "carts": {"event_sourcing": True},
}
FOR_EVER = "for ever, unless their topic has its own retention or is compacted"
UNLESS = "unless their topic has its own retention, is compacted or stores events"


@pytest.mark.parametrize(
    ("settings", "topics", "line"),
    [
        ({}, ["plain", "carts"], f"{FOR_EVER} (such topics now: none)"),
        ({}, list(TOPICS), f'{FOR_EVER} (such topics now: "clicks", "prices", "traces")'),
        (
            {"log_retention_hours": 168},
            ["plain", "carts"],
            f'for 168 hours, {UNLESS} (such topics now: "carts")',
        ),
        (
            {"log_retention_hours": 1, "log_retention_bytes": 5000},
            [],
            f"for 1 hour or until their partition exceeds 5,000 bytes, {UNLESS} "
            "(such topics now: none)",
        ),
    ],
)
def test_the_start_says_what_is_kept(tmp_path, caplog, settings, topics, line):
    with BlockingRuntime.start(tmp_path) as runtime:
        for name in topics:
            runtime.storage.create_topic(name, {"partitions": 1} | TOPICS[name])
    caplog.set_level(logging.INFO)
    caplog.clear()
    with BlockingRuntime.start(tmp_path, Settings.from_settings(settings)):
        assert f"records are kept {line}" in caplog.messages


@pytest.mark.parametrize(("limit", "segments"), [({}, 3), ({"log_retention_hours": 168}, 1)])
def test_only_a_chosen_retention_deletes_old_segments(tmp_path, limit, segments):
    settings = Settings.from_settings(limit | {"log_segment_bytes": 1024})
    with BlockingRuntime.start(tmp_path, settings, upkeep=True) as runtime:
        runtime.storage.create_topic("bills", {"partitions": 1})
        for _ in range(3):
            runtime.storage.publish("bills", 0, [Record(payload=bytes(700))])
        for path in tmp_path.glob("bills/*.log"):
            os.utime(path, (1e9, 1e9))
        runtime.storage.run(runtime.upkeep.retain())
    assert len(list(tmp_path.glob("bills/*.log"))) == segments
