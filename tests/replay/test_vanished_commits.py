"""The startup check finds commits that only the journal has, except those of an earlier life."""

import pytest
from support.store_help import plan_of
from support.tellers import Teller, cut_unnoticed, run_teller

from cursus import layout
from cursus.replay.checks import topic_lives
from cursus.replay.losses import find_signs_of_loss


def list_messages(logs):
    signs = find_signs_of_loss(plan_of(logs).findings)
    return [it.message for it in signs if it.code == "committed_records_vanished"]


def lacks(names):
    count = "1 committed transaction" if "," not in names else "2 committed transactions"
    return [f"partition 0 lacks the records of {count} that the journal has: {names}"]


def test_reused_offsets_do_not_hide_lost_commits_even_while_the_broker_runs(tmp_path):
    with run_teller(tmp_path) as teller:
        teller.transfer(range(5))
    cut_unnoticed(tmp_path, "debits", 6)
    expected = lacks('"teller" epoch 3, "teller" epoch 4')
    with run_teller(tmp_path) as teller:
        teller.transfer([5])
        assert list_messages(tmp_path) == expected
    assert list_messages(tmp_path) == expected
    assert plan_of(tmp_path).verdict == "starts_clean"


@pytest.mark.parametrize(("name", "lost"), [("t", '"t" epoch 3'), ("t{}", '"t3" epoch 0')])
def test_retention_explains_only_the_commits_before_the_first_in_the_log(name, lost, tmp_path):
    with run_teller(tmp_path) as teller:
        teller.transfer(range(2), name)
        teller.storage.partition("debits", 0).roll()
        teller.transfer(range(2, 4), name)
    for file in (layout.segment_log(0, 0), layout.segment_index(0, 0)):
        (tmp_path / "debits" / file).unlink()
    assert list_messages(tmp_path) == []
    cut_unnoticed(tmp_path, "debits", 6, base=4)
    with run_teller(tmp_path) as teller:
        teller.transfer([4], name)
    assert list_messages(tmp_path) == lacks(lost)


@pytest.mark.parametrize("renew", [Teller.truncate, Teller.recreate])
def test_commits_of_an_earlier_life_are_no_loss(renew, tmp_path):
    with run_teller(tmp_path) as teller:
        teller.transfer(range(2))
        teller.commit("teller", audit="wrong")
        renew(teller, "debits")
        teller.transfer([2])
    assert b"0=-10" in (tmp_path / layout.JOURNAL).read_bytes()
    assert list_messages(tmp_path) == []


@pytest.mark.parametrize(("brief", "names"), [(10**18, ['"teller" epoch 0']), (0, [])])
def test_a_lost_first_commit_is_reported_only_if_the_next_transaction_was_brief(
    brief, names, tmp_path, monkeypatch
):
    monkeypatch.setattr(topic_lives, "_BRIEF", brief)
    with run_teller(tmp_path) as teller:
        teller.transfer([0])
    cut_unnoticed(tmp_path, "debits", 0)
    with run_teller(tmp_path) as teller:
        teller.transfer([1])
    assert list_messages(tmp_path) == [text for it in names for text in lacks(it)]


def test_a_last_state_of_another_id_proves_the_life_of_an_earlier_commit(tmp_path):
    with run_teller(tmp_path) as teller:
        teller.transfer([0], "a")
        teller.transfer([1], "b")
    cut_unnoticed(tmp_path, "debits", 0)
    with run_teller(tmp_path) as teller:
        teller.commit("a", audit="idle")
        teller.transfer([2], "c")
        teller.commit("b", audit="idle")
    assert list_messages(tmp_path) == lacks('"a" epoch 0, "b" epoch 0')
