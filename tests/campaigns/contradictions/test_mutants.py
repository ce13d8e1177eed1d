"""The invariants must detect every mutant, which is an engine with a deliberate bug."""

import pytest

from campaigns.contradictions import invariants, mutants

#: A fault has to show within this many directories.
MAX_DIRECTORIES = 20_000
#: Directories that show a rare fault. They are tried first, which only saves time.
KNOWN_SEEDS = {"marker-names-loose": 346, "offset-past-its-end": 2323, "revision-past-its-end": 329}
MUTANTS = {**mutants.PLANNERS, **mutants.EXECUTORS}


def find_revealing_directory(name: str) -> int | None:
    """Return the number of a directory on which the mutant violates an invariant, or ``None``."""
    with MUTANTS[name].patched():
        for number in [KNOWN_SEEDS.get(name, 0), *range(MAX_DIRECTORIES)]:
            if invariants.examine(invariants.directory(f"mutant-{number}")[0])[1]:
                return number
    return None


@pytest.mark.sample(every=3)
@pytest.mark.parametrize("name", MUTANTS)
def test_a_broken_engine_is_found(name: str) -> None:
    number = find_revealing_directory(name)
    assert number is not None, MUTANTS[name].broken
    # The engine that is not broken keeps every invariant there.
    assert not invariants.examine(invariants.directory(f"mutant-{number}")[0])[1]
