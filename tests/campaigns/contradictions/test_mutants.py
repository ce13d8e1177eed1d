"""A law that nothing can break proves nothing: every broken engine has to be found."""

from __future__ import annotations

import pytest

from campaigns.contradictions import laws, mutants

#: A fault has to show within so many directories.
WITHIN = 20_000
#: Directories that show a rare fault. They are tried first, which only saves time.
SHOWN_BY = {"marker-names-loose": 346, "offset-past-its-end": 2323, "revision-past-its-end": 329}
MUTANTS = {**mutants.PLANNERS, **mutants.EXECUTORS}


def found_by(name: str) -> int | None:
    """The number of a directory on which a broken engine breaks a law."""
    with MUTANTS[name].patched():
        for number in [SHOWN_BY.get(name, 0), *range(WITHIN)]:
            if laws.examine(laws.directory(f"mutant-{number}")[0])[1]:
                return number
    return None


@pytest.mark.sample(every=3)
@pytest.mark.parametrize("name", MUTANTS)
def test_a_broken_engine_is_found(name: str) -> None:
    number = found_by(name)
    assert number is not None, MUTANTS[name].broken
    # The engine that is not broken keeps every law there.
    assert not laws.examine(laws.directory(f"mutant-{number}")[0])[1]
