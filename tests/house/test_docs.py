"""The documentation says what the code does, and says all of it."""

import re
import subprocess
import sys
import tempfile
from dataclasses import fields
from pathlib import Path

import pytest

import cursus.client
from cursus.broker.settings import UpkeepSettings
from cursus.catalogue import FINDINGS, REFUSALS, FindingCode, Refusal
from cursus.catalogue.findings import Lost, finding
from cursus.catalogue.traits import ACTION_KINDS
from cursus.evidence.directory import LogDirectory
from cursus.replay.openings import Action, FileOutcome
from cursus.replay.startup import plan
from cursus.storage.log_settings import LogSettings
from cursus.wire.error_codes import ERROR_CODES
from cursus.wire.errors import VIOLATIONS
from inspect_db.incident.verdict import (
    action_json,
    finding_json,
    lost_json,
    outcome_json,
    verdict_json,
)

ROOT = Path(__file__).resolve().parents[2]
PAGES = sorted([*ROOT.glob("docs/*.md"), *ROOT.glob("*.md"), *ROOT.glob("deploy/*.md")])
#: A code is raised by its name as a literal.
SOURCE = "\n".join(
    path.read_text("utf-8")
    for path in [*ROOT.glob("cursus/**/*.py"), *ROOT.glob("inspect_db/**/*.py")]
)


def test_generated_pages_are_up_to_date() -> None:
    result = subprocess.run(
        [sys.executable, str(ROOT / "tools" / "generate_docs.py"), "--check"],
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stderr


@pytest.mark.parametrize("table", [FINDINGS, REFUSALS], ids=["findings", "refusals"])
def test_every_code_is_documented_and_says_what_to_do(
    table: dict[str, FindingCode | Refusal],
) -> None:
    page = (ROOT / "docs" / f"{'findings' if table is FINDINGS else 'errors'}.md").read_text()
    for code, entry in table.items():
        assert f"### `{code}`\n" in page
        assert entry.meaning
        assert entry.action


def test_the_page_of_errors_has_each_code_once() -> None:
    page = (ROOT / "docs" / "errors.md").read_text("utf-8")
    listed = re.findall(r"^(?:\||#+) `(\w+)`", page, re.M)
    assert sorted(listed) == sorted({*ERROR_CODES, *REFUSALS, *VIOLATIONS})


@pytest.mark.parametrize("name", ["findings.txt", "refusals.txt"])
def test_a_table_of_the_catalogue_has_each_code_once(name: str) -> None:
    lines = (ROOT / "cursus" / "catalogue" / name).read_text("utf-8").splitlines()
    codes = [line for line in lines if re.fullmatch("[a-z0-9_]+", line)]
    assert codes == list(FINDINGS if name == "findings.txt" else REFUSALS)


def test_every_code_of_the_catalogue_can_be_raised() -> None:
    """No entry is dead: its name stands as a literal in the source."""
    dead = [code for code in {**FINDINGS, **REFUSALS} if f'"{code}"' not in SOURCE]
    assert not dead


def test_every_code_that_the_source_names_is_in_the_catalogue() -> None:
    named = set(re.findall(r"""\bfinding\(\s*"([a-z0-9_]+)\"""", SOURCE))
    assert named, "the pattern finds nothing any more"
    assert named <= set(FINDINGS)


def list_anchors(page: Path) -> set[str]:
    """Return the anchors of the headings of a page."""
    content = page.read_text("utf-8").lower()
    headings = re.findall(r"^#+ (.*)", content, re.M)
    return {re.sub(r"[^\w -]", "", text).replace(" ", "-") for text in headings}


@pytest.mark.parametrize("page", PAGES, ids=lambda p: p.name)
def test_links_between_pages_lead_somewhere(page: Path) -> None:
    for name, anchor in re.findall(r"\]\(([^)#:]*)(?:#([^)]*))?\)", page.read_text("utf-8")):
        target = page.parent / name if name else page
        assert target.exists(), f"{page.name} links to {name}"
        if anchor:
            assert anchor in list_anchors(target), f"{page.name} links to {name}#{anchor}"


def test_the_navigation_of_the_site_leads_to_every_page() -> None:
    pages = {str(page.relative_to(ROOT)) for page in PAGES}
    specification = {f"docs/spec/{page.name}" for page in ROOT.glob("docs/spec/*.md")}
    listed = re.findall(r"^ +- (?:.*: )?(\S+\.md)$", (ROOT / "mkdocs.yml").read_text("utf-8"), re.M)
    assert sorted(listed) == sorted(pages | specification)


def test_the_table_of_upkeep_has_every_setting_with_its_default() -> None:
    page = (ROOT / "docs" / "embedding.md").read_text("utf-8")
    log, upkeep = LogSettings(), UpkeepSettings()
    named = {item.name: getattr(upkeep, item.name) for item in fields(upkeep)}
    named["log_segment_roll_ms"] = log.log_segment_roll_ms
    for name in ("log_retention_hours", "log_retention_bytes", "log_min_cleanable_dirty_ratio"):
        named[name] = getattr(log, name)
    for name, value in named.items():
        assert f"`{name}` ({value}" in page, name


def test_every_member_of_the_json_is_documented() -> None:
    """The tables of the page name the members that the code writes, and no other."""
    page = (ROOT / "docs" / "verdict-json.md").read_text("utf-8")
    tables: dict[str, set[str]] = {}
    for title, text in re.findall(r"^## (.*?)\n(.*?)(?=^## |\Z)", page, re.M | re.S):
        tables[title] = set(re.findall(r"^\| `(\w+)` \|", text, re.M))
    item = finding("file_unreadable", "a", lost=Lost(bytes=1))
    assert tables["A finding"] == set(finding_json(item))
    assert tables["What is lost"] == set(lost_json(item.lost) or {})
    action = Action(2, "cut_log", "a", 0, "why")
    assert tables["An action"] == set(action_json(action)) | ACTION_KINDS
    outcome = FileOutcome("a", 0, 0, "", None)
    assert tables["Files that an action changes"] == set(outcome_json(outcome))
    with tempfile.TemporaryDirectory() as folder, LogDirectory.at(folder) as evidence:
        document = verdict_json(plan(evidence))
    assert tables["The document"] == set(document)
    assert tables["A step"] == set(document["steps"][0])


def test_the_api_reference_has_every_name_of_the_client() -> None:
    page = (ROOT / "docs" / "api.md").read_text("utf-8")
    described = set(re.findall(r"^(?:### | *- \*\*`)(\w+)", page, re.M))
    assert set(cursus.client.__all__) <= described
