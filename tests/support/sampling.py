"""Which tests each target runs.

``make test`` leaves out the slow tests, and ``make test-slow`` runs only those. Both run a sample
of each campaign and matrix, and ``--full-size`` runs all of it. ::

    @pytest.mark.slow               takes half a second or more, or needs a system package
    @pytest.mark.smoke              not slow, although it is in one of the SLOW_FOLDERS
    @pytest.mark.sample(every=3)    one case in three, and no large fixture
    @pytest.mark.full_size          not in the sample
    size(8, 40)                     a fixture: the first value in the sample, else the second
"""

import zlib
from collections import Counter
from collections.abc import Callable
from functools import cache
from pathlib import Path

import pytest

#: Fixtures that take ten times as long as the others.
LARGE = ("shop-", "manifest-ten-thousand")
SLOW_FOLDERS = [Path(__file__).resolve().parents[1] / name for name in ("campaigns", "system")]


@cache
def _is_in_slow_folder(path: Path) -> bool:
    return any(map(path.is_relative_to, SLOW_FOLDERS))


def pytest_itemcollected(item: pytest.Item) -> None:
    if _is_in_slow_folder(item.path) and not item.get_closest_marker("smoke"):
        item.add_marker("slow")


# Before ``-m`` deselects anything, so that the sample is the same for every target.
@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if config.getoption("--full-size"):
        return
    cases: Counter[str] = Counter()
    kept, dropped = [], []
    for item in items:
        is_named = item.nodeid in config.args  # as in the command that repeats a failure
        (kept if _is_in_sample(item, cases) or is_named else dropped).append(item)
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
def size[T](pytestconfig: pytest.Config) -> Callable[[T, T], T]:
    return lambda sample, full: full if pytestconfig.getoption("--full-size") else sample
