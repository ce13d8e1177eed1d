"""Run a few seeds of the campaign, which between them have each kind of repair."""

import pytest

from campaigns.live_copy.campaign import CAMPAIGN


@pytest.mark.slow
def test_a_live_copy_follows_work_and_survives_accidents():
    counts, broken = CAMPAIGN.run([25, 28, 31])
    assert broken == []
    assert counts["updates refused"]
    assert len([name for name in counts if name.startswith("repairs")]) == 5
