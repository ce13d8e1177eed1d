"""Generate thousands of inconsistent directories, and check verdict and startup on each.

A failure prints the seed and the smallest directory that still violates the same invariant.
It also prints the command that repeats the seed.
"""

from __future__ import annotations

import traceback
from collections import Counter

import pytest

from campaigns.commands import format_failure
from campaigns.contradictions import adapter, invariants, scene

PARTS = 2


@pytest.mark.parametrize("part", range(PARTS))
def test_contradicting_directories_keep_the_invariants(
    part: int, request: pytest.FixtureRequest, campaign_seed: int
) -> None:
    count = request.config.getoption("--contradictions") // PARTS
    verdicts: Counter[str] = Counter()
    failures = []
    for number in range(campaign_seed, campaign_seed + count):
        seed = f"{part}-{number}"
        try:
            verdict, failure = invariants.check_seed(seed)
        except Exception:
            verdict, failure = "exception", f"seed {seed!r}: {traceback.format_exc()}"
        verdicts[verdict] += 1
        if failure is not None:
            print(format_failure(seed, f"campaigns.contradictions.campaign --seed {seed}"))
            failures.append(failure)
            if len(failures) == 5:
                break
    assert not failures, "\n\n".join(map(str, failures))
    if count >= 250:
        # Otherwise the mutations lead nowhere, and nothing is proven.
        assert (
            min(verdicts[name] for name in invariants.VERDICTS if name != "undetermined")
            > count // 50
        )


def test_directories_that_agree_start_clean() -> None:
    """What the mutations begin with is what an orderly broker leaves: nothing to say about it."""
    for number in range(100):
        files = scene.files(scene.compose(f"whole {number}"))
        verdict, wrong = invariants.examine(files)
        assert verdict == "starts_clean", number
        assert not wrong, (number, *map(str, wrong))
        assert all(item["severity"] == "info" for item in adapter.judge(files)["findings"]), number


def test_a_seed_is_a_directory() -> None:
    assert invariants.directory("0-7") == invariants.directory("0-7")
    assert invariants.directory("0-7") != invariants.directory("0-8")
