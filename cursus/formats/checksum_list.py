r"""The checksum list of a backup, in the format of ``sha256sum``. It has one line for each file::

    64 hexadecimal digits, two spaces, the path below the log directory, a line feed

If a path contains a backslash, a line feed or a carriage return, they are written as ``\\``, ``\n``
and ``\r``, and the line begins with a backslash. In binary mode, ``sha256sum`` writes ``*`` instead
of the second space.
"""

from __future__ import annotations

import os
import re
from typing import Final

#: No line is longer, even with a path of 4,096 escaped bytes.
MAX_LINE_BYTES: Final = 8_300

_LINE: Final = re.compile(rb"(\\?)([0-9a-fA-F]{64}) [ *](?:\./)?([^\n\r\0]+)\r?\n")
_ESCAPES: Final = {b"\\": rb"\\", b"\n": rb"\n", b"\r": rb"\r"}
_PLAIN: Final = {escape: plain for plain, escape in _ESCAPES.items()}


def encode_line(path: str, digest: bytes) -> bytes:
    """Return the line for one file."""
    name = os.fsencode(path)
    escaped = re.sub(rb"[\\\n\r]", lambda found: _ESCAPES[found[0]], name)
    return b"%s%s  %s\n" % (b"\\" * (escaped != name), digest.hex().encode(), escaped)


def decode_line(line: bytes) -> tuple[str, bytes] | None:
    """Return the path and the digest, or ``None`` if this is not a complete line of a list."""
    match = _LINE.fullmatch(line)
    if match is None:
        return None
    name = re.sub(rb"\\[\\nr]", lambda found: _PLAIN[found[0]], match[3]) if match[1] else match[3]
    return os.fsdecode(name), bytes.fromhex(match[2].decode())
