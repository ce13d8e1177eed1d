"""Every place that shows damage says the same, and it is true.

The truth is what plain loops find in the files (``reference_queries``), by the definitions in
fixtures/questions. It is compared with the sentences of the verdict, its JSON, the database
and the page of the partition, for every capture, case and fixture.
"""

import os
import re
from collections import Counter, defaultdict
from collections.abc import Iterable
from pathlib import Path

import pytest
from support import database_help as help_
from support import reference_queries
from support.browse_help import site
from support.reference_parser import Directory

from cursus import layout
from cursus.catalogue.findings import Finding
from inspect_db.datasette.urls import encode
from inspect_db.incident.verdict import finding_json

#: Ten thousand topics without a record, and records that the plain loops do not know.
FIXTURES = sorted(set(help_.FIXTURES) - {"manifest-ten-thousand-topics", "legacy-august"})
Partition = tuple[str, int]
Range = tuple[int, int]
#: What a sentence says of records by their offsets, and the kind that this is.
SAID = {
    "damaged": re.compile(r"^records? ([\d to]+)(?: and records? ([\d to]+))? (?:is|are) damaged"),
    "unreachable": re.compile(r"Records? ([\d to]+) can still be read"),
    "missing": re.compile(r"^records? ([\d to]+) (?:is|are) missing"),
}


def truth(log_dir: Path) -> dict[Partition, dict[str, list[Range]]]:
    """The offsets that readers do not get: by partition and kind, as the files show them."""
    found: dict[Partition, dict[str, list[Range]]] = defaultdict(lambda: defaultdict(list))
    for topic, partition, kind, first, last, count in reference_queries.damage(Directory(log_dir)):
        assert int(count) == int(last) - int(first) + 1
        found[topic, partition][kind].append((int(first), int(last)))
    return found


def said(findings: Iterable[Finding], kind: str) -> set[Range]:
    """The ranges of a kind that the sentences name."""
    found = set()
    for item in findings:
        for match in SAID[kind].finditer(item.message):
            for text in filter(None, match.groups()):
                first, _, last = text.partition(" to ")
                found.add((int(first), int(last or first)))
    return found


def partition_of(item: Finding) -> Partition | None:
    """The partition that a finding is about, by its facts or by the name of its file."""
    topic, _, name = item.path.partition("/")
    number = item.detail.get("partition", layout.classify((topic, name), directory=False).partition)
    return None if number is None else (topic, int(str(number)))


def joined(ranges: Iterable[Range]) -> list[Range]:
    """Ranges that touch or overlap as one."""
    found: list[Range] = []
    for first, last in sorted(ranges):
        if found and first <= found[-1][1] + 1:
            found[-1] = (found[-1][0], max(found[-1][1], last))
        else:
            found.append((first, last))
    return found


@pytest.mark.sample(every=3)
@pytest.mark.parametrize("name", FIXTURES)
def test_every_place_says_the_same_about_damage(name: str) -> None:
    if name == "unreadable-segments" and os.geteuid() != 0:
        pytest.skip("only root can read the truth from files of mode 000")
    expected = truth(help_.log_dir(name))
    judged = help_.plan_of_fixture(name)
    findings = defaultdict(list)
    for item in judged.findings:
        findings[partition_of(item)].append(item)
    for key, kinds in expected.items():
        for kind in SAID:
            assert said(findings[key], kind) <= set(kinds[kind]), (key, kind)
        documents = [finding_json(item)["lost"] for item in findings[key]]
        lost = [item for item in documents if item and item["first_offset"] is not None]
        for item in lost:
            last = item["last_offset"]
            assert item["records"] in {None, (last or 0) - item["first_offset"] + 1}, key
        ranges = [
            (item["first_offset"], item["last_offset"] or item["first_offset"]) for item in lost
        ]
        if judged.partitions[key].hwm.effective is None:
            # A log that no broker opens has no end, so nothing is known to be missing after it.
            kinds = {kind: found for kind, found in kinds.items() if kind != "missing"}
        assert joined(ranges) == joined(r for found in kinds.values() for r in found), key
    if expected:
        compare_database(name, expected)


def compare_database(name: str, expected: dict[Partition, dict[str, list[Range]]]) -> None:
    """The table, the counts of the partition, and its page."""
    for (topic, partition), kinds in expected.items():
        home = f"/-/cursus/{name}/topic/{encode(topic)}/{partition}"
        document, page = site(name).json(f"{home}.json"), site(name).page(home)
        shown: dict[str, list[Range]] = defaultdict(list)
        for item in document["damage"]:
            shown[item["kind"]].append((item["first_offset"], item["last_offset"]))
        assert shown == {kind: found for kind, found in kinds.items() if found}
        for kind, ranges in kinds.items():
            count = sum(last - first + 1 for first, last in ranges)
            counted = {"unreachable": "unreachable_records"}.get(kind, f"{kind}_offsets")
            assert document[counted] == count
            for first, last in ranges:
                figures = f"{first:,}" if first == last else f"{first:,} to {last:,}"
                assert f"<div>{figures}</div>" in page


@pytest.mark.slow
@pytest.mark.parametrize("name", FIXTURES)
def test_no_place_is_reported_twice(name: str) -> None:
    places = Counter(
        (item.path, item.position)
        for item in help_.plan_of_fixture(name).findings
        if item.severity != "info" and item.position is not None
    )
    assert [place for place, count in places.items() if count > 1] == []
