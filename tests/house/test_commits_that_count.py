"""SQL says which commits count with ``@is_in_history``, and in no other way.

The macro is in ``inspect_db/schema/__init__.py``. With a condition that is spelled out, a reader
cannot tell a decision from an omission.
"""

import re
from pathlib import Path

import pytest

PACKAGE = Path(__file__).resolve().parents[2] / "inspect_db"
_STATE = "'deleted'"
#: A condition that leaves out that state.
SPELLING = re.compile(
    rf"(?:<>|!=|\bis\s+not|\bnot\s+in\s*\([^)]*?|\bnot\s+\(?[\w.]+\s+(?:=|is|in\s*\([^)]*?))\s*{_STATE}",
    re.IGNORECASE,
)
OF_RECORDS = "it selects the records of any topic, which no backup adds"
#: How often a file spells such a condition out, and why.
EXEMPT = {
    "schema/__init__.py": (1, "defines the macro"),
    "schema/002_consumers.sql": (1, "the stored state of a live record is null"),
    "queries/never_received.sql": (1, "this is the state of a group"),
    "load/tables/staged_records.py": (1, OF_RECORDS),
    "queries/backup_records.sql": (2, OF_RECORDS),
    "fleet/notes.py": (1, OF_RECORDS),
}


def test_no_file_spells_out_which_commits_count() -> None:
    counts = {
        path.relative_to(PACKAGE).as_posix(): len(SPELLING.findall(path.read_text("utf-8")))
        for path in (*PACKAGE.rglob("*.py"), *PACKAGE.rglob("*.sql"))
    }
    found = {name: n for name, n in counts.items() if n}
    assert found == {name: count for name, (count, _) in EXEMPT.items()}


@pytest.mark.parametrize(
    "condition",
    [
        *("s.state<>'deleted'", "state != 'deleted'", "state IS NOT 'deleted'"),
        *("state not in ('backup', 'deleted')", "not state = 'deleted'"),
        "not (s.state in ('deleted'))",
    ],
)
def test_the_test_sees_a_spelling(condition: str) -> None:
    assert len(SPELLING.findall(condition)) == 1
