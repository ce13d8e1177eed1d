"""After common faults, an operator follows only the numbered steps, up to the restart."""

import os

import pytest
from support.archives import unpack_tar

from campaigns.incidents.advice import history
from campaigns.incidents.advice_invariants import facts, nothing_is_invented
from campaigns.incidents.recovery import Operator, resume_application
from campaigns.incidents.scenarios import FaultScenario


def inject_fault(accident, work, day, seed=0):
    """Inject ``accident``, and return the scenario and its operator.

    ``day`` selects the backup that the operator passes to the verdict, or is ``None``.
    """
    scenario = FaultScenario(seed, days := history(0, False), chosen=[accident])
    scenario.interruption = None, False, 0
    scenario.named = scenario.copies = [] if day is None else [days.stops[day]]
    return scenario, Operator(work, scenario)


def follow(scenario, operator):
    verdict = operator.ask()
    operator.follow(verdict["way_out"])
    outcome = resume_application(operator.logs, scenario.ledger)
    assert not list(nothing_is_invented(scenario, outcome))
    assert not facts(scenario, outcome)["never_read"]
    assert outcome.offsets.items() >= scenario.ledger.records.items()
    received = {(group, it) for group, entries in outcome.received.items() for it in entries}
    return verdict, received & scenario.ledger.processed


@pytest.mark.full_size
def test_lost_offsets_come_from_the_backup(tmp_path):
    scenario, operator = inject_fault("lose_offsets", tmp_path, day=1)
    _, again = follow(scenario, operator)
    since = scenario.ledger.processed - scenario.copies[0].ledger.processed
    # The journal has the commits of billing.
    assert again == {(group, entry) for group, entry in since if group != "billing"}
    assert all(f'"{group}"' in operator.refusal for group, _ in again)


def test_zeros_after_the_last_commit_repeat_nothing(tmp_path):
    """The scenario is a tail of zeros after the last commit, with the backup of day 1."""
    scenario, operator = inject_fault("zero_tail", tmp_path, day=1, seed=1)
    verdict, again = follow(scenario, operator)
    assert (verdict["remedy"], again) == ("rebuild", set())


@pytest.mark.full_size
def test_a_segment_that_was_deleted_to_free_space_comes_back(tmp_path):
    scenario, operator = inject_fault("delete_oldest", tmp_path, day=2)
    (backup,) = operator.backups
    if not backup.is_dir():
        unpack_tar(backup, tmp_path / "unpacked")
        operator.backups = [backup := (tmp_path / "unpacked/logs").rename(tmp_path / "backup")]
    for path in operator.logs.rglob("*"):  # a backup keeps the times
        os.utime(backup / path.relative_to(operator.logs), ns=(path.stat().st_mtime_ns,) * 2)
    verdict, again = follow(scenario, operator)
    assert (verdict["data_may_be_missing"], again) == (True, set())


def test_a_new_host_gets_the_backup_from_a_tar_file(tmp_path):
    scenario, operator = inject_fault("empty_disk", tmp_path, day=2)
    if (backup := operator.backups[0]).is_dir():
        operator.run(f"tar czSf night.tgz '{backup.name}' && rm -r '{backup.name}'")
        operator.backups = [tmp_path / "night.tgz"]
    verdict, again = follow(scenario, operator)
    assert (verdict["offers"], again) == ([], set())
