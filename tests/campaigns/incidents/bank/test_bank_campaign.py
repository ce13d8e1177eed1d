"""Run a sample of the bank's campaign. Its option ``--keep`` shows the incidents of a seed."""

from campaigns.incidents.bank.campaign import run_seed


def test_transfers_and_balances_are_whole_or_named_after_two_incidents():
    """Seed 1 zeroes commit markers of a store with withdrawn snapshots."""
    result = run_seed(1)
    assert result["violations"] == []
    assert result["counts"]["incidents"] == 2
    assert result["counts"]["transactions: really incomplete"]
