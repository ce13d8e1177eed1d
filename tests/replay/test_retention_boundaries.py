"""When a segment rolls or expires, and what the startup says about an overdue one."""

import pytest

from cursus.replay.retention_rules import (
    ActiveLog,
    Segment,
    count_expired,
    describe_overdue,
    is_roll_due,
)
from cursus.storage.log_settings import LogSettings

HOUR = 3600 * 10**9


@pytest.mark.parametrize(
    ("hours", "max_bytes", "age", "expired"),
    [(1, 0, HOUR, 0), (1, 0, HOUR + 1, 2), (0, 0, HOUR, 0), (0, 300, 0, 0), (0, 299, 0, 1)],
)
def test_a_segment_expires_only_above_a_positive_limit(hours, max_bytes, age, expired):
    settings = LogSettings(log_retention_hours=hours, log_retention_bytes=max_bytes)
    assert count_expired(settings, "orders", [Segment(100, written_ns=0)] * 3, age) == expired


@pytest.mark.parametrize(
    ("written_hours", "expired"), [([0, 0, 3, 3], 2), ([0, 3, 0, 3], 1), ([3, 0, 0, 3], 0)]
)
def test_retention_stops_at_the_first_segment_that_has_not_expired(written_hours, expired):
    segments = [Segment(100, written_ns=hours * HOUR) for hours in written_hours]
    assert (
        count_expired(LogSettings(log_retention_hours=1), "orders", segments, 3 * HOUR) == expired
    )


@pytest.mark.parametrize(
    ("roll_ms", "size", "age", "due"),
    [(1, 1, 10**6, True), (1, 1, 10**6 - 1, False), (1, 0, HOUR, False), (0, 1, HOUR, False)],
)
def test_a_segment_with_records_rolls_at_its_age(roll_ms, size, age, due):
    assert is_roll_due(LogSettings(log_segment_roll_ms=roll_ms), size, age) is due


@pytest.mark.parametrize(
    ("hours", "max_bytes", "removal"),
    [
        (1, 0, "at the first check"),
        (1.5, 0, "from 1970-01-01 03:30 UTC"),
        (2, 100, "exceeds 100 bytes"),
        (0, 100, "exceeds 100 bytes"),
        (0, 99, "at the first check"),
    ],
)
def test_the_note_on_an_overdue_segment_predicts_its_removal(hours, max_bytes, removal):
    settings = LogSettings(
        log_segment_roll_ms=1, log_retention_hours=hours, log_retention_bytes=max_bytes
    )
    log = ActiveLog("orders", settings, Segment(100, written_ns=2 * HOUR, born_ns=HOUR))
    [(_, note)] = describe_overdue([log], [], now_ns=3 * HOUR)
    assert "2 hours ago" in note
    assert removal in note


@pytest.mark.parametrize(
    ("topic", "revision", "written_ns", "notes"),
    [
        ("orders", 2, 1, 0),
        ("__consumer_offsets", 2, 1, 1),
        ("__consumer_offsets", 1, 1, 0),
        ("__consumer_offsets", 2, 0, 0),
    ],
)
def test_a_note_needs_a_file_time_and_something_to_remove(topic, revision, written_ns, notes):
    settings = LogSettings(log_segment_roll_ms=1, log_retention_hours=0, log_retention_bytes=0)
    log = ActiveLog(topic, settings, Segment(100, written_ns))
    assert len(list(describe_overdue([log], [{"orders": revision}], HOUR))) == notes
