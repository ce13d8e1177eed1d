"""Run a sample of the incident campaigns, and the seeds that guard particular scenarios.

``advice.run`` returns counts and a list of violations. To see the faults that a seed injects, print
``advice.scenario_for_seed(seed).story``; pass ``only`` if the test does.
"""

import pytest

from campaigns.incidents import advice, campaign, pairs, restarts, scenarios
from campaigns.incidents.recovery import Operator

#: The seeds below were found with these accidents, and mean something else with more of them.
KINDS = ("kill", "copy_while", "old_", "leave", "zero", "rename")
ONLY = {"lose", *(name for name in scenarios.WEIGHTS if name.startswith(KINDS))}


def test_a_salvage_is_true_after_any_incident():
    outcomes, broken = campaign.run(range(20, 60))
    assert broken == []
    assert outcomes["incomplete, REFUSES"]
    assert outcomes["complete, no loss, the broker starts"]


def test_zeros_inside_a_value_pass_only_if_its_checksum_is_lost_too():
    results = [campaign.CAMPAIGN.run_seed(seed, checksums=True) for seed in range(48, 56)]
    assert [it.describe() for it in results if it.violations] == []
    assert [it.seed for it in results if "ZEROED_VALUE" in it.exemptions] == [51]


def test_a_changed_record_without_a_copy_can_be_left_out_or_kept():
    counts, broken = advice.run([1_000_030], checksums=True)
    assert (broken, counts["changed records left out"]) == ([], 1)


def test_a_compacted_neighbour_does_not_hide_an_emptied_segment():
    """Seed 1724 empties a segment next to a compacted one. The loss must still be reported."""
    assert campaign.run(range(1724, 1725)) == (
        {"incomplete, STARTS, BUT DATA MAY BE MISSING": 1},
        [],
    )


def test_the_way_out_costs_what_the_verdict_announces(size):
    """Seeds 0 to 7 inject the common faults that ``scenarios.FIRST`` lists."""
    seeds = [0, 1, 2, 3, 5, 6, 4, 7][: size(6, 8)]
    counts, broken = advice.run(seeds)
    assert broken == []
    assert counts["named correctly"] == counts["with a trace"] == len(seeds) - 1
    assert counts["figures: exact"]
    assert counts["recoveries"] >= 3


def test_a_backup_fills_the_gap_on_which_the_application_has_run():
    counts, broken = advice.run([500_020])
    assert broken == []
    assert (counts["lost ends: proven"], counts["recoveries"]) == (2, 1)


def test_the_restarted_application_registers_its_lost_groups_again():
    groups = []

    class LostGroup(restarts.RestartScenario):
        def _run_application(self, storage):
            storage.delete_group("mail")
            super()._run_application(storage)
            groups.extend(storage.groups)

    LostGroup(500_020, advice.history(20_000, False, False))
    assert "mail" in groups


@pytest.mark.full_size
def test_a_lost_head_stays_a_loss_after_a_purge_and_a_live_copy_has_its_records():
    counts, broken = advice.run([17])
    assert (counts["with mixed retention: lost heads"], broken) == (1, [])


@pytest.mark.full_size
@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(224, id="an older directory is offered records that expired later"),
        pytest.param(500_281, id="the same offer in another history"),
        pytest.param(500_195, id="a deletion removes the proof that the manifest is old"),
        pytest.param(500_253, id="a killed recovery is run again"),
        pytest.param(507_030, id="no file has the commit in which the broker was killed"),
        pytest.param(207_004, id="groups have read on in the newer directory"),
        pytest.param(3010, id="a new disk gets records that expired later"),
        pytest.param(611_005, id="a backup restores records that expired later"),
    ],
)
def test_a_rare_incident_breaks_no_invariant(seed):
    assert advice.run([seed])[1] == []


@pytest.mark.full_size
def test_a_backup_restores_a_changed_record_unless_it_has_the_damage_itself():
    """These seeds compare with backups. One record is restored, and one good record is kept."""
    counts, broken = advice.run([1_000_025, 1_000_029, 1_000_037])
    assert broken == []
    assert (counts["records restored"], counts["good records reported and kept"]) == (1, 1)
    assert counts["aged"] == 3


def test_a_further_accident_keeps_the_warning_about_a_copy_of_a_running_broker():
    """Seed 0 copies the directory while the broker writes. Each further fault is added to that."""
    counts, broken = pairs.run([0], further=["lose_offsets", "lose_manifest", "rename_folder"])
    assert broken == []
    assert counts["pairs"]


@pytest.mark.full_size
@pytest.mark.parametrize("seed", [376, 387], ids=["old journal", "no journal after a kill"])
def test_losses_that_only_the_journal_could_show_are_announced(seed):
    """The journal is older than the logs, or missing.

    Seed 376 copies a running broker's journal before most logs, and zeroes a part of ``trips``.
    Seed 387 kills the broker during a commit, and then deletes the journal.
    """
    assert advice.run([seed], only=ONLY)[1] == []


@pytest.mark.full_size
@pytest.mark.parametrize("seed", [7031, 7069, 7087], ids=["events", "topic", "marker"])
def test_the_bounds_hold_after_two_accidents(seed):
    """The impact figures must hold when two faults combine.

    Seed 7031 deletes the manifest and zeroes a part of the event log ``trips``. Seed 7069 deletes
    the files of ``trips`` and zeroes a part of the manifest. Seed 7087 copies a running broker's
    directory, and zeroes a part of ``rides`` that a backup covers.
    """
    assert advice.run([seed], only=ONLY)[1] == []


@pytest.mark.full_size
def test_a_commit_that_is_finished_again_in_a_lost_log_is_announced():
    """Seed 300105 removes the directory of ``payments`` and zeroes a part of the journal."""
    assert advice.run([300105])[1] == []


@pytest.mark.full_size
def test_if_several_topics_are_behind_any_other_may_be_too():
    """Seed 615 copies a running broker's topics one by one, and zeroes a part of ``rides``."""
    assert advice.run([615], only=ONLY)[1] == []


@pytest.mark.full_size
@pytest.mark.parametrize("accident", ["diverge", "truncate_topic"])
def test_the_invariant_about_copies_notices_an_offer_that_is_not_made(accident, monkeypatch):
    """The invariant must fail if the operator gets no optional steps. ``only`` sets the fault."""
    assert advice.run([10], only={accident})[1] == []
    accept = Operator.accept
    monkeypatch.setattr(Operator, "accept", lambda operator, _: accept(operator, []))
    assert "no command gets" in advice.run([10], only={accident})[1][0]


@pytest.mark.full_size
def test_the_invariant_about_copies_notices_an_empty_disk_that_is_not_filled(monkeypatch):
    """The invariant must fail if the operator gets no recovery steps. ``only`` sets the fault."""
    assert advice.run([10], only={"empty_disk"})[1] == []
    follow = Operator.follow
    monkeypatch.setattr(Operator, "follow", lambda operator, _: follow(operator, []))
    assert "no command gets" in advice.run([10], only={"empty_disk"})[1][0]


@pytest.mark.full_size
def test_a_deletion_is_deliberate_although_the_topic_was_once_truncated():
    """Seed 20446 deletes the topic ``offers`` on purpose."""
    assert advice.run([20446])[1] == []


@pytest.mark.full_size
def test_a_group_without_its_registration_keeps_its_offsets_if_the_directory_is_kept():
    """Seed 20113 copies a running broker's files, and loses a ``__consumer_offsets`` segment."""
    assert advice.run([20113])[1] == []


@pytest.mark.full_size
def test_a_recovery_is_offered_for_the_oldest_records_of_a_diverged_copy():
    """Seed 400072 runs a broker on a backup, and deletes the oldest segment of ``rides``."""
    assert advice.run([400072])[1] == []


@pytest.mark.full_size
def test_the_journals_copy_of_a_zeroed_value_is_no_further_loss():
    assert campaign.run([841_322]) == ({"incomplete, STARTS CLEAN": 1}, [])


def test_a_salvage_goes_on_if_the_journals_commits_fit_an_unreadable_segment():
    assert campaign.run([945_952]) == ({"incomplete, REFUSES": 1}, [])


@pytest.mark.full_size
def test_the_steps_keep_the_deleted_records_of_a_recreated_topic_out():
    counts, broken = advice.run([846971])
    assert (counts["backups passed without a recreated topic"], broken) == (1, [])


@pytest.mark.full_size
def test_undecided_records_from_a_backup_do_not_count_as_recoverable():
    """Seed 7238 fills a log up to a group's offset, which is before some commit markers."""
    assert advice.run([7238], checksums=True)[1] == []
