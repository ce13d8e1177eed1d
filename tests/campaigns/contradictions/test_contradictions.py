"""Generate thousands of inconsistent directories, and check verdict and startup on each.

A failure prints the seed and the smallest directory that still violates the same invariant.
It also prints the command that repeats the seed.
"""

import traceback
from collections import Counter

import pytest

from campaigns.commands import format_failure
from campaigns.contradictions import adapter, encoding, invariants, scene

PARTS = 2
#: The last record of stock/0 has no marker, and the journal has only an old tombstone of its ID.
LOST_MARKER_SEED = "1-988788726"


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


def test_a_lost_marker_is_damage_before_expiry_empties_the_journal() -> None:
    assert invariants.check_seed(LOST_MARKER_SEED) == ("starts_with_damage", None)


def leave_tombstones(files: scene.Files, **changes: object) -> scene.Files:
    """Replace each transaction in the journal with a tombstone that the next startup removes."""
    tombstone = {"expired": True, "messages": [], "offsets": []}
    tombstone |= {"created_at": scene.LONG_AGO, "updated_at": scene.LONG_AGO}
    states = encoding.transactions(files[encoding.JOURNAL] or b"").values()
    return files | {encoding.JOURNAL: encoding.journal([it | tombstone | changes for it in states])}


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"state": "committed"}, "starts_with_damage"),
        ({"epoch": 2}, "starts_with_damage"),
        ({"id": "another"}, "starts_with_damage"),
        # The journal keeps an entry, so the verdict is the one that stored cases expect.
        ({"updated_at": scene.WHEN}, "starts_clean"),
        ({"expired": False}, "starts_clean"),
    ],
)
def test_expiry_does_not_worsen_the_verdict_on_a_lost_marker(
    changes: dict[str, object], expected: str
) -> None:
    files = leave_tombstones(invariants.directory(LOST_MARKER_SEED)[0], **changes)
    assert invariants.examine(files) == (expected, [])
    faults = [it["code"] for it in adapter.judge(files)["findings"] if it["severity"] != "info"]
    assert faults == ["txn_record_unresolved"], "the journal is not to blame"


def test_expiry_may_empty_the_journal_of_a_healthy_directory() -> None:
    # Without the seed's mutations, startup finishes the commit and writes its marker.
    files = adapter.start(scene.files(scene.compose(LOST_MARKER_SEED))).files
    files = leave_tombstones(files)
    assert invariants.examine(files) == ("starts_clean", [])
    assert adapter.start(files).files[encoding.JOURNAL] == b""
