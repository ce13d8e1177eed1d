"""Steps that bring compressed segments back name the groups that have passed them meanwhile."""

import json

import pytest
from support.operator_site import make_names
from support.operator_site import site as site
from support.running_applications import damage

from cursus import layout

NAMED = '"billing" (offsets 2 to 5 of first/0)'


@pytest.fixture
def skipped(site):
    """``billing`` has read 0 and 1, and then jumped to 6. ``slow`` has not moved since."""
    site.create("second")
    site.send("second", make_names("b", 3))
    for start in (0, 3, 6):
        site.send("first", make_names("a", start + 3, start), roll=start < 6)
    site.commit("billing", "first", 2)
    site.commit("slow", "first", 1)
    site.back_up("night")
    site.run(" && ".join(f"gzip logs/first/{layout.segment_log(0, base)}" for base in (0, 3)))
    site.commit("billing", "first", 9)
    return site


def list_missed(verdict):
    rows = (row for row in verdict["impact"] if row["measure"] == "never_read")
    return [(row["group"], row["precision"], row["records"]) for row in rows]


@pytest.mark.slow
@pytest.mark.parametrize("way", ["gzip", "in place", "rebuild"])
def test_each_kind_of_step_names_the_group(skipped, way):
    if way != "gzip":
        damage(skipped, "second", b"b1")
    if way != "in place":
        skipped.backups.clear()
    verdict = skipped.ask()
    text = " ".join(step["text"] for step in verdict["way_out"])
    assert ("Undo the rename" in text) == (way != "rebuild")
    assert (text.count(NAMED), "slow" in text) == (1, False)
    assert list_missed(verdict) == [("billing", "at_most", 4)]


@pytest.mark.slow
def test_the_step_names_every_group_because_no_file_has_them_afterwards(skipped):
    groups = make_names("reader-", 7)
    for group in groups:
        skipped.commit(group, "first", 9)
    text = " ".join(skipped.verdict("").split())
    assert all(f'"{group}" (offsets 0 to 5 of first/0)' in text for group in groups)


@pytest.mark.slow
def test_a_complete_recovery_names_the_group_at_its_top(skipped):
    lines = skipped.run("inspect-db recover logs -o new").splitlines()
    assert lines[0].startswith("RECOVERED COMPLETELY")
    assert lines[1].startswith('Group "billing" may miss records.')
    expected = [{"group": "billing", "topic": "first", "partition": 0, "first": 2, "last": 5}]
    for report in ("new-report.json", "new-salvage/salvage.json"):
        assert json.loads((skipped.work / report).read_text())["passed_records"] == expected


def test_no_group_is_named_if_it_had_no_later_segment_to_jump_to(site):
    site.send("first", make_names("a", 3))
    site.commit("billing", "first", 3)
    site.run("mv logs/first logs/first.old")
    verdict = site.ask()
    assert "Undo the rename." in [step["text"] for step in verdict["way_out"]]
    assert list_missed(verdict) == []
