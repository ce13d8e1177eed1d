"""A syntax error has the position that stored regression cases expect."""

import pytest

from cursus.formats.json import canonical as canonical_json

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
def test_the_message_and_the_byte_are_those_of_stored_cases(text, message, byte):
    with pytest.raises(canonical_json.JsonError) as raised:
        canonical_json.parse(text.encode())
    assert (raised.value.message, raised.value.position) == (message, byte)
