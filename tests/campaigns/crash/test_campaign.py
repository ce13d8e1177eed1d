"""How the command of the crash campaign divides its work, and reports failures."""

from collections import Counter
from multiprocessing.pool import ThreadPool

import pytest

from campaigns.crash import campaign
from campaigns.crash.campaign import Result, Task


@pytest.fixture
def tasks(monkeypatch) -> list[Task]:
    """Record the tasks instead of running them. Those of the workload ``produce`` fail."""
    recorded = []

    def run(task: Task) -> Result:
        recorded.append(task)
        assert task.workload != "produce"
        states = range(task.sample if task.part == "power-cut" else 0)
        return Result(seen={f"{task}{number}".encode() for number in states})

    monkeypatch.setattr(campaign, "PARTS", dict.fromkeys(campaign.PARTS, run))
    monkeypatch.setattr(campaign, "WORKLOADS", ["produce"])
    monkeypatch.setattr("multiprocessing.Pool", lambda jobs, initializer: ThreadPool(jobs))
    return recorded


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ("--states 1000", {"kill": 25, "failed-fsync": 25, "power-cut": 1000}),
        ("--faults 2 --sample 100", {"disk-error": 100}),
    ],
)
def test_every_part_gets_its_share_despite_a_failure(tasks, options, expected) -> None:
    assert campaign.main([*options.split(), "--jobs", "1"]) == 1
    assert Counter(task.part for task in tasks for _ in range(task.sample)) == expected


def test_the_last_line_repeats_the_failed_task(tasks, capsys) -> None:
    campaign.main(["--faults", "1", "--seed", "7", "--sample", "10"])
    line = capsys.readouterr().out.splitlines()[-1]
    assert line == (
        "FAILED disk-error of workload produce: cd tests && python -m campaigns.crash.campaign "
        "--only disk-error produce --seed 7 --sample 5"
    )
    assert campaign.main(line.partition("crash.campaign ")[2].split()) == 1
    assert Counter(tasks) == {
        Task("disk-error", "produce", 7, 5): 2,
        Task("disk-error", "7000", 7, 5): 1,
    }
