"""Which records of the transactions from before the startup a read-committed consumer gets."""

import pytest
from msgspec.structs import replace
from support import interleaved_logs

from cursus.broker.blocking import BlockingRuntime
from cursus.broker.partition import fetch
from cursus.broker.partition.visibility import Visibility
from cursus.formats.record import Record
from cursus.formats.segment.control_record import commit_marker
from cursus.replay.checks.transaction_records import TransactionIndex
from cursus.replay.rows.records import MarkerRow, OpenRun

PAY = (b"pay", 0)
RECORD = Record(transactional_id=b"pay", transaction_state=b"open", sequence=1)
MARKER = commit_marker("pay", 0, "orders", 0)


def no_decision(*_):
    return None


def start_with(marker=None, marker_offset=7):
    """The log has records of PAY at offsets 5 and 6."""
    index = TransactionIndex("orders", 0)
    index.add_rows([OpenRun(*PAY, first_offset=5, count=2)], "", 0)
    if marker:
        row = MarkerRow(*PAY, marker, marker_offset, coordinator_epoch=0, position=0)
        index.add_rows([row], "", 0)
    return Visibility(index)


@pytest.mark.parametrize(
    ("marker", "first", "end", "keys"),
    [
        (b"abort", 0, 5, []),
        (b"abort", 0, 6, [PAY]),
        (b"abort", 6, 9, [PAY]),
        (b"abort", 6, 6, []),
        (b"abort", 7, 9, []),
        (b"commit", 0, 9, []),
        (None, 7, 9, [PAY]),
    ],
)
def test_maybe_hidden_keys_overlap_the_range(marker, first, end, keys):
    assert list(start_with(marker).find_maybe_hidden_keys(first, end)) == keys


@pytest.mark.parametrize(("marker_offset", "stable"), [(4, 5), (5, 5), (7, 9)])
def test_a_marker_decides_only_earlier_records(marker_offset, stable):
    visibility = start_with(b"commit", marker_offset)
    assert visibility.advance_last_stable_offset(no_decision, log_start=0, hwm=9) == stable


def test_a_marker_after_the_startup_commits_records_from_before_it():
    visibility, record = start_with(), replace(RECORD, offset=5)
    assert not visibility.is_record_visible(record, no_decision, hwm=7)
    visibility.track_records([MARKER], first=7)
    assert visibility.is_record_visible(record, no_decision, hwm=8)


@pytest.mark.parametrize("min_columnar_records", [1, 64])
def test_fetch_passes_a_page_of_hidden_records(min_columnar_records, tmp_path, monkeypatch):
    monkeypatch.setattr(fetch, "MIN_COLUMNAR_RECORDS", min_columnar_records)
    abort = replace(MARKER, transaction_marker=b"abort", transaction_state=b"aborted")
    records = [RECORD, abort, replace(RECORD, epoch=1), commit_marker("pay", 1, "orders", 0)]
    records = [replace(it, topic=b"orders", offset=offset) for offset, it in enumerate(records)]
    interleaved_logs.write(tmp_path, records)
    with BlockingRuntime.start(str(tmp_path)) as runtime:
        partition = runtime.storage.inner.topics.partition("orders", 0)
        page = runtime.storage.run(
            fetch.fetch(partition, 0, no_decision, committed=True, max_records=2, max_bytes=9999)
        )
    assert (page.records, page.runs[0].last_offset, page.next) == (1, 2, 4)
