"""The table by which the journal is believed about a part of a commit that a log lacks."""

import pytest

from inspect_db.salvage.commits.credibility import Clues, weigh_clues

IN_LIFE = "is_in_life_by_files is_in_life_by_journal has_life_any_commit"
#: The clues that are true, and the decision.
TABLE = [
    # Each of these shows that the commit is in the history of the logs.
    (f"{IN_LIFE} has_trace", "proven"),
    (f"{IN_LIFE} precedes_branch", "proven"),
    (f"{IN_LIFE} fits_a_gap", "proven"),
    (f"{IN_LIFE} knows_last_commit_of_id", "proven"),
    (IN_LIFE, "doubtful"),
    # A journal that is behind the logs cannot continue them.
    (f"{IN_LIFE} is_journal_behind has_trace", "proven"),
    (f"{IN_LIFE} is_journal_behind fits_a_gap precedes_branch", "proven"),
    (f"{IN_LIFE} is_journal_behind fits_a_gap knows_last_commit_of_id", "doubtful"),
    (f"{IN_LIFE} is_journal_behind precedes_branch", "abandoned"),
    # Retention.
    (f"{IN_LIFE} has_trace fits_a_gap may_have_expired", "doubtful"),
    # After a truncation, only the topic's files prove the life.
    (f"{IN_LIFE} has_trace was_truncated has_intact_sibling", "proven"),
    ("is_in_life_by_journal has_trace", "proven"),
    ("is_in_life_by_journal has_trace was_truncated", "doubtful"),
    # Nothing proves the life, but a gap can have taken the proof.
    ("has_trace fits_a_gap", "doubtful"),
    ("has_trace fits_a_gap was_truncated has_life_any_commit", "doubtful"),
    ("has_trace fits_a_gap was_truncated", "earlier_life"),
    ("has_trace fits_a_gap has_intact_sibling", "earlier_life"),
    ("has_trace", "earlier_life"),
    ("is_journal_behind", "earlier_life"),
]


@pytest.mark.parametrize(("true_clues", "expected"), TABLE)
def test_the_clues_decide(true_clues, expected):
    clues = dict.fromkeys(Clues._fields, False) | dict.fromkeys(true_clues.split(), True)
    assert weigh_clues(Clues(**clues)) == expected
