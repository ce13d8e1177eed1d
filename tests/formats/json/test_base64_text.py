"""Base64 is strict, apart from the surplus padding that a stored file may have."""

import pytest

from cursus.formats.json import base64_text


@pytest.mark.parametrize(
    ("text", "data"),
    [("", b""), ("YQ==", b"a"), ("YWJj", b"abc"), ("YWJj=", b"abc"), ("YWJj====", b"abc")],
)
def test_padding_after_a_complete_group_is_ignored(text, data):
    assert base64_text.decode(text) == data


@pytest.mark.parametrize("text", ["=", "YQ", "YQ=", "YQ===", "YWJj=YQ==", "YWJj\n", "YWJé"])
def test_other_mistakes_are_refused(text):
    with pytest.raises(ValueError, match=r"^base64: invalid characters, length or padding$"):
        base64_text.decode(text)
