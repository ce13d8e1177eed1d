"""Syntax errors are reported as on Python 3.11, whichever version runs."""

import json

import pytest

from cursus.formats.json import canonical as canonical_json
from cursus.formats.json import syntax_errors

NAME = "Expecting property name enclosed in double quotes"


@pytest.mark.parametrize(
    ("text", "message", "byte"),
    [
        ("[1,]", "Expecting value", 3),
        ('["é" ,\r\n\t ]', "Expecting value", 11),
        ('{"a": 1,\n}', NAME, 9),
        ('{"a": [1,}', "Expecting value", 9),
        ('{"a": 1,]', NAME, 8),
        (r'["\u003c', r"Invalid \uXXXX escape", 3),
        (r'["\\\u003c', r"Invalid \uXXXX escape", 5),
        (r'["\ud83d\ude00', r"Invalid \uXXXX escape", 9),
        (r'["\\u003c', "Unterminated string starting at", 1),
        (r'["\u003cb', "Unterminated string starting at", 1),
    ],
)
def test_the_message_and_the_byte_are_those_of_python_3_11(text, message, byte):
    with pytest.raises(canonical_json.JsonError) as raised:
        canonical_json.parse(text.encode())
    assert (raised.value.message, raised.value.position) == (message, byte)


@pytest.mark.parametrize(
    ("text", "said", "at", "message", "place"),
    [
        ("[1,\n ]", "Illegal trailing comma before end of array", 2, "Expecting value", (2, 2)),
        ('{"a":1,}', "Illegal trailing comma before end of object", 6, NAME, (1, 8)),
        (r'"\u003c', "Unterminated string starting at", 0, r"Invalid \uXXXX escape", (1, 3)),
    ],
)
def test_the_errors_of_later_versions_are_translated(text, said, at, message, place):
    found = syntax_errors.normalize_error(json.JSONDecodeError(said, text, at))
    assert (found.message, found.location) == (message, "line {}, column {}".format(*place))
