"""Make the CSV files of our databases as safe as the output of ``--csv``.

Datasette has no hook for the cells of a CSV file. The rows cannot be changed before Datasette gets
them, because it uses their values to find the next rows and the labels of foreign keys. So the
cells are rewritten in the response. Datasette sends each row as a whole.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable
from typing import Any, Final

from cursus.formats.display import cell_text

Send = Callable[[Any], Awaitable[None]]
_CELL: Final = re.compile(r'"([^"]*(?:""[^"]*)*)"|[^,\r\n]+')
_NEGATIVE: Final = re.compile(r"-[0-9]+(?:\.[0-9]+)?(?:e[-+]?[0-9]+)?")
_CARRIED: Final = re.compile(r"\0((?:[0-9a-f]{2})*)")


def carried(data: bytes) -> str:
    """Text that takes bytes through Datasette's CSV writer. No stored text contains NUL."""
    return f"\0{data.hex()}"


def neutralising(send: Send) -> Send:
    """Wrap the ASGI function ``send``, so that it rewrites each cell of a CSV response."""
    is_csv = False

    async def sent(message: Any) -> None:
        nonlocal is_csv
        if message["type"] == "http.response.start":
            kinds = [value for key, value in message["headers"] if key.lower() == b"content-type"]
            is_csv = message["status"] == 200 and not any(b"html" in kind for kind in kinds)
        elif is_csv and message.get("body"):
            text = message["body"].decode("utf-8", "surrogateescape")
            message = {**message, "body": _CELL.sub(_cell, text).encode()}
        await send(message)

    return sent


def _cell(match: re.Match[str]) -> str:
    text = match[0] if match[1] is None else match[1].replace('""', '"')
    if _NEGATIVE.fullmatch(text):
        return text
    if binary := _CARRIED.fullmatch(text):
        text = bytes.fromhex(binary[1]).decode("utf-8", "surrogateescape")
    text = cell_text(text)
    return '"{}"'.format(text.replace('"', '""')) if not text or re.search('[",]', text) else text
