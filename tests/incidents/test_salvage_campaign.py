"""A small part of the campaign."""

import pytest

from incidents import advice, campaign, mishaps


def test_a_salvage_is_true_after_any_incident():
    outcomes, broken = campaign.run(range(20, 60))
    assert broken == []
    assert outcomes["incomplete, REFUSES"]
    assert outcomes["complete, no loss, the broker starts"]


@pytest.mark.slow
def test_a_compacted_neighbour_does_not_hide_an_emptied_segment():
    assert campaign.run(range(1724, 1725)) == (
        {"incomplete, STARTS, BUT DATA MAY BE MISSING": 1},
        [],
    )


@pytest.mark.slow
def test_the_way_out_costs_what_the_verdict_announces():
    counts, broken = advice.run(range(len(mishaps.FIRST)))
    assert broken == []
    assert counts["named correctly"] == counts["with a trace"] == len(mishaps.FIRST)
    assert counts["figures: exact"]


@pytest.mark.full_size
@pytest.mark.parametrize("seed", [376, 387], ids=["old journal", "no journal after a kill"])
def test_losses_that_only_the_journal_could_show_are_announced(seed):
    assert advice.run([seed])[1] == []


def test_if_several_topics_are_behind_any_other_may_be_too():
    assert advice.run([615])[1] == []
