"""A case never passes in silence with a false expectation."""

import json
import shutil
from functools import reduce
from operator import getitem

import pytest
from support.fixture_cases import ROOT

from inspect_db.cli.program import run
from inspect_db.fixtures.checking import check
from inspect_db.fixtures.facts import FACTS

#: Words for people, and the input of the check. Neither is an expectation.
NO_EXPECTATIONS = {
    *("name", "title", "kind", "sources", "why", "spec", "reading", "notes", "note", "case"),
    *("what", "prepare_note", "as_of", "prepare", "modes", "accepted_variants", "optional"),
    "absent_groups",  # any other name is absent too
}
QUICK = ["segment-name-other-base", "zero-tail-of-three-bytes"]
ALL = sorted(path.parent.name for path in ROOT.glob("*/case.json"))


def leaves(value, path=()):
    """The path of each value. Of a list, and of a map of many things, only the first items."""
    if isinstance(value, dict):
        for name in list(value)[: 3 if len(path) > 2 and path[1] == "facts" else None]:
            if name not in NO_EXPECTATIONS:
                yield from leaves(value[name], (*path, name))
    elif isinstance(value, list):
        for at, item in enumerate(value[:1]):
            yield from leaves(item, (*path, at))
    else:
        yield path


def outcome_with(folder, case, path, value):
    changed = json.loads(json.dumps(case))
    reduce(getitem, path[:-1], changed)[path[-1]] = value
    (folder / "case.json").write_text(json.dumps(changed))
    return check(folder)


def is_listed(outcome, path, value):
    place = "".join(f"[{it}]" if isinstance(it, int) else f".{it}" for it in path)[1:]
    return value in outcome.sentences or any(place.startswith(it) for it in outcome.members)


def copied(name, tmp_path):
    folder = shutil.copytree(ROOT / name, tmp_path / name)
    return folder, json.loads((folder / "case.json").read_text())


@pytest.mark.parametrize(
    "name", [it if it in QUICK else pytest.param(it, marks=pytest.mark.full_size) for it in ALL]
)
def test_a_wrong_value_of_any_member_fails_or_is_listed(name, tmp_path):
    folder, case = copied(name, tmp_path)
    assert check(folder).passed
    silent = []
    for path in leaves(case):
        true = reduce(getitem, path, case)
        if isinstance(true, bool):
            wrong = [not true]
        elif isinstance(true, int):
            # A case that accepts any position can be a few bytes from the one that is found.
            step = 700 if path[-1] == "position" else 7
            wrong = [true + 1, true - 1] if path[0] == "files" else [true + step]
        else:
            wrong = ["wrong", 77] if true is None else ["wrong"]
        for value in wrong:
            outcome = outcome_with(folder, case, path, value)
            if outcome.passed and not is_listed(outcome, path, value):
                silent.append((path, value))
    assert silent == []


@pytest.mark.parametrize(
    ("name", "path", "value", "told"),
    [
        (QUICK[0], ("broker", "expected_offset"), 21, "first cause: expected"),
        (QUICK[0], ("broker", "found_offset"), 11, "first cause: expected"),
        (QUICK[0], ("broker", "repairs"), [{"path": "a", "position": 1}], "expected cuts at"),
        (QUICK[0], ("files", "bytes"), 1, "files.bytes: expected 1, but the case stores"),
        (QUICK[1], ("broker", "repairs", 0, "bytes"), 4, "found a cut of 3 bytes"),
        ("written-by-244212b", ("broker", "path"), "orders", "first cause: expected"),
    ],
)
def test_these_members_are_compared(name, path, value, told, tmp_path):
    assert told in "\n".join(outcome_with(*copied(name, tmp_path), path, value).lines())


def test_what_nobody_can_compare_is_named(tmp_path, capsys):
    folder, case = copied(QUICK[0], tmp_path)
    case["inspector"]["other_findings"] = "Exactly three."
    case["broker"]["code"] = None
    case["expected_lag"] = 5
    (folder / "case.json").write_text('{"broker": {"effect": "starts"},' + json.dumps(case)[1:])
    assert run(["fixture", "check", str(folder)]) == 0
    assert (
        "  not checked: broker.code, inspector.other_findings, expected_lag, fault, "
        'the first of two members "broker"\n'
    ) in capsys.readouterr().out


def test_the_general_facts_are_documented():
    page = (ROOT.parent / "docs" / "regression-cases.md").read_text()
    assert [name for name in FACTS if f"`{name}`" not in page] == []
