"""The last stable offset passes a transaction only when its marker is durable."""

import pytest

from cursus.broker.partition.visibility import Visibility
from cursus.formats.record import Record
from cursus.formats.segment.control_record import commit_marker
from cursus.replay.checks.transaction_records import DataRecords, Marker, TransactionIndex


@pytest.mark.parametrize(("hwm", "last_stable_offset"), [(5, 5), (6, 5), (7, 7)])
def test_a_marker_counts_only_below_the_high_watermark(hwm, last_stable_offset):
    visibility = Visibility(TransactionIndex("orders", 0))
    record = Record(transactional_id=b"pay", transaction_state=b"open", sequence=1)
    visibility.track_records([record, commit_marker("pay", 0, "orders", 0)], first=5)
    stable = visibility.advance_last_stable_offset(lambda *_: None, log_start=0, hwm=hwm)
    assert stable == last_stable_offset


@pytest.mark.parametrize(("offset", "visible"), [(4, False), (5, True), (6, True)])
def test_records_of_a_commit_since_startup_are_visible_from_its_first_offset(offset, visible):
    visibility = Visibility(TransactionIndex("orders", 0))
    record = Record(offset=offset, transactional_id=b"pay", transaction_state=b"open")
    visibility.track_records([record, record, commit_marker("pay", 0, "orders", 0)], first=5)
    assert visibility.is_record_visible(record, lambda *_: None, hwm=8) == visible


@pytest.mark.parametrize(
    ("marker", "state", "blocked"),
    [
        (None, None, True),
        (None, "committed", True),
        (None, "committing", False),
        (Marker("commit", 6, 0), "aborted", True),
        (Marker("commit", 4, 0), "committed", True),
        (Marker("commit", 6, 0), "committed", False),
        (Marker("abort", 6, 0), None, False),
    ],
)
def test_a_partition_is_blocked_if_no_valid_marker_will_follow(marker, state, blocked):
    index = TransactionIndex("orders", 0)
    index.data_records[b"pay", 0] = DataRecords(first_offset=5)
    if marker:
        index.markers[b"pay", 0] = marker
    assert Visibility(index).is_blocked(lambda *_: state and (state, 0)) == blocked


def test_a_partition_stays_blocked_after_retention_as_its_consumers_do():
    index = TransactionIndex("orders", 0)
    index.data_records[b"pay", 0] = DataRecords(first_offset=5)
    visibility = Visibility(index)
    assert visibility.advance_last_stable_offset(lambda *_: None, log_start=20, hwm=30) == 20
    assert visibility.is_blocked(lambda *_: None)


def test_a_finished_transaction_is_looked_up_only_once():
    index, lookups = TransactionIndex("orders", 0), []
    for epoch in range(3):
        index.data_records[b"pay", epoch] = DataRecords(first_offset=2 * epoch)
        index.markers[b"pay", epoch] = Marker("commit", 2 * epoch + 1, epoch)
    visibility = Visibility(index)
    for _ in range(2):
        assert not visibility.is_blocked(lambda *key: lookups.append(key))
    assert len(lookups) == 3
