"""The inspector's tests compact logs only to get their data."""

import pytest

from cursus.broker import machine
from cursus.storage.log.compaction import compact_copies


@pytest.fixture(scope="module", autouse=True)
def compaction_without_a_child():
    """A child costs a start of Python, and writes the same bytes (test_compaction_child.py)."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(machine, "compact_in_a_child", compact_copies)
        yield
