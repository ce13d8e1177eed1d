"""The index of a partition's transactions, at the boundaries of markers and the high watermark."""

import numpy as np
import pytest

from cursus.formats.record import Record
from cursus.replay.checks.transaction_records import (
    DataRecords,
    TransactionIndex,
    is_visible,
    last_stable_offset,
)
from cursus.replay.rows.records import MarkerRow, OpenRun, UnindexedRun

PAY = (b"pay", 0)
RECORDS = OpenRun(*PAY, first_offset=5, count=2, sequences=[(1, 2)])
COMMIT = MarkerRow(*PAY, b"commit", offset=7, coordinator_epoch=0, position=0)
ABORT = MarkerRow(*PAY, b"abort", offset=7, coordinator_epoch=0, position=0)


def build_index(*rows):
    index = TransactionIndex("orders", 0)
    index.add_rows(rows, "", batch_number=0)
    return index


@pytest.mark.parametrize(
    ("rows", "has_records", "is_empty"),
    [
        ([], False, True),
        ([RECORDS], True, False),
        ([COMMIT], False, False),
        ([UnindexedRun(*PAY, 5, 6)], False, False),
    ],
)
def test_any_row_makes_the_index_nonempty(rows, has_records, is_empty):
    index = build_index(*rows)
    assert (index.has_records, index.is_empty) == (has_records, is_empty)


@pytest.mark.parametrize(
    ("rows", "committed", "reused"),
    [
        ([RECORDS], False, set()),
        ([COMMIT], True, set()),
        ([RECORDS, COMMIT], True, set()),
        ([RECORDS, ABORT], False, set()),
        ([RECORDS, COMMIT, OpenRun(*PAY, first_offset=8, count=1)], False, set()),
        ([RECORDS, COMMIT, ABORT], True, {PAY}),  # of two markers at one offset, the first counts
    ],
)
def test_a_commit_marker_must_follow_all_records(rows, committed, reused):
    index = build_index(*rows)
    assert (index.is_committed(PAY), index.reused) == (committed, reused)


@pytest.mark.parametrize(
    ("offset", "hwm", "decision", "visible", "stable"),
    [
        (6, 8, None, True, 8),
        (7, 8, None, False, 8),
        (6, 7, None, False, 5),
        (6, 8, ("committed", 0), True, 8),
        (6, 8, ("committed", 1), False, 5),
        (6, 8, ("committing", 0), False, 5),
    ],
)
def test_a_record_is_visible_before_a_durable_valid_marker(offset, hwm, decision, visible, stable):
    index = build_index(RECORDS, COMMIT)
    record = {"key": PAY, "state": b"open", "marker": b"", "offset": offset}
    assert is_visible(index, lambda *_: decision, **record, high=hwm) is visible
    assert last_stable_offset(index, lambda *_: decision, first_offset=0, high=hwm) == stable


@pytest.mark.parametrize(
    ("key", "state", "offset", "visible"),
    [
        ((b"pay", 1), b"open", 8, True),
        ((b"pay", 1), b"open", 9, False),
        ((b"pay", 1), b"", 8, False),
        (PAY, b"open", 5, False),
        ((b"", 0), b"open", 8, False),
        ((b"", 0), b"", 8, True),
    ],
)
def test_a_settled_transaction_needs_no_marker_object(key, state, offset, visible):
    index = build_index(RECORDS)
    index.settled_epochs, index.settled_offsets = {b"pay": 1}, np.array([9], np.uint64)
    record = {"key": key, "state": state, "marker": b"", "offset": offset}
    assert is_visible(index, lambda *_: None, **record, high=10) is visible


def test_markers_are_counted_below_the_end():
    assert [build_index(COMMIT).count_markers(end) for end in (7, 8)] == [0, 1]


def test_an_abort_is_no_committed_epoch():
    assert build_index(ABORT).highest_epochs() == {b"pay": 0}
    assert build_index(ABORT).highest_epochs(committed=True) == {}


def test_sequence_ranges_may_overlap():
    records = DataRecords(0, sequences=[(7, 7), (1, 4), (2, 2), (4, 5)])
    assert records.select_present(range(9)) == {1, 2, 3, 4, 5, 7}


def test_a_staged_record_is_missing_unless_its_sequence_is_in_the_log():
    staged = [Record(transactional_id=b"pay", sequence=sequence) for sequence in range(4)]
    assert [it.sequence for it in build_index(RECORDS).find_missing_records(staged)] == [0, 3]
