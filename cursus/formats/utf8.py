"""Decode text that a user has saved, such as a token or SQL.

YAML and JSON do not need this, because their parsers take bytes. They share only the message.
"""

from typing import Final

#: It quotes nothing from the file, which may hold secrets, and reads well after "FILE: ".
NOT_UTF8: Final = "the text is not UTF-8; check that this is the right file, and save it as UTF-8"


def decode(data: bytes) -> str:
    """Decode UTF-8, with or without a byte order mark. Raises ``ValueError``."""
    # UTF-16 without a mark is often valid UTF-8, with a zero byte beside each letter.
    if b"\0" in data:
        raise ValueError(NOT_UTF8)
    try:
        return data.decode("utf-8-sig")
    except UnicodeDecodeError:
        raise ValueError(NOT_UTF8) from None
