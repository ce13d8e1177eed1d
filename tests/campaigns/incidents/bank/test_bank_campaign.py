"""Run a sample of the bank's campaign. Its option ``--keep`` shows the incidents of a seed."""

import pytest

from campaigns.incidents.bank.campaign import CAMPAIGN


def test_transfers_and_balances_are_whole_or_named_after_two_incidents():
    """Seed 1 zeroes commit markers of a store with withdrawn snapshots."""
    result = CAMPAIGN.run_seed(1)
    assert result.violations == []
    assert result.counts["incidents"] == 2
    assert result.counts["transactions: really incomplete"]


@pytest.mark.slow
def test_no_record_of_an_earlier_life_fills_a_hole():
    """Seed 100,000 truncates a topic, and later creates it again. A hole fits each earlier life."""
    result = CAMPAIGN.run_seed(100_000)
    assert result.violations == []
    assert result.counts["lives that leave commits of the earlier one in the journal"] == 2
    assert result.counts["faults: make_fitting_hole"] == 2


@pytest.mark.full_size
def test_the_list_admits_further_transactions_if_the_loss_exceeds_its_gap():
    """Seed 122 loses 30 offsets after a kill, and the start leaves a gap of 25."""
    assert CAMPAIGN.run_seed(122).violations == []


@pytest.mark.full_size
def test_a_filled_hole_does_not_hide_the_commits_of_a_topic_that_was_put_back():
    assert CAMPAIGN.run_seed(647_493).violations == []


@pytest.mark.full_size
def test_zeros_inside_the_payload_of_the_last_snapshot_are_a_counted_limit():
    result = CAMPAIGN.run_seed(61_009)
    assert (result.violations, "ZEROED_STATE" in result.exemptions) == ([], True)


@pytest.mark.full_size
def test_a_record_with_a_zeroed_key_is_no_record_of_another_history():
    result = CAMPAIGN.run_seed(25_685)
    assert (result.violations, "ZEROED_DOUBTFUL" in result.exemptions) == ([], True)


@pytest.mark.full_size
def test_a_restart_does_not_hide_a_segment_of_which_only_the_marker_is_left():
    result = CAMPAIGN.run_seed(87_712)
    assert (result.violations, "LIKE_EMPTIED" in result.exemptions) == ([], False)
