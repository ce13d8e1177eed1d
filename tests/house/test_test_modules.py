"""Helpers that several test modules need are in modules of their own."""

import re
from pathlib import Path

IMPORTS_A_TEST = re.compile(r"^\s*(?:from|import) (?:\w+\.)*test_\w+", re.MULTILINE)


def test_no_module_imports_a_test_module():
    paths = Path(__file__).parents[1].rglob("*.py")
    assert [path.name for path in paths if IMPORTS_A_TEST.search(path.read_text("utf-8"))] == []
