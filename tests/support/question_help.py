"""Load fixtures/questions, and build the databases on which the SQL tests run them.

A question is a named query, with its parameters and its expected rows for several log directories.
"""

import json
import re
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

from cursus.formats import timestamps
from inspect_db import load
from support import database_help

ROOT = database_help.ROOT / "questions"
#: The expected rows assume that the broker starts at this time.
AS_OF = timestamps.parse("2026-10-02T00:00:00Z")


@dataclass(frozen=True)
class Question:
    """One file of fixtures/questions."""

    name: str
    parameters: dict[str, Any]
    columns: tuple[str, ...]
    answers: dict[str, list[list[Any]]]

    @property
    def backup(self) -> str | None:
        """Name of the directory that takes the place of the other one."""
        return self.parameters.get("backup")

    def listed(self, rows: Any) -> Any:
        """The rows that the file lists. ``unread.json`` says it omits those without a commit."""
        if self.name != "unread":
            return rows
        return [row for row in rows if row[self.columns.index("committed_offset")] is not None]


def _read(path: Path) -> Question:
    found = json.loads(path.read_text("utf-8"))
    return Question(
        found["name"], found["parameters"], tuple(found["columns"]), dict(found["answers"])
    )


QUESTIONS = {path.stem: _read(path) for path in sorted(ROOT.glob("*.json"))}
CASES = [(name, where) for name, question in QUESTIONS.items() for where in question.answers]


@cache
def log_dir(name: str) -> Path:
    """Return the log directory ``name``. Tests share it, and must not modify it."""
    own = ROOT / "directories" / name / "log_dir"
    return own if own.exists() else database_help.log_dir(name)


@cache
def database(name: str) -> Path:
    """Return a database of the log directory ``name``, including payloads."""
    target = database_help.temporary_folder("cursus-questions-") / f"{name}.db"
    load.build(str(log_dir(name)), str(target), load.BuildOptions(AS_OF, payload_bytes=65_535))
    return target


def unordered(rows: Any) -> list[str]:
    """Return rows in a form that compares equal in any order. Duplicates are kept."""
    return sorted(json.dumps(list(row)) for row in rows)


def parameter_names(sql: str) -> set[str]:
    """Names of the parameters in a statement."""
    return set(re.findall(r"(?<![:\w]):([a-z]\w*)", sql))
