"""Which logs may be older copies, although they look whole."""

from support.rides import copy
from support.tellers import run_teller

from cursus import layout
from inspect_db.salvage import salvage_with_report


def test_an_older_journal_puts_every_log_in_doubt(tmp_path):
    logs = tmp_path / "logs"
    with run_teller(logs) as teller:
        teller.transfer([0])
    old_journal = copy(logs / layout.JOURNAL, tmp_path / "journal")
    with run_teller(logs) as teller:
        teller.transfer([1])
    copy(old_journal, logs / layout.JOURNAL)
    (audit,) = salvage_with_report(str(logs), str(tmp_path / "saved"), "audit").partitions
    assert any("any log may lack its last records" in text for text in audit.problems)
