"""A small part of the campaign."""

import pytest

from campaigns.incidents import advice, campaign, mishaps, pairs
from campaigns.incidents.recovery import Operator

#: The seeds below were found with these accidents, and mean something else with more of them.
KINDS = ("kill", "copy_while", "old_", "leave", "zero", "rename")
ONLY = {"lose", *(name for name in mishaps.WEIGHTS if name.startswith(KINDS))}


def test_a_salvage_is_true_after_any_incident():
    outcomes, broken = campaign.run(range(20, 60))
    assert broken == []
    assert outcomes["incomplete, REFUSES"]
    assert outcomes["complete, no loss, the broker starts"]


def test_a_compacted_neighbour_does_not_hide_an_emptied_segment():
    assert campaign.run(range(1724, 1725)) == (
        {"incomplete, STARTS, BUT DATA MAY BE MISSING": 1},
        [],
    )


def test_the_way_out_costs_what_the_verdict_announces(size):
    seeds = [0, 1, 2, 3, 5, 6, 4, 7][: size(6, 8)]
    counts, broken = advice.run(seeds)
    assert broken == []
    assert counts["named correctly"] == counts["with a trace"] == len(seeds) - 1
    assert counts["figures: exact"]
    assert counts["recoveries"] >= 3


@pytest.mark.full_size
def test_a_backup_restores_a_changed_record_unless_it_has_the_damage_itself():
    counts, broken = advice.run([1_000_025, 1_000_029, 1_000_037])
    assert broken == []
    assert (counts["records restored"], counts["good records reported and kept"]) == (1, 1)
    assert counts["aged"] == 3


def test_a_further_accident_keeps_the_warning_about_a_copy_of_a_running_broker():
    counts, broken = pairs.run([0], further=["lose_offsets", "lose_manifest", "rename_folder"])
    assert broken == []
    assert counts["pairs"]


@pytest.mark.full_size
@pytest.mark.parametrize("seed", [376, 387], ids=["old journal", "no journal after a kill"])
def test_losses_that_only_the_journal_could_show_are_announced(seed):
    assert advice.run([seed], only=ONLY)[1] == []


@pytest.mark.full_size
@pytest.mark.parametrize("seed", [7031, 7069, 7087], ids=["events", "topic", "marker"])
def test_the_bounds_hold_after_two_accidents(seed):
    assert advice.run([seed], only=ONLY)[1] == []


@pytest.mark.full_size
def test_a_commit_that_is_finished_again_in_a_lost_log_is_announced():
    assert advice.run([300105])[1] == []


@pytest.mark.full_size
def test_if_several_topics_are_behind_any_other_may_be_too():
    assert advice.run([615], only=ONLY)[1] == []


@pytest.mark.full_size
@pytest.mark.parametrize("accident", ["diverge", "truncate_topic"])
def test_the_law_about_copies_notices_an_offer_that_is_not_made(accident, monkeypatch):
    assert advice.run([10], only={accident})[1] == []
    accept = Operator.accept
    monkeypatch.setattr(Operator, "accept", lambda operator, _: accept(operator, []))
    assert "no command gets" in advice.run([10], only={accident})[1][0]


@pytest.mark.full_size
def test_the_law_about_copies_notices_an_empty_disk_that_is_not_filled(monkeypatch):
    assert advice.run([10], only={"empty_disk"})[1] == []
    follow = Operator.follow
    monkeypatch.setattr(Operator, "follow", lambda operator, _: follow(operator, []))
    assert "no command gets" in advice.run([10], only={"empty_disk"})[1][0]


@pytest.mark.full_size
def test_a_deletion_is_deliberate_although_the_topic_was_once_truncated():
    assert advice.run([20446])[1] == []


@pytest.mark.full_size
def test_a_group_without_its_registration_keeps_its_offsets_if_the_directory_is_kept():
    assert advice.run([20113])[1] == []


@pytest.mark.full_size
def test_a_recovery_is_offered_for_the_oldest_records_of_a_diverged_copy():
    assert advice.run([400072])[1] == []
