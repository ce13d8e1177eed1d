"""Everything that a release offered to programs is still there."""

import re
from copy import copy
from dataclasses import replace
from functools import cache, reduce
from operator import getitem
from pathlib import Path

import pytest
from record_interface import Installed, accepts_calls, read

import inspect_db
from inspect_db.cli import build
from inspect_db.sql import catalogue

HERE = Path(__file__).parent
RECORDS = {path.parent.name: read(path) for path in sorted(HERE.glob("*/interface.txt"))}


@pytest.fixture(scope="module")
def installed(tmp_path_factory):
    return Installed(tmp_path_factory.mktemp("interface"))


@pytest.fixture(scope="module")
def cached_lookups(installed):
    """The releases have most of their subjects in common, so each subject is looked up once."""
    remembering = copy(installed)
    remembering.words = cache(installed.words)
    return remembering


@pytest.mark.parametrize("release", RECORDS)
def test_nothing_that_was_released_is_gone(cached_lookups, release):
    assert len(RECORDS[release]) > 100
    broken = list(cached_lookups.broken(RECORDS[release]))
    if release == "8a1d6e4":
        for line in (HERE / release / "withdrawn.txt").read_text("utf-8").splitlines():
            if line and not line.startswith("#"):
                assert any(re.match(rf"{line}\b", item) for item in broken), f"still there: {line}"
                broken = [item for item in broken if not re.match(rf"{line}\b", item)]
    assert not broken, "\n".join(broken)


@pytest.mark.parametrize(
    ("page", "steps", "printed_by_8a1d6e4"),
    [
        ("group", ["committed", 0], {"lag": 63, "outside_by": 0}),
        (
            "group",
            ["epochs", 0, "revisions", 0],
            {"previous_revision": 15, "log_offset": 71, "timestamp": "2026-09-08T11:47:10.457064Z"},
        ),
        (
            "group",
            ["epochs", 0, "revisions", 0, "items", 0],
            {"item_offset": 444, "previous_offset": 429},
        ),
        ("partition", [], {"record_count": 618, "segment_count": 4, "damaged": 1}),
        ("partition", ["segments", 1], {"expected_next": 336, "record_count": 170}),
    ],
)
def test_old_json_keys_have_their_old_values(installed, page, steps, printed_by_8a1d6e4):
    found = reduce(getitem, steps, installed.pages[page])
    assert {key: found[key] for key in printed_by_8a1d6e4} == printed_by_8a1d6e4


def broken_in(installed, subject):
    return list(installed.broken({subject: RECORDS["244212b"][subject]}))


def test_a_removed_option_is_noticed(installed, monkeypatch):
    others = [one for one in build.command.params if "--hash" not in one.opts]
    monkeypatch.setattr(build.command, "params", others)
    subject = "command inspect-db build"
    assert broken_in(installed, subject) == [f"{subject} lacks --hash"]


def test_a_removed_column_is_noticed(installed, monkeypatch):
    queries = catalogue.named_queries()
    query = queries["backup_offsets"]
    shorter = replace(query, sql=query.sql.replace("max(committed_now) as committed_now,", ""))
    monkeypatch.setitem(queries, query.name, shorter)
    subject = "query backup_offsets"
    assert broken_in(installed, subject) == [f"{subject} lacks committed_now"]


def test_a_removed_function_is_noticed(installed, monkeypatch):
    monkeypatch.delattr(inspect_db, "build")
    assert broken_in(installed, "module inspect_db") == ["module inspect_db lacks build"]


@pytest.mark.parametrize(
    ("new", "accepted"),
    [
        ("a b= * c=", True),
        ("a= b= c= d=", True),
        ("a b= * d= c= **", True),
        ("a b * c=", False),
        ("a d= b= * c=", False),
        ("a * b= c=", False),
        ("a b=", False),
        ("a b= * c= d", False),
    ],
)
def test_a_signature_may_only_accept_more(new, accepted):
    assert accepts_calls(new.split(), ["a", "b=", "*", "c="]) is accepted
