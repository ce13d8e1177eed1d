"""Text from outside, made safe to show."""

from cursus.console.display import safe_line, safe_text
from inspect_db.datasette import filters


def test_a_name_shows_spaces_at_its_ends() -> None:
    assert safe_text(" a b ") == "\\x20a b\\x20"


def test_a_line_keeps_its_indentation_and_nothing_else_that_is_invisible() -> None:
    assert safe_line("  a\x1b[1m") == "  a\\x1b[1m"


def test_a_payload_on_a_page_is_indented() -> None:
    assert list(filters.split_payload_lines('{"a":"<b>"}')) == [
        "{",
        "  &#34;a&#34;: &#34;&lt;b&gt;&#34;",
        "}",
    ]
