"""Run a few seconds of the soak test, and prove that its checks detect deliberate bugs.

The seed only makes the load repeatable; it does not select a scenario.

These tests do not check time or memory. ``make soak`` runs the full length.
"""

import os
from pathlib import Path

import pytest

from campaigns.simulation.ledger import InvariantError
from campaigns.soak.campaign import soak
from campaigns.soak.ledger import Ledger, Marks
from campaigns.soak.usage import Usage, leaks, usage_of
from cursus.client import PartitionOffsets

pytestmark = pytest.mark.skipif(not Path("/proc/self/fd").exists(), reason="needs /proc of Linux")


def test_every_answer_under_mixed_load_agrees_with_the_ledger(tmp_path: Path) -> None:
    counts = soak(tmp_path, seconds=3, restarts=1, seed=1).counts
    assert counts["restarts with SIGTERM"] == counts["restarts with SIGKILL"] == 1
    assert counts["records read again"] > 0


def test_a_lost_record_is_noticed(tmp_path: Path) -> None:
    with pytest.raises(InvariantError, match=r"^(there|back): .*events"):
        soak(tmp_path, seconds=30, restarts=0, seed=1, mutant="record")


@pytest.mark.parametrize(
    ("invariant", "answer"),
    [
        ("there", lambda ledger, values: ledger.read(0, 0, 0, values[1])),
        ("there", lambda ledger, values: ledger.read(0, 0, 0, values[0][:-1])),
        ("once", lambda ledger, values: ledger.read(0, 2, 2, values[1])),
        ("order", lambda ledger, values: ledger.read(0, 0, 1, values[1])),
        ("order", lambda ledger, values: ledger.read_in_group(0, 1, values[1])),
        ("group", lambda ledger, _: ledger.committed(0, 1)),
        ("back", lambda ledger, _: ledger.committed(0, 0, at_least=1)),
        (
            "there",
            lambda ledger, _: ledger.listed([PartitionOffsets(0, 0, 1, 1, 1)], [Marks(0, 2)]),
        ),
        (
            "retention",
            lambda ledger, _: ledger.listed([PartitionOffsets(0, 1, 2, 2, 2)], [Marks()]),
        ),
    ],
)
def test_the_ledger_refuses_a_wrong_answer(invariant: str, answer) -> None:
    ledger, values = Ledger("t", 1, 100, retention_bytes=1 << 20), []
    for offset in range(2):
        number, value = ledger.new_record(producer=0, partition=0)
        ledger.stored(number, 0, offset)
        values.append(value)
    ledger.close()
    with pytest.raises(InvariantError, match=f"^{invariant}: "):
        answer(ledger, values)


def test_steady_growth_is_a_leak_but_a_warm_up_and_peaks_are_not() -> None:
    calm = [Usage(50_000 + 100 * min(n, 100), 100 + 50 * (n % 7 == 0), 16) for n in range(600)]
    assert leaks(calm) == []
    growing = [Usage(50_000 + 10 * n, 100 + n // 30, 16 + n // 60) for n in range(600)]
    assert [text.split()[0] for text in leaks(growing)] == ["memory", "descriptors", "threads"]


def test_a_sample_counts_an_open_file() -> None:
    with Path(os.devnull).open("rb"):
        during = usage_of(os.getpid())
    assert usage_of(os.getpid()).descriptors < during.descriptors
