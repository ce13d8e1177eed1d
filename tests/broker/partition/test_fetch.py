"""A read-committed fetch hides the same records by column as one record at a time."""

from random import Random

import pytest
from support import interleaved_logs as logs

from cursus.broker.blocking import BlockingRuntime
from cursus.broker.partition import fetch as fetching
from cursus.formats.record import decode


def served(storage, most):
    partition, decide = storage._partition(logs.TOPIC, 0), storage.inner.decision
    offset, found = 0, []
    while True:
        limits = {"max_records": most, "max_bytes": 1 << 20}
        page = storage.run(fetching.fetch(partition, offset, decide, committed=True, **limits))
        if not page.records:
            return found, page.next
        for run in page.runs:
            data, start = run.data.tobytes(), run.start.tolist()
            found += (decode(data, start[n] + 4, start[n + 1]) for n in range(len(run)))
        offset = page.next


@pytest.mark.slow
@pytest.mark.parametrize("fewest", [1, 2**31])
@pytest.mark.parametrize("seed", range(4))
def test_the_last_marker_decides_each_record(seed, fewest, tmp_path, monkeypatch):
    monkeypatch.setattr(fetching, "MIN_COLUMNAR_RECORDS", fewest)
    records = logs.history(Random(seed), 300)
    logs.write(tmp_path, records, (0, 100, 101))
    expected = [
        it
        for it in records
        if not it.is_control and it.transaction_state != b"aborted"
        if not it.transactional_id or logs.markers_after(records, it)[-1] == b"commit"
    ]
    with BlockingRuntime.start(str(tmp_path)) as runtime:
        for most in (3, 9999):
            assert served(runtime.storage, most) == (expected, len(records))
