"""The suggestion for a mistyped name."""

import pytest

from cursus.console.suggestions import suggest_name


@pytest.mark.parametrize(
    ("typed", "known", "expected"),
    [
        ("biling", ["audit", "billing", "billing-2"], "; did you mean 'billing'?"),
        ("mail", ["MAIL"], "; did you mean 'MAIL'?"),
        ("mail", ["mail", "mails"], ""),
        ("zebra", ["mail"], ""),
        ("", ["a"], ""),
        ("ab" * 200, ["ab" * 201], ""),
    ],
    ids=["typo", "letter case", "known", "unlike all", "empty", "too long"],
)
def test_the_most_similar_name_is_suggested(typed, known, expected):
    assert suggest_name(typed, known) == expected
