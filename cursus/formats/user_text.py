"""Decode user-written text files, such as settings, JSON and SQL, however an editor saved them.

Notepad writes a byte order mark, and `>` in Windows PowerShell writes UTF-16. Both can be read
without a guess. A code page such as Windows-1252 cannot: a wrong guess would silently change a
name or a token, so such a file is refused.
"""

import codecs
import re
from collections.abc import Iterator
from itertools import chain
from typing import BinaryIO

TOO_LITTLE_MEMORY = "the file does not fit into memory; check that it is the right file"
# UTF-32 comes first, because its little-endian mark begins with the mark of UTF-16.
_BYTE_ORDER_MARKS = (
    (codecs.BOM_UTF32_LE, "UTF-32-LE"),
    (codecs.BOM_UTF32_BE, "UTF-32-BE"),
    (codecs.BOM_UTF16_LE, "UTF-16-LE"),
    (codecs.BOM_UTF16_BE, "UTF-16-BE"),
)
_LINE_END = re.compile(r"\r\r?\n|\r")


def detect_encoding(head: bytes) -> str:
    """Detect the encoding of a file from its first four bytes.

    Decoding with the result keeps the byte order mark.
    """
    for mark, encoding in _BYTE_ORDER_MARKS:
        if head.startswith(mark):
            return encoding
    # YAML, JSON and SQL begin with ASCII, so zero bytes reveal UTF-16 that has no mark.
    zeros = tuple(byte == 0 for byte in head[:4])
    if zeros == (False, True, False, True):
        return "UTF-16-LE"
    if zeros == (True, False, True, False):
        return "UTF-16-BE"
    return "UTF-8"


def decode_user_text(data: bytes) -> str:
    """Return the text of a UTF-8, UTF-16 or UTF-32 file, with a line feed for every line end.

    Byte order marks at the start and the end-of-file character of DOS are dropped.

    Raises ValueError for any other content. The message names the line, the cause and the fix,
    and reads well after "FILE: ". It quotes nothing from the file, which may hold secrets.
    """
    return _decode(data, detect_encoding(data), lines_before=0)


def read_user_lines(stream: BinaryIO, *, keep_bare_cr: bool = False) -> Iterator[str]:
    """Yield the lines of a stream without their ends, decoded as by :func:`decode_user_text`.

    A line of UTF-8 is yielded as soon as it arrives, so a program can talk through a pipe. With
    ``keep_bare_cr``, a line keeps a CR that ends it alone, because that can be part of a literal.
    """
    head = stream.readline()
    encoding = detect_encoding(head)
    # In UTF-16 and UTF-32, an LF byte need not be a line end, so the stream is decoded at once.
    chunks = chain([head], stream) if encoding == "UTF-8" else [head + stream.read()]
    lines_before = 0
    for data in chunks:
        if not data:
            continue
        lines = _decode(data, encoding, lines_before).removesuffix("\n").split("\n")
        lines_before += len(lines)
        if keep_bare_cr:
            for index, end in enumerate(re.findall(r"\r{0,2}\n|\r", data.decode(encoding))):
                lines[index] += end if end == "\r" else ""
        yield from lines


def _decode(data: bytes, encoding: str, lines_before: int) -> str:
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as error:
        location = _location_after(data[: error.start].decode(encoding), lines_before)
        raise ValueError(
            f"{location} is not valid {encoding} text; save the file with the encoding UTF-8"
        ) from None
    if "\0" in text:
        location = _location_after(text[: text.index("\0")], lines_before)
        raise ValueError(
            f"{location} is a zero byte, so the file is binary or mixes encodings; "
            "save it as plain text with the encoding UTF-8"
        )
    return _normalize(text).removesuffix("\x1a")


def _normalize(text: str) -> str:
    """Remove leading byte order marks, and convert every line end to a line feed."""
    return _LINE_END.sub("\n", text.lstrip("\ufeff"))


def _location_after(text: str, lines_before: int) -> str:
    """Return the line and column of the character after ``text``, for a message."""
    lines = _normalize(text).split("\n")
    return f"line {lines_before + len(lines)}, column {len(lines[-1]) + 1}"
