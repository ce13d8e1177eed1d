"""What a salvage says about the transactions of a damaged log that it does not examine."""

import pytest
from support import interleaved_logs
from support.store_help import plan_of

from cursus.evidence.directory import LogDirectory
from cursus.formats.record import Record
from cursus.formats.segment.control_record import commit_marker
from inspect_db.salvage.commits.history import CommitHistory
from inspect_db.salvage.metadata.transactions import Journal


@pytest.mark.parametrize(
    "record",
    [
        commit_marker("pay", 0, "orders", 0),
        Record(b"orders", transactional_id=b"pay", transaction_state=b"open"),
    ],
)
@pytest.mark.parametrize(("topic", "certainties"), [("orders", ["unknown"]), ("other", [])])
def test_only_a_log_with_transactions_may_have_incomplete_ones(
    record, topic, certainties, tmp_path
):
    interleaved_logs.write(tmp_path, [record])
    plan, damaged = plan_of(tmp_path), [(topic, 0)]
    with LogDirectory.at(str(tmp_path)) as evidence:
        journal = Journal(evidence, plan.journal)
        history = CommitHistory(evidence, plan, journal, keys=(), read_log=None, repaired=())
        incomplete = history.list_incomplete(damaged, damaged=damaged, may_lack_others=False)
    assert [it.certainty for it in incomplete if it.topic] == certainties
