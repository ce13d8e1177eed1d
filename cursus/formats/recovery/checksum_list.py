r"""Read and write the checksum list of a backup, in the format of ``sha256sum``.

Backups and recoveries write it, and the validation of a backup reads it. It has one line for each
file::

    64 hexadecimal digits, two spaces, the path below the log directory, a line feed

If a path contains a backslash, a line feed or a carriage return, they are written as ``\\``, ``\n``
and ``\r``, and the line begins with a backslash. In binary mode, ``sha256sum`` writes ``*`` instead
of the second space.

People also make lists themselves, so the reader takes what ``sha256sum -c`` takes: comments, empty
lines, indentation, CRLF, a single space or tab, and ``SHA256 (path) = digits``.
"""

import codecs
import os
import re
from typing import Final

#: No line is longer, even with a path of 4,096 escaped bytes.
MAX_LINE_BYTES: Final = 8_300

_START: Final = rb"[ \t]*(?P<escaped>\\?)"
_DIGEST: Final = rb"(?P<digest>[0-9a-fA-F]{64})"
#: ``digits  path``
_GNU_LINE: Final = re.compile(_START + _DIGEST + rb"[ \t][ *]?(?P<name>[^\0]+)\0?")
#: ``SHA256 (path) = digits``
_BSD_LINE: Final = re.compile(_START + rb"SHA256 ?\((?P<name>[^\0]+)\)[ \t]*=[ \t]*" + _DIGEST)
#: Signs that an unreadable line was once an entry: part of a digest, or a zero byte.
_DAMAGED_ENTRY: Final = re.compile(rb"[0-9a-fA-F]{16}|\0")
_ESCAPES: Final = {b"\\": rb"\\", b"\n": rb"\n", b"\r": rb"\r"}
_UNESCAPES: Final = {escape: plain for plain, escape in _ESCAPES.items()}


def encode_line(path: str, digest: bytes) -> bytes:
    """Return the line for one file."""
    name = os.fsencode(path)
    escaped = re.sub(rb"[\\\n\r]", lambda escape_match: _ESCAPES[escape_match[0]], name)
    escape_flag = b"\\" if escaped != name else b""
    return b"%s%s  %s\n" % (escape_flag, digest.hex().encode(), escaped)


def decode_line(line: bytes) -> tuple[str, bytes] | None:
    """Return the path as it is written and the digest, or ``None`` if the line has none.

    ``sha256sum -c`` skips every line that it cannot read. But the remains of an entry may be the
    only sign of a missing file, so they raise ``ValueError``.
    """
    if len(line) > MAX_LINE_BYTES:
        raise ValueError("the line is too long")
    line = line.removeprefix(codecs.BOM_UTF8).removesuffix(b"\n").removesuffix(b"\r")
    match = _GNU_LINE.fullmatch(line) or _BSD_LINE.fullmatch(line)
    if match is None:
        if not line.lstrip().startswith(b"#") and _DAMAGED_ENTRY.search(line):
            raise ValueError("the line is damaged")
        return None
    name = match["name"]
    if match["escaped"]:
        name = re.sub(rb"\\[\\nr]", lambda escape_match: _UNESCAPES[escape_match[0]], name)
    return os.fsdecode(name), bytes.fromhex(match["digest"].decode())
