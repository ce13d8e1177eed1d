"""The command line of the campaigns, with a campaign that does no work."""

import argparse

import pytest

from campaigns.incidents.exemptions import InSalvage
from campaigns.incidents.seeds import Campaign


def check_seed(result):
    InSalvage.INVISIBLE_LOSS.applies(result.seed in {2, 3})
    if result.seed == 1:
        raise OSError("no broker has started")
    if result.seed == 3:
        yield "a record is lost"


@pytest.fixture
def run(capsys):
    campaign = Campaign("toy", check_seed, [*InSalvage], measure_ratios=lambda _: [("0%", False)])

    def run_command(words):
        status = campaign.main(argparse.ArgumentParser(), ["--jobs", "1", *words.split()])
        return status, capsys.readouterr().out.splitlines()

    return run_command


def test_a_run_continues_after_failures_and_says_how_to_repeat_them(run):
    status, lines = run("--first 0 --count 5")
    assert status == 1
    assert lines[-3:] == [
        "     2 of 5 seeds broke an invariant",
        "FAILED seed 1: cd tests && python -m toy --first 1 --count 1",
        "FAILED seed 3: cd tests && python -m toy --first 3 --count 1",
    ]


def test_each_exemption_is_counted_even_if_it_never_applied(run):
    _, lines = run("--count 5")
    assert [line.partition(":")[0].strip() for line in lines[-7:-3]] == [
        *("0 ZEROED_VALUE", "0 ZEROED_SNAPSHOT", "0 ZEROED_BUT_CLEAN", "2 INVISIBLE_LOSS")
    ]


@pytest.mark.parametrize(
    ("count", "status", "last_line"),
    [
        (299, 0, "     0 of 299 seeds broke an invariant"),
        (300, 1, "FAILED quota: cd tests && python -m toy --first 10 --count 300"),
    ],
)
def test_only_a_whole_run_can_miss_a_quota(run, count, status, last_line):
    found, lines = run(f"--first 10 --count {count}")
    assert (found, lines[-1]) == (status, last_line)


def test_a_resumed_run_keeps_the_earlier_results(run, tmp_path):
    log = tmp_path / "log"
    run(f"--count 3 --log {log}")
    assert run(f"--count 5 --log {log}")[1][-7:] == run("--count 5")[1][-7:]
    assert len(log.read_text().splitlines()) == 5
