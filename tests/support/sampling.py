"""``make test`` runs a sample of each campaign and matrix, and ``--full-size`` runs all of it.

::

    @pytest.mark.sample(every=3)    one case in three, and no large fixture
    @pytest.mark.full_size          not in the sample
    size(8, 40)                     a fixture: the first number in the sample, else the second
"""

from __future__ import annotations

import zlib
from collections import Counter
from collections.abc import Callable

import pytest

#: Fixtures that take ten times as long as the others.
LARGE = ("shop-", "manifest-ten-thousand")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if config.getoption("--full-size"):
        return
    cases: Counter[str] = Counter()
    kept, dropped = [], []
    for item in items:
        (kept if _is_in_sample(item, cases) else dropped).append(item)
    config.hook.pytest_deselected(items=dropped)
    items[:] = kept


def _is_in_sample(item: pytest.Item, cases: Counter[str]) -> bool:
    if item.get_closest_marker("full_size"):
        return False
    marker = item.get_closest_marker("sample")
    if marker is None:
        return True
    test, _, case = item.nodeid.partition("[")
    if any(name in case for name in LARGE):
        return False
    cases[test] += 1
    # Each test begins at another case, so that tests of the same fixtures cover different ones.
    return (cases[test] + zlib.crc32(test.encode())) % marker.kwargs["every"] == 0


@pytest.fixture(scope="session")
def size(pytestconfig: pytest.Config) -> Callable[[int, int], int]:
    return lambda sample, full: full if pytestconfig.getoption("--full-size") else sample
