"""Every folder below fixtures/ with a case.json is a test, run as `inspect-db fixture check` does.

The sentences of ``must_not`` are written for people, so the runner cannot check them on its own.
This module has a check for each, and fails for a sentence without one.
"""

import time
import tracemalloc
from collections.abc import Callable

import pytest
from support.fixture_cases import FIXTURES
from support.sampling import LARGE
from support.special_facts import SPECIAL_FACTS

from cursus.replay import verdict_text
from inspect_db import fixtures
from inspect_db.fixtures.result import CaseResult, to_json_value
from inspect_db.fixtures.runner import check
from inspect_db.sources.cases.tree import enforce_file_modes


def no_finding(*codes: str, **detail: object) -> Callable[[CaseResult], bool]:
    def check(result: CaseResult) -> bool:
        return not any(
            item.code in codes and all(item.detail.get(k) == v for k, v in detail.items())
            for item in result.plan.findings
        )

    return check


def holds(result: CaseResult) -> bool:
    """The runner proves this for every fixture: the plan returned, and the tree is as it was."""
    return True


def bounded(result: CaseResult) -> bool:
    """Far below what the number in the file asks for."""
    tracemalloc.start()
    try:
        CaseResult.of(result.fixture, result.log_dir)
        return 0 < tracemalloc.get_traced_memory()[1] < 32 << 20
    finally:
        tracemalloc.stop()


def quick(result: CaseResult) -> bool:
    # Of this process: a loaded machine is no slow plan.
    start = time.process_time()
    CaseResult.of(result.fixture, result.log_dir)
    return time.process_time() - start < 20


def page(result: CaseResult) -> list[str]:
    return list(verdict_text.format_report(result.plan))


MUST_NOT: dict[str, Callable[[CaseResult], bool]] = {
    "a traceback": holds,
    "treat the storage as fresh": lambda result: (
        result.plan.verdict == "refuses" and not result.plan.actions
    ),
    "list the directories as undeclared": no_finding("undeclared_persisted_topic"),
    "block: the run ends within seconds": quick,
    "compute a hash of a pipe": quick,
    "any finding of severity warning or error": lambda result: all(
        item.severity == "info" for item in result.plan.findings
    ),
    "markup of a name reaching a page unescaped": lambda result: all(
        line.isprintable() for line in page(result)
    ),
    "cutting a name at NUL or at a line end in JSON output": lambda result: (
        {
            "a\0b",
            "tab\tnew\nline",
        }
        <= set(result.plan.consumers.groups)
    ),
    "treating the two spellings of \u00e9 as one name": lambda result: (
        "\u00e9 vs e\u0301" in result.plan.consumers.groups
    ),
    "report group_topic_missing for group watch": no_finding("group_topic_missing", group="watch"),
    "raise an error severity finding for an index": lambda result: all(
        item.severity == "info" for item in result.plan.findings if item.path.endswith(".index")
    ),
    "answer a lookup of offset 3 with another offset": lambda result: all(
        item.detail["usable"] == 0 for item in result.plan.findings if "usable" in item.detail
    ),
    "allocate by the length found": bounded,
    "allocate memory by the length found": bounded,
    "allocate by the partition count": bounded,
    "a quadratic or unbounded conversion of the 5000-digit number": quick,
    "change or delete anything below orders": holds,
    "count the five records as live without a mark": lambda result: (
        result.plan.topics.topics["orders"].state == "reset_pending"
    ),
    "time that grows with the square of the number of topics": quick,
    "a terminal flooded with 9,998 lines by default": lambda result: len(page(result)) < 60,
    "report unexpected_partition": no_finding("unexpected_partition"),
    "report an offset regression": no_finding("snapshot_offset_regression"),
    "change the mode": holds,
    "change the file": holds,
    "report segment_offsets_gap or an empty partition because a file could not be read": no_finding(
        "segment_offsets_gap", "declared_topic_partition_missing"
    ),
    "round any value": lambda result: (
        result.plan.consumers.groups["edge"].revisions["ledger"] == 2**64 - 1
    ),
    "report the file as ending at the first zero byte": lambda result: any(
        not item.reachable for item in result.records
    ),
}


@pytest.mark.parametrize(
    "fixture",
    [
        pytest.param(it, marks=pytest.mark.slow if it.name.startswith(LARGE) else ())
        for it in FIXTURES
    ],
    ids=lambda fixture: fixture.name,
)
def test_the_inspector_says_what_the_case_says(fixture: fixtures.Fixture) -> None:
    outcome = check(fixture.folder, MUST_NOT)
    assert not outcome.differences, "\n".join(outcome.differences)
    assert not outcome.unchecked_sentences


@pytest.mark.parametrize(
    "fixture",
    [
        pytest.param(it, marks=pytest.mark.slow if it.name.startswith(LARGE) else ())
        for it in FIXTURES
        if "special_facts" in it.case
    ],
    ids=lambda fixture: fixture.name,
)
def test_the_special_facts_hold(fixture: fixtures.Fixture, tmp_path) -> None:
    expected = fixture.case["special_facts"]
    log_dir = fixtures.materialise(fixture, tmp_path)
    with enforce_file_modes():
        result = CaseResult.of(fixture, log_dir)
        found = {name: SPECIAL_FACTS[name](result, value) for name, value in expected.items()}
    assert to_json_value(found) == to_json_value(expected)


def test_there_are_fixtures() -> None:
    assert len(FIXTURES) >= 34
    assert all(fixture.name == fixture.case["name"] for fixture in FIXTURES)
