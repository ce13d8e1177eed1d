"""People paste the manual's commands on real servers, where paths have spaces and data matters."""

import re
from pathlib import Path

import pytest
from markdown_it import MarkdownIt
from support.manual_examples import STAGING

ROOT = Path(__file__).resolve().parents[2]
BLOCKS = [
    (page.name, token.content)
    for page in sorted([*ROOT.glob("docs/*.md"), *ROOT.glob("deploy/*.md"), ROOT / "README.md"])
    for token in MarkdownIt().disable("inline").parse(page.read_text("utf-8"))
    if token.type == "code_block" or token.info == "sh"
]
#: The shell splits no words in a here-document, a comment, quotes or an assignment.
NOT_SPLIT = re.compile(
    r"""<<-?\s*'?(\w+)'?.*?^\1$|(?<!\S)#[^\n]*|'[^']*'|"(?:\\.|\$\([^()]*\)|[^"\\])*"|"""
    r"(?<!\S)\w+=[\w${}/.:-]*",
    re.S | re.M,
)
DAMAGES = re.compile(r"(?:^|[;|&] *)(?:rm|dd|truncate) |cursus topic (?:delete|truncate)", re.M)
REACHES_REAL_DATA = re.compile(
    r"\$|~|\.\./|[ =\"']/(?!dev/)\w|\b(?:cd|kill|systemctl|Client)\b|"
    r"\bcursus (?!backup|replace|import)"
)


def find_unquoted_variables(block):
    return re.findall(r"\$\{?[A-Za-z_]\w*", NOT_SPLIT.sub("", block))


@pytest.mark.parametrize(
    ("block", "found"),
    [
        ('cp "$a" $work/new --to=$b', ["$work", "$b"]),
        ('a=$PWD/x b="$(ls "$a")"  # it\'s $c\nkill $!', []),
        ("a=$(ls $b)", ["$b"]),
    ],
)
def test_the_check_sees_an_unquoted_variable(block, found):
    assert find_unquoted_variables(block) == found


def test_commands_quote_their_variables():
    assert not [(page, name) for page, block in BLOCKS for name in find_unquoted_variables(block)]


def test_a_staged_accident_reaches_only_the_samples():
    staged = [(page, block) for page, block in BLOCKS if STAGING in block]
    assert staged
    for page, block in staged:
        assert block.startswith(STAGING), page
        assert "captures/" in block, page
        assert not REACHES_REAL_DATA.search(block), f"{page}:\n{block}"


def test_no_other_block_deletes_data():
    found = [
        f"{page}: {line.strip()}"
        for page, block in BLOCKS
        if not block.startswith(STAGING)
        for line in block.splitlines()
        if DAMAGES.search(line.strip())
    ]
    assert not found
