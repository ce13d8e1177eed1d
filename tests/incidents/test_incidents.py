"""A small part of the campaign."""

from incidents import campaign


def test_a_salvage_is_true_after_any_incident():
    outcomes, broken = campaign.run(range(20, 60))
    assert broken == []
    assert outcomes["incomplete, REFUSES"]
    assert outcomes["complete, no loss, the broker starts"]
