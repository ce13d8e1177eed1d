"""Only ``cursus.replay.suspects`` derives the damaged part of a directory from a finding.

A finding can be about another file than the one in its path, so splitting that path can blame
the wrong topic. tests/replay/test_suspects.py checks the behaviour.
"""

import ast
from pathlib import Path

import pytest

INSPECTOR = Path(__file__).resolve().parents[2] / "inspect_db"
READERS_OF_FINDINGS = [
    "check/classification.py",
    "check/renames.py",
    "incident/assess.py",
    "incident/causes.py",
    "incident/damage.py",
    "incident/group_offsets.py",
    "incident/planner.py",
    "salvage/backups/comparison.py",
    "salvage/metadata/definitions.py",
    "salvage/reading/problems.py",
]


@pytest.mark.parametrize("module", READERS_OF_FINDINGS)
def test_module_does_not_split_the_path_of_a_finding(module):
    tree = ast.parse((INSPECTOR / module).read_text("utf-8"))
    calls = {ast.unparse(node.func) for node in ast.walk(tree) if isinstance(node, ast.Call)}
    splits = {call for call in calls if call.endswith((".path.partition", ".path.split"))}
    assert splits <= {"entry.path.partition", "entry.path.split"}  # an entry is a file
