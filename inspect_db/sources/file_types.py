"""Recognise archives, databases and JSON files by their first bytes.

The name is not used, because ticket systems and browsers often change it.
"""

import re
from typing import Final

from cursus.evidence.fs.files import read_head

ARCHIVES: Final = ("tar", "gz", "bz2", "xz", "zst", "zip")
_TAR_CHECKSUM_RANGE: Final = (148, 156)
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
    "lz4": rb"\x04\x22\x4d\x18",
    "lzip": rb"LZIP",
    "lzop": rb"\x89LZO",
    "compress (.Z)": rb"\x1f\x9d",
    "split zip": rb"PK\x07\x08",
    "json": rb"(\xef\xbb\xbf|\xff\xfe|\xfe\xff)?[\s\0]*\{",
}


def is_tar_header(block: bytes) -> bool:
    """Is this a tar header? Tests the checksum: labels and ``--format=v7`` have no signature."""
    start, end = _TAR_CHECKSUM_RANGE
    octal = re.fullmatch(rb" *([0-7]+)[ \0]*", block[start:end])
    # The checksum is the sum of all bytes, with spaces in place of its own field.
    computed = sum(block[:start] + b" " * (end - start) + block[end:])
    return octal is not None and int(octal[1], 8) == computed


def detect_file_type(path: str) -> str | None:
    """Return ``database``, ``json``, the format of an archive, or ``None``. Raises ``OSError``."""
    head = read_head(path, 512)
    if is_tar_header(head):
        return "tar"
    return next(
        (name for name, signature in _SIGNATURES.items() if re.match(signature, head, re.S)), None
    )


def is_archive(path: str) -> bool:
    """Is this file an archive, even of a format that cannot be unpacked? Raises ``OSError``."""
    return detect_file_type(path) not in {None, "json", "database"}
