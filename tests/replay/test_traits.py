"""The catalogue refuses a finding whose treatment a command would have to guess."""

import pytest

from cursus.catalogue import ACTIONS, INCIDENTS, Trait, codes_with
from cursus.catalogue.traits import parse_traits


@pytest.mark.parametrize(
    ("effect", "words", "error"),
    [
        ("ignores", "torn", "unknown or repeated trait torn"),
        ("ignores", "incident=flood", "trait incident=flood"),
        ("ignores", "incident=crash incident=missing", "trait incident=missing"),
        ("repairs", "action=guess", "trait action=guess"),
        ("ignores", "loss_sign salvage_counts", "needs incident=KIND"),
        ("ignores", "incident=missing loss_sign_if_stopped", "needs one of salvage_counts"),
        ("ignores", "incident=missing loss_sign salvage_counts salvage_reports", "needs one of"),
        ("repairs", "torn_write", "needs action=KIND"),
        ("recovers", "", "needs action=KIND"),
    ],
)
def test_an_open_question_is_refused(effect, words, error):
    with pytest.raises(ValueError, match=error):
        parse_traits("new_code", effect, words.split())


def test_one_entry_answers_for_all_commands():
    code = "hwm_checkpoint_ahead_of_log"
    assert (INCIDENTS[code], ACTIONS[code]) == ("missing", "lower_hwm")
    assert code in codes_with(Trait.SALVAGE_COUNTS) & codes_with(Trait.LOSS_SIGN_IF_STOPPED)
    assert "snapshot_file_damaged" not in ACTIONS


def test_every_trait_is_used():
    assert [trait for trait in Trait if not codes_with(trait)] == []


def test_released_digests_omit_the_same_findings():
    assert codes_with(Trait.NOT_IN_DIGEST) == {
        "txn_expiry_due",
        "file_changed_while_reading",
        "early_transactions_unchecked",
    }
