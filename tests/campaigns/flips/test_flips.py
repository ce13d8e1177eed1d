"""Run a sample of the campaign, and show that it needs the checksums."""

from campaigns.flips import campaign
from campaigns.incidents.history import put
from campaigns.incidents.stores import without_checksums


def test_no_change_escapes_the_verdict_or_reaches_a_consumer():
    counts, broken = campaign.CAMPAIGN.run(range(11, 24))
    assert broken == []
    assert counts["under a running broker"]
    assert counts["reads that fail"]
    assert counts["repairs after a broker has run"]


def test_the_campaign_fails_on_a_store_without_checksums(monkeypatch):
    monkeypatch.setattr(campaign, "put", lambda files, root: put(without_checksums(files), root))
    broken = "".join(campaign.CAMPAIGN.run(range(4))[1])
    assert "the strict verdict exits with 0" in broken
    assert "receives a changed record" in broken
    assert "after a repair, these files differ" in broken


def test_a_changed_offset_in_a_compacted_segment_ends_no_read_in_silence():
    assert campaign.CAMPAIGN.run([356, 398])[1] == []
