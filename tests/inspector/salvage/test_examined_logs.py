"""Examining only the faulty logs gives the same salvage as examining all of them."""

import shutil

import pytest
from support.rides import copy
from support.tellers import cut_unnoticed, list_frames, run_teller, zero_frames

from inspect_db.salvage import salvage_with_report
from inspect_db.salvage.commits.suspects import Suspects


def leave_intact(logs):
    pass


def tear_tail(logs):
    path, _ = list_frames(logs, "debits")
    data = path.read_bytes()
    path.write_bytes(data + data[:30])


def zero_commit(logs):
    zero_frames(logs, "debits", [2, 3])


def lose_marker(logs):
    cut_unnoticed(logs, "debits", 7)


def lose_topic(logs):
    shutil.rmtree(logs / "debits")


def reuse_offsets(logs):
    cut_unnoticed(logs, "debits", 4)
    with run_teller(logs) as teller:
        teller.transfer([4, 5])


def reuse_offsets_and_tear_tail(logs):
    reuse_offsets(logs)
    tear_tail(logs)


def reuse_offsets_and_change_length(logs):
    """The startup check does not compare this log with the journal, and a salvage repairs it."""
    reuse_offsets(logs)
    path, _ = list_frames(logs, "debits")
    path.write_bytes(b"\x40" + path.read_bytes()[1:])


@pytest.fixture(scope="module")
def transfers(tmp_path_factory):
    logs = tmp_path_factory.mktemp("transfers") / "logs"
    with run_teller(logs) as teller:
        teller.transfer(range(4))
    return logs


@pytest.mark.parametrize(
    ("accident", "incomplete_epochs"),
    [
        (leave_intact, []),
        (tear_tail, []),
        (zero_commit, []),
        (lose_marker, []),
        (lose_topic, [0, 1, 2, 3]),
        (reuse_offsets, [2, 3]),
        (reuse_offsets_and_tear_tail, [2, 3]),
        (reuse_offsets_and_change_length, [2, 3]),
    ],
)
def test_the_choice_of_logs_changes_no_report(
    accident, incomplete_epochs, transfers, tmp_path, monkeypatch
):
    accident(logs := copy(transfers, tmp_path / "logs"))
    report = salvage_with_report(str(logs), str(tmp_path / "faulty"))
    monkeypatch.setattr(Suspects, "_select_faulty", lambda self, _: self.members)
    monkeypatch.setattr(Suspects, "is_affected", lambda self, key: key in self.members)
    assert report == salvage_with_report(str(logs), str(tmp_path / "all"))
    named = [it.epoch for it in report.incomplete_transactions if it.transactional_id]
    assert named == incomplete_epochs
