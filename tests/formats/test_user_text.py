"""A typed file gives the same text however it was saved, or an error that names the cause."""

import pytest

from cursus.formats.user_text import decode_user_text

TEXT = "topic: café\nkey: 🙂\u2028\n"


@pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r", "\r\r\n"])
@pytest.mark.parametrize(
    ("mark", "encoding"),
    [(mark, name) for mark in ("", "\ufeff") for name in ("utf-8", "utf-16-le", "utf-16-be")]
    + [("\ufeff", "utf-32-le"), ("\ufeff", "utf-32-be"), ("\ufeff\ufeff", "utf-8")],
)
def test_every_unicode_encoding_and_line_end_gives_the_same_text(mark, encoding, line_end):
    assert decode_user_text((mark + TEXT.replace("\n", line_end)).encode(encoding)) == TEXT


@pytest.mark.parametrize("data", [b"", b"\xef\xbb\xbf", b"\xff\xfe", b"\x1a"])
def test_a_file_without_text_is_empty(data):
    assert decode_user_text(data) == ""


@pytest.mark.parametrize(
    ("data", "cause"),
    [
        ("a: 1\r\ntoken: secrét".encode("cp1252"), "line 2, column 12 is not valid UTF-8"),
        ("\ufeffsecret".encode("utf-16-le")[:-1], "line 1, column 6 is not valid UTF-16"),
        (b"a: 1\n" + "secret".encode("utf-16-le"), "line 2, column 2 is a zero byte"),
    ],
)
def test_other_content_is_refused_by_its_place_and_is_not_quoted(data, cause):
    with pytest.raises(ValueError, match=cause) as refusal:
        decode_user_text(data)
    assert "secr" not in str(refusal.value)
