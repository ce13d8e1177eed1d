"""Run a few seeds of the campaign, which between them have each kind of repair."""

import pytest

from campaigns.live_copy.campaign import CAMPAIGN


@pytest.mark.slow
def test_a_live_copy_follows_work_and_survives_accidents():
    counts, broken = CAMPAIGN.run([25, 28, 31])
    assert broken == []
    assert counts["updates refused"]
    assert len([name for name in counts if name.startswith("repairs")]) == 5


@pytest.mark.slow
def test_an_emptied_segment_behind_a_deleted_one_is_no_loss():
    """Compaction removes a segment, an accident those around it, and these are put back."""
    counts, broken = CAMPAIGN.run([136411523])
    assert broken == []
    assert counts["accidents: lose_first_segments"] == counts["repairs: files put back"] == 1
