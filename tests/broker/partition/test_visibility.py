"""The last stable offset passes a transaction only when its marker is durable."""

import pytest

from cursus.broker.partition.visibility import Visibility
from cursus.formats.record import Record
from cursus.formats.segment.control_record import commit_marker
from cursus.replay.checks.transaction_records import TransactionIndex


@pytest.mark.parametrize(("hwm", "last_stable_offset"), [(5, 5), (6, 5), (7, 7)])
def test_a_marker_counts_only_below_the_high_watermark(hwm, last_stable_offset):
    visibility = Visibility(TransactionIndex("orders", 0))
    record = Record(transactional_id=b"pay", transaction_state=b"open", sequence=1)
    visibility.track_records([record, commit_marker("pay", 0, "orders", 0)], first=5)
    stable = visibility.advance_last_stable_offset(lambda *_: None, log_start=0, hwm=hwm)
    assert stable == last_stable_offset
