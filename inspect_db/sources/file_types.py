"""Recognise a file by its first bytes. Tickets and browsers often change the name of a file."""

from __future__ import annotations

import os
import re
from typing import Final

from cursus.evidence.files import open_file

ARCHIVES: Final = ("tar", "gz", "bz2", "xz", "zst", "zip")
_SIGNATURES: Final = {
    "database": rb"SQLite format 3\0",
    "tar": rb".{257}ustar",
    "gz": rb"\x1f\x8b",
    "bz2": rb"BZh[1-9]",
    "xz": rb"\xfd7zXZ\0",
    "zst": rb"\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18",  # pzstd begins with a skippable frame
    "zip": rb"PK\x03\x04|PK\x05\x06",
    "7z": rb"7z\xbc\xaf",
    "rar": rb"Rar!\x1a",
    "json": rb"(\xef\xbb\xbf|\xff\xfe|\xfe\xff)?[\s\0]*\{",
}


def file_type(path: str) -> str | None:
    """``database``, ``json``, the format of an archive, or ``None``. Raises ``OSError``."""
    with open_file(os.path.realpath(path)) as file:
        head = file.pread(512, 0)
    return next((name for name, sign in _SIGNATURES.items() if re.match(sign, head, re.S)), None)
