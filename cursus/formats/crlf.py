"""Detect files that were copied in text mode, which replaces each LF byte with CR LF.

Some file transfer programs and archive tools do this. If the file is valid after the added CR bytes
are removed, the transfer in text mode caused the damage. The checks of a log directory then
report :data:`CAUSE` and :data:`ADVICE`.
"""

from typing import Final

CAUSE: Final = "the file was copied in text mode, which put a CR before every LF byte"
ADVICE: Final = (
    "Copy the whole log directory again in binary mode; nothing is wrong with the original. "
    "Delete this copy afterwards, not before."
)


def undo_text_mode(data: bytes) -> bytes | None:
    """Undo a copy in text mode, which replaces LF with CR LF.

    Return ``None`` if ``data`` contains no CR LF.
    """
    return data.replace(b"\r\n", b"\n") if b"\r\n" in data else None
