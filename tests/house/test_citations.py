"""Whatever cites the specification names a file, a section or a decision that exists.

The form is ``docs/spec/NAME.md``, then a comma and ``section`` or ``decision`` with its
number, or the plural with several numbers.
"""

import re
from functools import cache
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
SPEC = ROOT / "docs" / "spec"
PLACES = ("cursus", "inspect_db", "tests", "bench", "tools")
CITING = sorted(
    path
    for path in [
        *(path for place in PLACES for path in ROOT.glob(f"{place}/**/*")),
        *ROOT.glob("docs/*.md"),
        *ROOT.glob("*.md"),
    ]
    if path.suffix in {".py", ".sql", ".html", ".md"} and path != Path(__file__).resolve()
)

NUMBER = r"\d+(?:\.\d+)*"
NUMBERS = rf"{NUMBER}(?:(?:, | and | to ){NUMBER})*"
CITATION = re.compile(rf"docs/spec/([\w-]+\.md)(?:, (section|decision)s? ({NUMBERS}))?")
NAMES = "|".join(path.stem for path in SPEC.glob("*.md") if path.stem not in {"README", "runbook"})
#: What is left of a citation in another form, once those of the right form are taken out.
OTHER_FORM = re.compile(
    rf"(?i:\b(?:section|decision)s? \d[\d.]*)|§ ?\d[\d.]*|(?<![\w/-])(?:{NAMES})\.md"
)


@cache
def one_line(text: str) -> str:
    """``text`` without what a line break puts inside a sentence: quotes and comment marks."""
    text = re.sub(r'"\s*\n\s*f?"', "", text)
    return re.sub(r"\s*\n\s*(?:#:|#|--)?\s*", " ", text)


@cache
def numbers_of(name: str, kind: str) -> set[str]:
    """The numbers of all sections or decisions that one file of the specification has."""
    if kind == "decision" and name != "README.md":
        return set()
    pattern = r"^#+ (\d+(?:\.\d+)*)\.? " if kind == "section" else r"^\| (\d+) \|"
    return set(re.findall(pattern, (SPEC / name).read_text("utf-8"), re.M))


def faults_of(text: str) -> list[str]:
    """The citations in ``text`` that name nothing, or have another form."""
    text = one_line(text)
    faults = []
    for match in CITATION.finditer(text):
        name, kind, numbers = match.groups()
        if not (SPEC / name).is_file():
            faults.append(f"{match[0]}: no such file")
        elif kind is not None:
            named = re.findall(NUMBER, numbers)
            if not set(named) <= numbers_of(name, kind):
                faults.append(f"{match[0]}: no such {kind}")
    faults += [f"{found}: another form" for found in OTHER_FORM.findall(CITATION.sub("", text))]
    return faults


def test_every_citation_names_what_exists_and_has_the_one_form() -> None:
    faults = []
    for path in CITING:
        text = path.read_text("utf-8")
        faults += [f"{path.relative_to(ROOT)}: {fault}" for fault in faults_of(text)]
    assert not faults


def test_every_cited_principle_of_the_design_exists() -> None:
    page = (ROOT / "docs" / "design.md").read_text("utf-8")
    known = set(re.findall(r"^(\d+)\. \*\*", page, re.M))
    cited = {
        number
        for path in CITING
        for numbers in re.findall(rf"\bprinciples? ({NUMBERS})", one_line(path.read_text("utf-8")))
        for number in re.findall(NUMBER, numbers)
    }
    assert {"3", "10"} <= cited <= known


@pytest.mark.parametrize(
    ("text", "fault"),
    [
        ("docs/spec/segment.md, section 7", "no such file"),
        ("docs/spec/segments.md, section 99", "no such section"),
        ("docs/spec/segments.md, section 4.9", "no such section"),
        ("docs/spec/segments.md, sections 2, 5 and 99", "no such section"),
        ("docs/spec/segments.md,\n    # section 99", "no such section"),
        ('"see docs/spec/segments.md, "\n    "section 99"', "no such section"),
        ("docs/spec/README.md, decision 999", "no such decision"),
        ("docs/spec/segments.md, decision 2", "no such decision"),
        ("segments.md section 7", "another form"),
        ("docs/spec/segments.md section 7", "another form"),
        ("spec/README.md decisions 20 and 23", "another form"),
        ("README.md decision 24", "another form"),
        ("Decision 24 says so", "another form"),
        ("the codes of section\n    3.1", "another form"),
        ("segments.md 7.3", "another form"),
        ("see §8.4", "another form"),
    ],
)
def test_the_test_sees_a_bad_citation(text: str, fault: str) -> None:
    assert any(found.endswith(fault) for found in faults_of(text))


@pytest.mark.parametrize(
    "text",
    [
        "docs/spec/runbook.md",
        "docs/spec/segments.md, section 7",
        "docs/spec/journal.md, sections 5 and 6.1 to 6.3; docs/spec/README.md, decision 24.",
        "docs/spec/segments.md, section 8, item 3",
    ],
)
def test_the_test_lets_a_good_citation_pass(text: str) -> None:
    assert not faults_of(text)


@pytest.mark.parametrize("page", sorted(SPEC.glob("*.md")), ids=lambda page: page.name)
def test_links_and_vectors_of_the_specification_stand_in_the_repository(page: Path) -> None:
    text = page.read_text("utf-8")
    links = re.findall(r"\]\(([^)#:]+)(?:#[^)]*)?\)", text)
    assert [link for link in links if not (page.parent / link).exists()] == []
    vectors = re.findall(r"`(?:\.\./)*((?:fixtures/)?golden/[\w./-]*)`", text)
    assert [path for path in vectors if not (ROOT / path).exists()] == []
